"""A backup of a serving node: one revision of it, whatever happens meanwhile, and in nobody's way."""

import io
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.backup import online_backup
from aspenfs.backup.format import BackupFrameKind, BackupFrameReader
from aspenfs.backup.verification import BackupProgress, read
from aspenfs.chunks.core.collector import ChunkCollector
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.control.command import Call
from aspenfs.limits import TRANSFER_AGE_MAX_S
from aspenfs.state_machine import rows
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.types import put
from tests.support.backup.backed_up import (
    FILES,
    applied,
    backup_of,
    damage,
    on_a_node,
    taken,
    write_file,
)
from tests.support.cluster.node_on_disk import Node
from tests.support.state_machine.subject import FakeClock
from tests.support.wrong_clock import a_year_ahead

Test = Callable[[Node], Awaitable[None]]


def test_it_holds_what_was_committed_when_it_was_asked_for(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        await node.store.txn([], [put(b"k/last", b"written a moment ago")])
        data, result = await taken(backup_of(node, tmp_path))
        header, end = read(io.BytesIO(data), "a backup")
        assert header.index == result["index"] == node.store.revision
        assert end.state_digest == result["state_digest"] == state_hash(node.store.state)
        assert (end.rows, end.blobs) == (result["rows"], 4)
        assert header.cluster_id == node.store.identity.cluster_id

    on_a_node(tmp_path, test)


def test_it_is_one_revision_with_its_chunks_whatever_happens_meanwhile(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        await applied(node)
        wanted, before = state_hash(node.store.state), node.store.revision
        number = 0

        async def meanwhile(item: dict[str, Any]) -> None:
            nonlocal number
            for name in FILES:
                await node.tree.unlink(1, name)
                await write_file(node, name, b"%d" % number * 30_000)
            await node.store.txn([], [put(b"k/app", b"new")])
            while node.store.replay_floor < node.store.revision - 1:
                await node.volume.txn([], [])
                await applied(node)
            while await ChunkCollector(node.volume.chunks).collect():
                pass
            number += 1

        data, _ = await taken(backup_of(node, tmp_path), meanwhile)
        header, end = read(io.BytesIO(data), "a backup")
        assert (header.index, end.state_digest) == (before, wanted)
        assert (end.blobs, end.lost) == (4, 0)
        assert number > 3
        # And what it held back goes.
        kept = {key[3:] for key, row in node.store.scan(CHUNK_PREFIX, b"f/c") if any(row.value[:8])}
        while await ChunkCollector(node.volume.chunks).collect():
            pass
        assert set(node.chunk_store.digests()) == kept

    on_a_node(tmp_path, test)


def test_chunks_that_were_taken_may_go_while_it_goes_on(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        backup = backup_of(node, tmp_path)
        spared: list[int] = []

        async def meanwhile(item: dict[str, Any]) -> None:
            spared.append(sum(map(node.volume.chunks.garbage.is_protected, node.chunk_store.digests())))

        for number in range(30):
            await write_file(node, b"file%d" % number, b"%d" % number * 60_000)
        await taken(backup, meanwhile)
        assert spared == sorted(spared, reverse=True)
        assert (spared[0], spared[-1]) == (node.chunk_store.stats().chunks, 0)
        assert 0 < spared[-3] < spared[0]

    on_a_node(tmp_path, test)


def test_there_is_one_at_a_time_and_one_that_is_cancelled_holds_nothing_back(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        backup = backup_of(node, tmp_path)
        with trio.CancelScope() as scope:

            async def meanwhile(item: dict[str, Any]) -> None:
                assert any(map(node.volume.chunks.garbage.is_protected, node.chunk_store.digests()))
                with pytest.raises(errors.Busy):
                    await taken(backup)
                scope.cancel()

            await taken(backup, meanwhile)
        assert scope.cancelled_caught
        assert not any(map(node.volume.chunks.garbage.is_protected, node.chunk_store.digests()))
        assert node.store.state._environment._read_view_count == 0
        await taken(backup)

    on_a_node(tmp_path, test)


def test_who_takes_the_rows_too_slowly_gets_an_error(tmp_path: Path) -> None:
    clock = trio.testing.MockClock()

    async def test(node: Node) -> None:
        async def meanwhile(item: dict[str, Any]) -> None:
            clock.jump(TRANSFER_AGE_MAX_S)
            await trio.sleep_forever()

        with pytest.raises(errors.Overloaded, match="faster disk"):
            await taken(backup_of(node, tmp_path), meanwhile)
        assert node.store.state._environment._read_view_count == 0
        late: list[bool] = []

        async def slowly_later(item: dict[str, Any]) -> None:
            if item["blobs_total"]:  # the rows are through: no read view waits any more
                clock.jump(TRANSFER_AGE_MAX_S)
                await trio.lowlevel.checkpoint()
                late.append(True)

        await taken(backup_of(node, tmp_path), slowly_later)
        assert late

    on_a_node(tmp_path, test, clock)


def test_a_reader_that_takes_nothing_is_reported_and_loses_its_backup_after_an_hour(tmp_path: Path) -> None:
    clock = trio.testing.MockClock()

    async def test(node: Node) -> None:
        backup = backup_of(node, tmp_path)
        reported = []

        async def hang(item: dict[str, Any]) -> None:
            if item["blobs_total"]:  # the rows are through
                assert not backup.warnings()
                clock.jump(online_backup.STALLED_S)
                reported.extend(warning.kind.name for warning in backup.warnings())
                clock.jump(3600)
                await trio.lowlevel.checkpoint()

        with pytest.raises(errors.Overloaded, match="was blocked for an hour"):
            await taken(backup, hang)
        assert (reported, backup.warnings()) == (["backup_stalled"], [])
        assert not any(map(node.volume.chunks.garbage.is_protected, node.chunk_store.digests()))
        await taken(backup)

    on_a_node(tmp_path, test, clock)


def test_a_chunk_that_cannot_be_read_ends_it_unless_asked_to_go_on_without(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        digest = damage(node, tmp_path, FILES[b"two"])
        with pytest.raises(errors.Unavailable, match=digest.hex()):
            await taken(backup_of(node, tmp_path))
        data, result = await taken(backup_of(node, tmp_path), skip_damaged=True)
        assert (result["blobs"], result["lost"]) == (3, 1)
        seen: list[BackupProgress] = []
        _, end = read(io.BytesIO(data), "a backup", progress=seen.append)
        assert (end.blobs, end.lost) == (3, 1)
        assert [name for name, _ in seen[-1].lost] == [digest]

    on_a_node(tmp_path, test)


def test_a_chunk_that_is_not_here_comes_from_another_node(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        digest = damage(node, tmp_path, FILES[b"two"])

        class Others:
            is_clustered, may_collect, removes_rows = False, True, True
            objects = None

            def poll_room(self) -> bool:
                return True

            def room_bytes(self) -> int:
                return 0

            def is_pinned(self, digest: bytes) -> bool:
                return False

            async def fetch(self, wanted: bytes, ahead: Any = ()) -> bytes:
                assert wanted == digest
                return FILES[b"two"]

        node.volume.chunks.replicas = Others()
        _, result = await taken(backup_of(node, tmp_path))
        assert (result["blobs"], result["lost"]) == (4, 0)

    on_a_node(tmp_path, test)


def test_without_a_majority_it_is_refused_unless_what_is_here_is_enough(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        await applied(node)

        async def barrier(inodes: object = None) -> int:
            raise errors.NoQuorum("nobody answers")

        node.store.barrier = barrier  # type: ignore[method-assign]
        with pytest.raises(errors.NoQuorum):
            await taken(backup_of(node, tmp_path))
        _, result = await taken(backup_of(node, tmp_path), stale=True)
        assert result["index"] == node.store.revision

    on_a_node(tmp_path, test)


def test_counts_go_up_to_the_totals(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        for number in range(2000):
            await node.store.txn([], [put(b"k/%04d" % number, bytes(1000))])
        items: list[dict[str, Any]] = []

        async def item(value: Any) -> None:
            items.append(value)

        result = await backup_of(node, tmp_path).handle(Call({}, b"", 0, item, lambda: None))
        counts = [(one["rows"], one["blobs"]) for one in items]
        assert counts == sorted(counts)
        assert counts[-1] == (result["rows"], 4) == (items[-1]["rows_total"], items[-1]["blobs_total"])
        assert abs(items[0]["rows_total"] - result["rows"]) < 10
        assert len(items) > 4

    on_a_node(tmp_path, test)


def test_internal_rows_are_part_of_it(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        data, _ = await taken(backup_of(node, tmp_path))
        frames = list(BackupFrameReader("a backup").feed(data))
        found = [
            key
            for frame in frames
            if frame.kind == BackupFrameKind.ROWS
            for key, _ in rows.unpack(frame.payload)
        ]
        assert found == sorted(found)
        assert {key[:2] for key in found} >= {b"\0l", b"\0h", b"\0r", b"f/", b"k/", b"c/"}

    on_a_node(tmp_path, test)


def test_it_is_refused_while_the_state_lacks_committed_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test(node: Node) -> None:
        monkeypatch.setattr(online_backup, "APPLIED_WITHIN_S", 0)
        monkeypatch.setattr(node.store, "applied", lambda revision: trio.Event().wait())
        with pytest.raises(errors.Busy, match="is not catching up with the log"):
            await taken(backup_of(node, tmp_path))

    on_a_node(tmp_path, test)


def test_a_chunk_that_changed_in_memory_ends_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test(node: Node) -> None:
        monkeypatch.setattr(node.chunk_store, "read", lambda digest: b"other bytes")
        with pytest.raises(errors.Corrupt, match="no longer matches its digest"):
            await taken(backup_of(node, tmp_path))

    on_a_node(tmp_path, test)


def test_a_member_whose_clock_is_ahead_keeps_objects_by_the_time_of_the_majority(tmp_path: Path) -> None:
    async def test(node: Node) -> None:
        clock = FakeClock()
        backup = backup_of(node, tmp_path, a_year_ahead(clock, voter_count=3))
        header, _ = read(io.BytesIO((await taken(backup, keep_ms=1000))[0]), "a backup")
        assert header.kept_until_ns == clock.time_ns() + 10**9

    on_a_node(tmp_path, test)
