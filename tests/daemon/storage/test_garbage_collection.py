"""Collecting chunks: what fails is tried again, but for a failed sync; nothing is forgotten."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.chunks.local.compaction import CollectStep
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.daemon.storage.garbage_collection import GarbageCollection
from aspenfs.host.disk import RealDisk
from tests.support.files.volumes import CALLER, Setup


@pytest.fixture
def chunk_store(tmp_path: Path) -> Iterator[ChunkStore]:
    store = ChunkStore.open(RealDisk(tmp_path), segment_bytes=2 << 20)
    yield store
    store.close()


def nothing(_: errors.NoSpace | None) -> None: ...


def test_a_sync_that_failed_is_passed_on(chunk_store: ChunkStore) -> None:
    async def main() -> None:
        setup = Setup()
        await setup.volume.format()

        def collect(**_: float) -> Iterator[CollectStep]:
            raise errors.SyncFailed("lost")

        chunk_store.collect = collect  # type: ignore[method-assign,assignment]
        with pytest.RaisesGroup(errors.SyncFailed):
            await GarbageCollection(setup.volume.chunks, chunk_store, nothing).run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_compaction_that_found_no_room_says_so_and_is_tried_again(chunk_store: ChunkStore) -> None:
    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        calls = 0
        told: list[errors.NoSpace | None] = []

        def collect(**_: float) -> Iterator[CollectStep]:
            nonlocal calls
            calls += 1
            if calls == 1:
                raise errors.NoSpace("full")
            return iter(())

        chunk_store.collect = collect  # type: ignore[method-assign,assignment]
        with trio.move_on_after(60):
            await GarbageCollection(setup.volume.chunks, chunk_store, told.append).run()
        assert calls == 2
        assert list(map(str, told)) == ["full", "None"]

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_disk_that_gets_full_has_segments_compacted_that_are_mostly_live(chunk_store: ChunkStore) -> None:
    digests = [chunk_store.put(bytes([number]) * 100_000) for number in range(60)]
    chunk_store.delete(digests[::4])
    chunk_store.sync()
    sizes, room = [chunk_store.total_bytes], [0]

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                GarbageCollection(Setup().volume.chunks, chunk_store, nothing, lambda: room[0]).run
            )
            for room[0] in (0, 40 << 20, 0, 64 << 20):
                await trio.sleep(10)
                sizes.append(chunk_store.total_bytes)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0.05))
    assert len(set(sizes[:-1])) == 1, "too little room to copy three quarters of a segment"
    assert sizes[-1] < sizes[0] - 900_000


def test_garbage_of_earlier_lives_and_beyond_memory_is_collected(chunk_store: ChunkStore) -> None:
    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        for index in range(50):
            _, handle = await setup.tree.create(1, b"f", 0o644, 2, CALLER)
            await handle.write(0, index.to_bytes(2, "big") * 10_000)
            await handle.release()
            await setup.tree.unlink(1, b"f")
        while await setup.tree.reap():
            pass
        setup.volume.chunks.garbage.candidates.clear()  # as after a restart
        setup.volume.chunks.garbage.most = 7
        with trio.move_on_after(120):
            await GarbageCollection(setup.volume.chunks, chunk_store, nothing).run()
        assert setup.chunk_store.chunks == {}

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))


def test_a_compaction_that_meets_another_is_tried_again_without_a_complaint(
    caplog: pytest.LogCaptureFixture,
) -> None:
    chunk_store = Mock(collect=Mock(side_effect=[errors.Busy(), []]))

    async def main() -> None:
        setup = Setup()
        await setup.volume.format()
        with trio.move_on_after(60):
            await GarbageCollection(setup.volume.chunks, chunk_store, nothing).run()

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert chunk_store.collect.call_count == 2
    assert not caplog.records
