"""The state of a node with files/ in a real directory, without a daemon."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from aspenfs.chunks.core.locations import has_chunks_of
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.host.disk import RealDisk
from aspenfs.limits import WAL_SEGMENT_BYTES
from aspenfs.vfs.tree import Usage
from tests.support.files.volumes import CALLER
from tests.support.state_machine.subject import FakeClock, FakeEntropy


class Node:
    """The state of one node with files/ on it, as the daemon puts it together, in a real directory."""

    def __init__(self, directory: Path, segment_bytes: int = WAL_SEGMENT_BYTES) -> None:
        disk, clock = RealDisk(directory), FakeClock()
        self.chunk_store = ChunkStore.open(disk)
        self.store = NodeStore.open(
            directory,
            clock,
            FakeEntropy(),
            disk=disk,
            pre_sync=[self.chunk_store.sync],
            verify_entry=partial(has_chunks_of, self.chunk_store.has),
            background=False,
            segment_bytes=segment_bytes,
        )
        self.volume = Volume(self.store, RefcountedChunks(self.store, self.chunk_store), clock)
        self.tree = FilesTree(self.volume, lambda: Usage(4096, 100, 50, 0, 0))

    async def make_and_remove(self, name: bytes, data: bytes) -> None:
        _, handle = await self.tree.create(1, name, 0o644, 2, CALLER)
        await handle.write(0, data)
        await handle.release()
        await self.tree.unlink(1, name)

    def die(self) -> None:
        """As after SIGKILL: nothing is written any more. (LMDB allows one environment a process.)"""
        self.store.state.close()

    def close(self) -> None:
        self.store.close()
        self.chunk_store.close()


@contextmanager
def opened(directory: Path) -> Iterator[Node]:
    node = Node(directory)
    yield node
    node.close()
