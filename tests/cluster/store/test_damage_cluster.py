"""A row that the disk has changed on one node of several: never served, never built upon, replaced."""

from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.store.divergence import ROW_KEY
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.state_machine.types import append, merge, put
from tests.support.cluster.compared import ComparedCluster, compared_cluster
from tests.support.cluster.driver import hash_of
from tests.support.waiting import trio_pause, until

Found = Callable[[ComparedCluster, NodeStore], Coroutine[Any, Any, None]]


async def by_reading(cluster: ComparedCluster, store: NodeStore) -> None:
    with pytest.raises(errors.Corrupt):
        store.get(b"k/7")


async def by_applying(cluster: ComparedCluster, store: NodeStore) -> None:
    other = next(one for one in cluster.stores.values() if one is not store)
    await other.txn([], [merge(b"k/7", append(b" and more"))])


async def by_writing(cluster: ComparedCluster, store: NodeStore) -> None:
    with pytest.raises(errors.AspenError):
        await store.txn([], [merge(b"k/7", append(b" and more"))])


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("leads", [False, True])
@pytest.mark.parametrize(
    ("find", "right"),
    [
        (by_reading, b"value"),
        (by_applying, b"value and more"),
        (by_writing, b"value and more"),
    ],
)
def test_a_damaged_row_comes_from_another_node(
    tmp_path: Path, count: int, leads: bool, find: Found, right: bytes
) -> None:
    async def main() -> None:
        async with compared_cluster(tmp_path, count) as cluster:
            leader = cluster.leader()
            assert leader is not None
            store = leader if leads else next(one for one in cluster.stores.values() if one is not leader)
            for number in range(20):
                await leader.txn([], [put(b"k/%d" % number, b"value")])
            await cluster.raise_level()
            await cluster.settled()
            cluster.damage(store.node_id, b"k/7")
            suspended: list[bool] = []
            store.suspended.append(lambda: suspended.append(True))
            await find(cluster, store)
            seen = set()
            with trio.fail_after(30):
                while not suspended or store.quarantine is not None:
                    try:
                        record = store.get(b"k/7")
                        seen.add(record.value if record is not None else None)
                    except errors.AspenError as error:
                        assert error.errno == errors.Corrupt.errno  # noqa: PT017 – it may be one, or not
                    await trio_pause(0.001)
            assert seen <= {right}
            await until(lambda: store.get(b"k/7").value == right)  # type: ignore[union-attr]
            assert not store.damage.rows
            await cluster.settled()
            assert len({hash_of(one) for one in cluster.stores.values()}) == 1
            await store.txn([], [put(b"k/7", b"new")])

    trio.run(main)


def test_a_node_whose_last_verdict_is_damaged_starts_and_recovers(tmp_path: Path) -> None:
    async def main() -> None:
        async with compared_cluster(tmp_path, 2) as cluster:
            await cluster.raise_level()
            await cluster.compare()
            await cluster.settled()
            cluster.damage(2, ROW_KEY)
            await cluster.stop(2)
            store = await cluster.start(2)
            await until(lambda: not store.damage.rows, 60)
            assert store.get(ROW_KEY) is not None

    trio.run(main)
