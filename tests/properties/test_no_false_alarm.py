"""No check that can stop or quarantine a node objects to what the engine wrote while growing and shrinking.

The pages of the state alone: `tests/cluster/state/test_sound_files.py`. So many lives as ASPEN_LIVES says.
"""

import os
import random
import shutil
from pathlib import Path

import pytest
import trio

from aspenfs.chunks.core.collector import ChunkCollector
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.wal import log
from aspenfs.host.disk import RealDisk
from aspenfs.state_machine.types import delete_range, put
from tests.support.backup.backed_up import applied, read_file, write_file
from tests.support.cluster.compared import compared_cluster
from tests.support.cluster.node_on_disk import Node
from tests.support.daemon.offline_check import check
from tests.support.sizes import sized

LIVES = int(os.environ.get("ASPEN_LIVES", sized(1, long=2)))
SEGMENT_BYTES = 1 << 16


async def grow(node: Node, draw: random.Random, files: dict[bytes, bytes]) -> None:
    for _ in range(draw.choice((10, 80))):
        name, size = draw.randbytes(4).hex().encode(), draw.choice((0, 600, 600, 3000, 20_000, 130_000))
        files[name] = draw.choice((bytes, draw.randbytes))(size)  # files of zeros share their chunks
        await write_file(node, name, files[name])
        if draw.random() < 0.2:
            await applied(node)


async def shrink(node: Node, draw: random.Random, files: dict[bytes, bytes]) -> None:
    for name in draw.sample(list(files), int(len(files) * draw.choice((0.5, 0.95, 1)))):
        await node.tree.unlink(1, name)
        del files[name]
    if draw.random() < 0.7:
        await applied(node)
    await ChunkCollector(node.volume.chunks).collect()
    list(node.chunk_store.collect())


@pytest.mark.parametrize("seed", range(LIVES))
def test_log_state_and_chunks_are_sound_after_each_stop_and_kill(tmp_path: Path, seed: int) -> None:
    draw, files = random.Random(seed), dict[bytes, bytes]()

    async def live(directory: Path, following: Path, step: int) -> None:
        node = Node(directory, SEGMENT_BYTES)
        node.chunk_store.resize_segments(200_000)
        await node.volume.format()
        assert {name: await read_file(node, name) for name in files} == files
        await grow(node, draw, files)
        if step % 2:
            await shrink(node, draw, files)
        await node.store.committed()
        is_killed = draw.random() < 0.6
        if not is_killed:
            node.close()
        shutil.copytree(directory, following)
        if is_killed:
            node.close()

    (tmp_path / "0").mkdir()
    for step in range(6):
        following, checked = tmp_path / str(step + 1), tmp_path / "checked"
        trio.run(live, tmp_path / str(step), following, step)
        shutil.rmtree(tmp_path / str(step))
        shutil.copytree(following, checked)  # the check recovers, which the next life is to do itself
        report = log.verify(RealDisk(checked), "wal")
        assert (report.problem, report.torn_bytes) == (None, 0)
        chunk_store = ChunkStore.open(RealDisk(checked))
        assert chunk_store.stats().dropped_bytes == 0
        chunk_store.close()
        assert check(checked, repair=False) == []
        shutil.rmtree(checked)


@pytest.mark.parametrize("seed", range(LIVES))
def test_members_that_apply_in_different_batches_have_one_digest(tmp_path: Path, seed: int) -> None:
    draw = random.Random(seed)

    async def main() -> None:
        async with compared_cluster(tmp_path) as cluster:
            for step in range(4):
                for _ in range(25):
                    store = draw.choice(list(cluster.stores.values()))
                    space = draw.choice((b"k/", b"z/"))  # with history, and without
                    keys = {
                        space + b"%d" % draw.randrange(300) + b"x" * draw.choice((0, 0, 600))
                        for _ in range(8)
                    }
                    values = {key: bytes(draw.choice((0, 600, 9000))) for key in sorted(keys)}
                    await store.txn([], [put(*item) for item in values.items()])
                    if draw.random() < 0.3:
                        store.pipeline.advance()
                if step % 2:
                    await store.txn([], [delete_range(b"k/", b"k/8"), delete_range(b"z/", b"z0")])
                    await store.compact(store.revision)
                verdict = await cluster.compare(store.node_id)
                assert [*verdict.told.values()] == [verdict.digest] * 3
            assert all(store.quarantine is None for store in cluster.stores.values())

    trio.run(main)
