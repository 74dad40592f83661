"""A deletion of thousands of keys is evaluated beside the loop, and takes effect in one step and in order."""

import threading
from pathlib import Path

import pytest
import trio

from aspenfs.limits import STEP_KEYS_MAX, TXN_OPS_MAX
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.types import delete_range, put
from tests.support.cluster.store_cluster import store_cluster
from tests.support.waiting import until

KEYS = [b"k/old/%04d" % number for number in range(STEP_KEYS_MAX + 200)]


def hold_in_thread(store, entered: list, released: threading.Event) -> None:
    """Makes each evaluation of the store in a thread wait."""
    fork = store.engine.fork

    def held(base):
        def prepare(command):
            entered.append(store.node_id)
            released.wait()
            return evaluate(command)

        engine = fork(base)
        evaluate, engine.prepare = engine.prepare, prepare
        return engine

    store.engine.fork = held


@pytest.mark.parametrize(("count", "by_lease"), [(1, False), (1, True), (3, False)])
def test_reads_go_on_and_later_writes_follow(tmp_path: Path, count: int, by_lease: bool) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path, count) as cluster:
            stores, entered, released = list(cluster.stores.values()), [], threading.Event()
            writer = stores[-1]
            lease = await writer.lease_grant(3_600_000)
            for at in range(0, len(KEYS), TXN_OPS_MAX):
                await writer.txn([], [put(key, b"old", lease) for key in KEYS[at : at + TXN_OPS_MAX]])
                if not at:  # some keys are in the state database, and the last ones mostly in the overlay
                    await writer.applied(await writer.committed())
            for store in stores:
                hold_in_thread(store, entered, released)
            async with trio.open_nursery() as nursery:
                try:
                    if by_lease:
                        nursery.start_soon(writer.lease_revoke, lease)
                    else:
                        nursery.start_soon(writer.txn, [], [delete_range(b"k/old/", b"k/old0")])
                    await until(lambda: len(entered) == count)
                    nursery.start_soon(writer.txn, [], [put(KEYS[5], b"new")])
                    await trio.lowlevel.checkpoint()
                    assert [len(store.range(b"k/", b"k0")) for store in stores] == [len(KEYS)] * count
                    assert all(store._writer.is_held_up for store in stores)
                finally:
                    released.set()
            await until(lambda: len({store.revision for store in stores}) == 1)
            for store in stores:
                assert [(key, row.value) for key, row in store.range(b"k/", b"k0")] == [(KEYS[5], b"new")]
                revision = store.get(KEYS[5]).mod_revision
                assert store.get(KEYS[5]).create_revision == revision
            digests = {state_hash(store.engine.overlay) for store in stores}
            assert len(digests) == 1
            assert sorted(entered) == [store.node_id for store in stores]

    trio.run(main)
