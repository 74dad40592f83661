"""A damaged row on a node that is alone: EIO for whoever needs it, and all else goes on."""

from collections.abc import Callable
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.state.checksums import TAIL
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.cluster.transfer.server import digest_of_state
from aspenfs.state_machine import keys
from aspenfs.state_machine.types import append, delete, get, merge, put
from tests.support.cluster.driver import open_store, running
from tests.support.waiting import DEADLINE_S


def damage(directory: Path, key: bytes, at: int = TAIL - 1) -> None:
    """Changes a byte of what is stored under `key`, as a disk could do while nobody looks."""
    state = StateDb(directory / "state")
    with state._env.begin(write=True, db=state._root) as txn:
        stored = bytearray(txn.get(key) or b"")
        stored[at] ^= 1
        txn.put(key, bytes(stored))
    state.sync()
    state.close()


async def filled(directory: Path) -> None:
    store = open_store(directory)
    async with running(store):
        for number in range(9):
            await store.txn([], [put(b"k/%d" % number, b"value")])
        await store.lease_grant(3_600_000, 7)
    store.close()


def test_who_reads_it_gets_eio_and_nobody_else_does(tmp_path: Path) -> None:
    async def main() -> None:
        await filled(tmp_path)
        damage(tmp_path, b"k/4")
        store = open_store(tmp_path)
        assert list(store.damage.rows) == [b"k/4"]
        async with running(store):
            revision = store.revision
            calls: list[Callable[[], object]] = [
                lambda: store.get(b"k/4"),
                lambda: store.range(b"k/", b"k0"),
                lambda: list(store.scan(b"k/3", b"k/5")),
            ]
            for call in calls:
                with pytest.raises(errors.Corrupt):
                    call()
            for operation in (merge(b"k/4", append(b"x")), put(b"k/4", b"x"), delete(b"k/4"), get(b"k/4")):
                with pytest.raises(errors.Corrupt):
                    await store.txn([], [put(b"k/other", b"x"), operation])
            assert store.revision == revision
            assert store.get(b"k/other") is None
            assert [key for key, _ in store.range(b"k/5", b"k0")] == [b"k/5", b"k/6", b"k/7", b"k/8"]
            await store.txn([], [put(b"k/5", b"new")])
            await store.committed()
        store.close()
        again = open_store(tmp_path)
        record = again.get(b"k/5")
        assert record is not None
        assert record.value == b"new"
        again.close()

    trio.run(main)


def test_damage_does_not_get_into_digests_and_state_transfers(tmp_path: Path) -> None:
    async def main() -> None:
        await filled(tmp_path)
        damage(tmp_path, b"k/4")
        store = open_store(tmp_path)
        with pytest.raises(errors.Corrupt):
            await digest_of_state(store.state)
        with store.read_view() as read_view, pytest.raises(errors.Corrupt):
            list(read_view.rows())
        store.close()

    trio.run(main)


@pytest.mark.parametrize("key", [keys.lease_key(7), keys.changed_key(3), keys.LOG_TIME])
def test_the_nodes_own_chores_live_with_a_damaged_row(tmp_path: Path, key: bytes) -> None:
    async def main() -> None:
        await filled(tmp_path)
        damage(tmp_path, key)
        store = open_store(tmp_path)
        async with running(store):
            with trio.fail_after(DEADLINE_S):
                for number in range(3):
                    await store.txn([], [put(b"k/%d" % number, b"new")])
                    await store.applied(await store.committed())
            await _maintenance_has_run(store)
            assert store.status()["state"] == "ok"
        store.close()

    trio.run(main)


async def _maintenance_has_run(store: NodeStore) -> None:
    again, expire = trio.Event(), store.maintenance.expire_leases

    async def noted() -> None:
        again.set()
        await expire()

    store.maintenance.expire_leases = noted  # type: ignore[method-assign]
    with trio.fail_after(DEADLINE_S):
        await again.wait()


def test_a_damaged_key_keeps_the_node_from_starting(tmp_path: Path) -> None:
    async def main() -> None:
        await filled(tmp_path)
        state = StateDb(tmp_path / "state")
        with state._env.begin(write=True, db=state._root) as txn:
            txn.put(b"k/41", txn.pop(b"k/4") or b"")
        state.sync()
        state.close()
        with pytest.raises(errors.Corrupt, match="under the wrong key"):
            open_store(tmp_path)

    trio.run(main)
