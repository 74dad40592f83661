"""A move to the disks is refused before it fills them."""

from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.bucket import settings
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.settings import LOCAL, BucketPlace, ChunkSettings
from aspenfs.chunks.objects.rows import TOTALS
from aspenfs.control.command import Call
from aspenfs.daemon.node import Node
from aspenfs.daemon.options.mount_options import parse_mount
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import add, merge


async def ignore(item: object) -> None:
    pass


def test_more_than_a_disk_holds_is_moved_only_by_force(tmp_path: Path) -> None:
    place = BucketPlace(1, BucketAddress("b", "p", "http://127.0.0.1:0"), b"", bytes(32))

    async def move(node: Node, force: bool) -> None:
        call = Call({"url": "local", "force": force}, b"", 0, ignore, lambda: None)
        await node.chunks_control.commands["chunks.move"].handler(call)

    async def main() -> None:
        node = Node(parse_mount("demo", "/mnt", [], environ={}, uid=0), StateDirectory(tmp_path))
        with closing(node.chunk_store), closing(node.store):
            async with trio.open_nursery() as nursery:
                await nursery.start(node.store.run)
                await settings.change(node.store, lambda _: ChunkSettings({1: place}, 1))
                await node.store.txn([], [merge(TOTALS + pack_u64(1), add(0, 1), add(8, 1 << 62))])
                with pytest.raises(errors.TooLarge, match="every host needs space"):
                    await move(node, force=False)
                assert settings.read(node.store).target == 1
                await move(node, force=True)
                assert settings.read(node.store).target == LOCAL
                nursery.cancel_scope.cancel()

    trio.run(main)
