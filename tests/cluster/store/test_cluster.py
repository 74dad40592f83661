"""NodeStores that are replicas of each other: agreement, forwarding, reads, leaders that go."""

from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import ChangeKind
from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.cluster.store import writer
from aspenfs.cluster.store.disk_space import DiskReserve
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.state_machine import commands, types
from aspenfs.state_machine.types import absent, append, delete, merge, put
from tests.support.cluster.driver import hash_of
from tests.support.cluster.store_cluster import store_cluster
from tests.support.waiting import DEADLINE_S, trio_pause, until


def followers(cluster: object) -> list[NodeStore]:
    leader = cluster.leader()  # type: ignore[attr-defined]
    return [store for store in cluster.stores.values() if store is not leader]  # type: ignore[attr-defined]


def test_what_any_node_writes_all_have_and_read(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            for node, store in cluster.stores.items():
                assert not store.alone
                done = await store.txn([absent(b"k/%d" % node)], [put(b"k/%d" % node, b"x")])
                assert done.succeeded
                assert store.get(b"k/%d" % node) is not None
                assert await store.committed(done.revision) >= done.revision
                for other in cluster.stores.values():
                    assert await other.barrier() >= done.revision
                    assert other.get(b"k/%d" % node) is not None
            await until(lambda: len({store.revision for store in cluster.stores.values()}) == 1)
            assert len({hash_of(store) for store in cluster.stores.values()}) == 1

    trio.run(main)


def test_of_racing_creators_exactly_one_wins(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            wins: list[int] = []

            async def create(node: int, number: int) -> None:
                key = b"k/%d" % number
                if (await cluster.stores[node].txn([absent(key)], [put(key, b"%d" % node)])).succeeded:
                    wins.append(number)

            async with trio.open_nursery() as racers:
                for number in range(50):
                    for node in cluster.stores:
                        racers.start_soon(create, node, number)
            assert sorted(wins) == list(range(50))

    trio.run(main)


def test_requests_in_flight_survive_the_leader(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            store = followers(cluster)[0]
            acknowledged: list[int] = []

            async def write(number: int) -> None:
                await store.txn([], [merge(b"k/log", append(b"%d," % number))])
                acknowledged.append(number)

            async with trio.open_nursery() as writers:
                for number in range(100):
                    writers.start_soon(write, number)
                    if number == 50:
                        leader = cluster.leader()
                        assert leader is not None
                        await cluster.stop(leader.node_id)
                    await trio_pause(0.001)
            record = store.get(b"k/log")
            assert record is not None
            # Each of them once: neither lost nor applied twice by being proposed again.
            assert sorted(map(int, record.value.rstrip(b",").split(b","))) == list(range(100))
            assert sorted(acknowledged) == list(range(100))

    trio.run(main)


def test_lossy_network_neither_loses_nor_repeats(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            cluster.loss = 0.2

            async def write(store: NodeStore, number: int) -> None:
                await store.txn([], [merge(b"k/log", append(b"%d," % number))])

            async with trio.open_nursery() as writers:
                for number in range(90):
                    writers.start_soon(write, cluster.stores[1 + number % 3], number)
                    await trio_pause(0.002)
            cluster.loss = 0.0
            store = cluster.stores[1]
            await store.barrier()
            record = store.get(b"k/log")
            assert record is not None
            assert sorted(map(int, record.value.rstrip(b",").split(b","))) == list(range(90))

    trio.run(main)


def test_without_majority_calls_fail_after_a_bounded_time_and_stale_reads_go_on(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            store = followers(cluster)[0]
            await store.txn([], [put(b"k/a", b"1")])
            timeout_ns = store.consensus.replica._timeout_ns
            store.consensus.replica._timeout_ns = 10**9
            cluster.isolate(store.node_id)
            with trio.fail_after(DEADLINE_S), pytest.raises(errors.NoQuorum):
                await store.txn([], [put(b"k/a", b"2")])
            with trio.fail_after(DEADLINE_S), pytest.raises(errors.NoQuorum):
                await store.barrier()
            store.consensus.replica._timeout_ns = timeout_ns  # on a busy machine a second is soon over
            assert store.get(b"k/a") is not None
            others = [other for other in cluster.stores.values() if other is not store]
            with trio.fail_after(DEADLINE_S):
                await others[0].txn([], [put(b"k/b", b"1")])
            cluster.cut.clear()
            with trio.fail_after(DEADLINE_S):
                await store.barrier()
            assert store.get(b"k/b") is not None

    trio.run(main)


def test_a_member_with_a_full_disk_refuses_writes_but_not_its_part_in_what_all_do(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            await cluster.stop(3)
            reserve = DiskReserve(tmp_path / "3", bytes_max=1 << 20)
            store = await cluster.start(3, reserve=reserve, essential=[b"f/s"])
            await until(lambda: not store.consensus.run_inline)
            store.space.note_collection(errors.NoSpace("the disk is full"))
            for refused in ([put(b"f/i", b"")], [put(b"f/s", b""), put(b"k/a", b"")]):
                with pytest.raises(errors.NoSpace):
                    await store.txn([], refused)
            for let_in in ([put(b"f/s", b"")], [put(b"c/member", b"")], [put(b"f/i", b""), delete(b"k/a")]):
                assert (await store.txn([], let_in)).succeeded

    trio.run(main)


def test_writers_wait_while_too_many_bytes_are_in_flight(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = bytes(10_000)
    monkeypatch.setattr(writer, "PROPOSALS_BYTES_MAX", len(value))

    async def main() -> None:
        async with store_cluster(tmp_path, 2) as cluster:
            store, in_flight = cluster.stores[2], []
            store.observe(lambda *_: in_flight.append(store.consensus.replica.proposed_bytes), (b"k/",))
            async with trio.open_nursery() as nursery:
                for number in range(5):
                    nursery.start_soon(store.txn, [], [put(b"k/%d" % number, value)])
            assert len(in_flight) == 5
            assert max(in_flight) < 2 * len(value)

    trio.run(main)


def test_all_stopped_and_started_again_have_everything(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            for number in range(20):
                await cluster.stores[1 + number % 3].txn([], [put(b"k/%d" % number, b"x")])
            # A restarted leader has only its state for a follower that lags, and nobody fetches it here.
            revision = max([await store.barrier() for store in cluster.stores.values()])
            for node in list(cluster.stores):
                await cluster.stop(node)
            for node in (1, 2, 3):
                await cluster.start(node)
            for store in cluster.stores.values():
                assert await store.barrier() >= revision
                assert len(store.range(b"k/", b"k0")) == 20

    trio.run(main)


def test_three_become_one_again_and_it_is_alone(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            leader = cluster.leader()
            assert leader is not None
            consensus = leader.consensus
            for count, store in enumerate(followers(cluster), 1):
                await cluster.change(ChangeKind.REMOVE, store.node_id)
                await until(lambda left=3 - count: len(consensus.configuration.voters) == left)  # type: ignore[misc]
            await until(lambda: leader.alone)
            assert (await leader.txn([], [put(b"k/a", b"1")])).succeeded

    trio.run(main)


def test_a_node_that_meets_what_a_newer_release_wrote_stops_and_says_so(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            old = followers(cluster)[0]
            newer = next(store for store in cluster.stores.values() if store is not old)
            command, _ = newer.engine.txn_command([], [put(b"k/a", b"new")])
            unknown = commands.encode(command._replace(body=((), [(types.TOUCH + 1, b"k/a", b"new")], ())))
            await newer.consensus.propose(command, unknown, None)
            await trio.sleep_forever()  # the node's task ends it

    with pytest.raises(BaseExceptionGroup) as raised:
        trio.run(main)
    told = raised.value.subgroup(errors.NotSupported)
    assert told is not None
    assert "newer release" in str(told.exceptions)


def test_a_node_that_hears_of_lost_entries_stops_and_serves_nothing(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path) as cluster:
            store, other = followers(cluster)
            consensus, sent = store.consensus, []
            term = consensus.term + 1
            lost = Message(MessageType.APP, store.node_id, other.node_id, term, term, index=consensus.commit)
            cluster.carry = lambda *message: sent.append(message)  # type: ignore[method-assign]
            store.consensus.receive(other.node_id, [lost])
            store.consensus.receive(other.node_id, [lost._replace(type=MessageType.VOTE, term=term + 1)])
            with pytest.raises(errors.EntriesLost):
                store.get(b"k")
            await trio_pause(0.01)
            assert store.node_id not in {sender for sender, *_ in sent}

    with pytest.raises(BaseExceptionGroup) as caught:
        trio.run(main)
    assert caught.value.subgroup(errors.EntriesLost) is not None


def test_a_restarted_leader_sends_a_follower_the_entries_that_it_lacks(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path, 1) as cluster:  # whose nodes cannot transfer a state
            await cluster.start(2)
            await cluster.change(ChangeKind.ADD_LEARNER, 2)
            await cluster.stores[1].txn([], [put(b"k/seen", b"")])
            await until(lambda: cluster.stores[2].get(b"k/seen"))
            await cluster.stop(2)
            await cluster.stores[1].txn([], [put(b"k/missed", b"")])
            await cluster.stop(1)
            for node in (1, 2):
                await cluster.start(node)
            await until(lambda: cluster.stores[2].get(b"k/missed"))

    trio.run(main)
