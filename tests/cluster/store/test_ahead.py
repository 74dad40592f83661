"""Work accepted ahead of the log on real stores: leaders, chunks, state transfers, quarantine, membership."""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

import pytest
import trio

from aspenfs import errors, limits
from aspenfs.chunks.core.rows import CHUNK_PREFIX, named_digests
from aspenfs.cluster.raft.configuration_changes import ChangeKind
from aspenfs.cluster.state.quarantine import StateQuarantine
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.features.files.core import layout
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.types import Operation, add, append, delete, merge, put
from tests.support.cluster.compared import ComparedCluster, compared_cluster
from tests.support.waiting import until

KEY = b"f/test"


def with_a_life(test: Callable[[ComparedCluster, NodeStore], Awaitable[None]]) -> Callable[[Path], None]:
    """Runs `test(cluster, store)`: the store is node 3 of three, and has begun a life."""

    async def main(directory: Path) -> None:
        async with compared_cluster(directory) as cluster:
            await until(cluster.leader)
            await cluster.raise_level()
            await cluster.stores[3].ahead.begin(None)
            await test(cluster, cluster.stores[3])

    return lambda tmp_path: trio.run(main, tmp_path)


def write(store: NodeStore, data: bytes) -> None:
    store.ahead.accept([], [merge(KEY, append(data))])
    store.ahead.flush()


async def value(store: NodeStore) -> bytes | None:
    await store.barrier()
    row = store.get(KEY)
    return row.value if row else None


def naming(number: int) -> list[Operation]:
    digest = bytes([number]) * 32
    extent = layout.CHUNK_EXTENT.pack(layout.EXTENT_CHUNK, limits.MIB, 0, digest)
    return [put(layout.extent_key(20, number), extent), merge(CHUNK_PREFIX + digest, add(0, 1))]


def hold_groups_back(store: NodeStore) -> trio.Event:
    """As chunks do that are on their way, until the event is set."""
    arrived = trio.Event()
    store._writer._before_propose = lambda _: arrived.wait()
    vars(store._link)["is_prepared"] = lambda _: False
    return arrived


@with_a_life
async def test_work_takes_effect_once_and_in_order_when_the_founder_stops(
    cluster: ComparedCluster, store: NodeStore
) -> None:
    for number in range(60):
        write(store, bytes([number]))
        await trio.lowlevel.checkpoint()
        if number == 30:
            await cluster.stop(1)
    await until(lambda: store.ahead.settled == 60)
    assert await value(cluster.stores[2]) == bytes(range(60))


@with_a_life
async def test_no_name_comes_before_its_chunk(cluster: ComparedCluster, store: NodeStore) -> None:
    arrived = hold_groups_back(store)
    for number in range(limits.AHEAD_BYTES_MAX // limits.MIB):
        store.ahead.accept([], naming(number))
    assert not store.ahead.has_room
    write(store, b"a")
    await cluster.stores[2].txn([], [put(b"k/a", b"")])
    assert (await value(store), await value(cluster.stores[2]), store.ahead.group_count) == (b"a", None, 0)
    arrived.set()
    revision = await store.committed()
    assert store.get(KEY, revision=revision) is not None


@with_a_life
async def test_a_full_disk_refuses_all_but_deletions(cluster: ComparedCluster, store: NodeStore) -> None:
    write(store, b"a")
    store.space.refusal = errors.NoSpace("full")
    with pytest.raises(errors.NoSpace):
        write(store, b"b")
    store.ahead.accept([], [delete(KEY)])
    await store.ahead.end()
    assert (store.ahead.settled, store.ahead.lost_count) == (2, 0)


@with_a_life
async def test_after_full_disks_elsewhere_no_life_begins_until_a_chunk_has_found_space(
    cluster: ComparedCluster, store: NodeStore
) -> None:
    async def refuse(command: Command) -> None:
        if any(named_digests(command)):
            raise errors.NoSpace("no room for blobs")

    store._writer._before_propose = refuse
    with pytest.MonkeyPatch.context() as patches:
        patches.setattr(limits, "AHEAD_NO_SPACE_MS", 0)
        patches.setattr(limits, "AHEAD_REST_MS", 0)
        store.ahead.accept([], naming(1))
        with pytest.raises(errors.NoSpace):
            await store.ahead.wait()
    await store.txn([], [put(KEY, b"")])
    could_begin = store.ahead.can_begin
    hold_groups_back(store).set()
    await store.txn([], naming(1))
    assert (could_begin, store.ahead.can_begin) == (False, True)


async def fall_behind(cluster: ComparedCluster, store: NodeStore, *, is_revoked: bool) -> None:
    """b"a" is committed and b"b" is not, and the store finds that out from a state transfer."""
    other = cluster.stores[2]
    store.consensus.replica.raft.suspend()  # it proposes, and applies nothing
    write(store, b"a")
    await until(lambda: other.get(KEY))
    cluster.isolate(3)
    write(store, b"b")
    await (other.lease_revoke(store.ahead.lease) if is_revoked else other.txn([], [put(b"k/a", b"")]))
    await cluster.settled_but(3)
    for node in (1, 2):
        raft = cluster.stores[node].consensus.replica.raft
        raft.compact(raft.log.applied)
    cluster.cut.clear()
    await until(lambda: store.ahead.settled == 2)


@with_a_life
async def test_after_a_state_transfer_only_the_rest_takes_effect(
    cluster: ComparedCluster, store: NodeStore
) -> None:
    await fall_behind(cluster, store, is_revoked=False)
    assert await value(store) == await value(cluster.stores[2]) == b"ab"


@with_a_life
async def test_a_state_transfer_without_the_writer_row_ends_the_life(
    cluster: ComparedCluster, store: NodeStore
) -> None:
    await fall_behind(cluster, store, is_revoked=True)
    with pytest.raises(errors.Lost, match="may be missing"):
        await store.ahead.wait(2)
    assert await value(store) == b"a"


@with_a_life
async def test_work_on_a_bad_state_reaches_no_other_node(cluster: ComparedCluster, store: NodeStore) -> None:
    write(store, b"a")
    store.replacement.suspend(StateQuarantine(0, b"", b"", (1, 2)))
    with pytest.raises(errors.Diverged):
        await store.ahead.wait()
    await until(lambda: store.ahead.lost_count == 1)
    assert (await value(store), await value(cluster.stores[2]), store.leases()) == (None, None, [])


@with_a_life
async def test_removed_members_lose_their_lives_and_the_last_commits_its_work_before_it_is_alone(
    cluster: ComparedCluster, store: NodeStore
) -> None:
    await cluster.stores[2].ahead.begin(None)
    arrived = hold_groups_back(store)
    write(store, b"a")
    await cluster.stores[2].txn([], [put(b"k/a", b"")])
    store._writer._before_propose = None  # only the group waits

    def leads() -> bool:
        if leader := cluster.leader():
            with suppress(errors.AspenError):
                leader.consensus.replica.transfer_leader(3)
        return leader is store

    await until(leads)
    for node in (2, 1):
        await cluster.change(ChangeKind.REMOVE, node)
    await until(lambda: store.consensus.replica.alone and not writers.find(store, 2))
    assert not store.alone
    arrived.set()
    await until(lambda: store.alone)
    assert (await value(store), store.leases(), store.ahead.can_begin) == (b"a", [], False)


def test_closing_with_uncommitted_work_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def test(cluster: ComparedCluster, store: NodeStore) -> None:
        cluster.isolate(3)
        write(store, b"a")

    with_a_life(test)(tmp_path)
    assert "1 changes to files/ are not known to be committed" in caplog.text
