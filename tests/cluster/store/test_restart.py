"""A node alone that stops on a full or failing disk, and what its next start finds in the log."""

import errno
from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.state import quarantine, recovery
from aspenfs.cluster.wal.log import Wal, WalFrameKind
from aspenfs.host.disk import RealDisk
from aspenfs.state_machine.types import put
from tests.support.cluster.driver import SEGMENT_BYTES, fill, hash_of, load, open_store, running
from tests.support.waiting import until
from tools.simulator.disk import SimDisk

ENTRIES = 8


@pytest.fixture
def unapplied(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> bytes:
    """Closes a store whose state has no room, with more in its log than a replay buffers; its hash."""
    monkeypatch.setattr(recovery, "_APPLY_AT_BYTES", 1)
    with closing(open_store(tmp_path, free_bytes=lambda: 0)) as store:
        for number in range(ENTRIES):
            trio.run(store.txn, [], load(number))
        return hash_of(store)


@pytest.mark.parametrize(("free", "applied"), [(1 << 40, ENTRIES), (0, 0)])
def test_a_long_log_is_applied_during_its_replay_if_there_is_room(
    tmp_path: Path, unapplied: bytes, free: int, applied: int
) -> None:
    with closing(open_store(tmp_path, free_bytes=lambda: free)) as store:
        assert (hash_of(store), store.state.applied_index) == (unapplied, applied)
        free = 1 << 40
    with closing(open_store(tmp_path)) as store:
        assert (hash_of(store), store.state.applied_index) == (unapplied, ENTRIES)


def test_a_log_that_fits_neither_disk_nor_memory_is_refused_and_kept(
    tmp_path: Path, unapplied: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recovery, "_HELD_BYTES_MAX", 1)
    with pytest.raises(errors.NoSpace):
        open_store(tmp_path, free_bytes=lambda: 0).close()
    with closing(open_store(tmp_path)) as store:
        assert hash_of(store) == unapplied


def test_a_batch_that_waits_for_room_survives_the_end_of_the_applier(tmp_path: Path) -> None:
    free = 0

    async def main() -> None:
        async with running(store):
            await store.txn([], [put(b"k/a", b"")])
            await until(lambda: store.space.stall)
            await store.txn([], [put(b"k/b", b"")])

    with closing(open_store(tmp_path, free_bytes=lambda: free)) as store:
        trio.run(main)
        free = 1 << 40
    with closing(open_store(tmp_path)) as store:
        assert [key for key, _ in store.state.items(b"k/", b"k0")] == [b"k/a", b"k/b"]


def test_a_full_log_finds_new_room_without_the_threads(tmp_path: Path) -> None:
    disk = SimDisk(capacity_bytes=5 << 15)
    with closing(open_store(tmp_path, disk=disk, background=False)) as store:
        with pytest.raises(errors.NoSpace):
            trio.run(fill, store, bytes(3000))
        disk.capacity_bytes = 1 << 30
        assert trio.run(store.txn, [], [put(b"k/a", b"")]).succeeded


def test_an_append_to_a_dead_log_stops_the_store(tmp_path: Path) -> None:
    disk = SimDisk()
    with closing(open_store(tmp_path, disk=disk, background=False)) as store:
        disk.fail("datasync", errno.EIO)
        with pytest.raises(errors.SyncFailed):
            store.pipeline.syncer.sync_now()  # as its thread does, before the loop gets the error
        with pytest.raises(errors.SyncFailed):
            trio.run(store.txn, [], [put(b"k/a", b"")])
        assert store.condition == "failed"


def test_an_entry_that_is_logged_but_not_staged_stops_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(open_store(tmp_path)) as store:
        monkeypatch.setattr(store.engine, "accept", lambda *_: 1 // 0)
        with pytest.raises(ZeroDivisionError):
            trio.run(store.txn, [], [put(b"k/a", b"")])
        assert store.condition == "failed"
    with closing(open_store(tmp_path)) as store:
        assert store.get(b"k/a") is not None


def test_damage_beyond_one_row_stops_the_store(tmp_path: Path) -> None:
    async def main() -> None:
        async with running(store):
            store.damage.note(errors.Corrupt("data.mdb", 0, "a torn page", ""))
            await until(lambda: store.condition == "failed")

    with closing(open_store(tmp_path)) as store, pytest.raises(errors.Corrupt, match="a torn page"):
        trio.run(main)


def test_a_start_refuses_an_entry_that_is_no_command(tmp_path: Path) -> None:
    store = open_store(tmp_path, disk=(disk := SimDisk()))
    store.close()
    with closing(Wal.open(disk, "wal", store.identity.cluster_id, segment_bytes=1 << 16)) as wal:
        wal.append(WalFrameKind.ENTRY, 1, 1, b"\xc1")
    with pytest.raises(errors.Corrupt, match="entry 1 is not a valid command"):
        open_store(tmp_path, disk=disk)


def test_a_start_refuses_a_quarantine_of_a_later_format(tmp_path: Path) -> None:
    (tmp_path / quarantine.FILE_NAME).write_text('{"format": 2}')
    with pytest.raises(errors.Corrupt, match="format 2"):
        open_store(tmp_path)


def test_the_empty_entry_of_a_leader_is_replayed(tmp_path: Path) -> None:
    with closing(open_store(tmp_path)) as store:
        cluster_id = store.identity.cluster_id
    with closing(Wal.open(RealDisk(tmp_path), "wal", cluster_id, segment_bytes=SEGMENT_BYTES)) as wal:
        wal.append(WalFrameKind.ENTRY, 1, 1, b"")
    with closing(open_store(tmp_path)) as store:
        store.pipeline.apply_now()
        assert (store.revision, store.state.applied_index) == (1, 1)
