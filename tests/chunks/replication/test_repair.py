"""A node that was away, is new, or did not get something finds out what it lacks, and fetches it."""

from unittest.mock import Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.replication import repair, wire
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.cluster.raft.types import NodeId
from aspenfs.limits import KIB
from tests.support.cluster.chunk_cluster import Cluster, chunk, cluster, run
from tests.support.waiting import until

COUNT = 300


def is_complete(replicator: ChunkReplicator) -> bool:
    status = replicator.status()
    return not status.missing and status.walked == 1.0


async def many_files(nodes: Cluster) -> list[bytes]:
    pieces = [chunk(number) for number in range(COUNT)]
    for number, piece in enumerate(pieces):
        await nodes[1].create(b"%d" % number, piece)
    return pieces


def test_what_a_node_did_not_get_it_fetches_once_it_applies_the_name() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            await nodes[1].create(b"f", chunk(1))
            assert nodes[3].replicator.status().missing == 1
            assert not is_complete(nodes[3].replicator)
            with pytest.raises(errors.PeerUnreachable):
                await nodes[1].replicator.lacking(NodeId(3))
            nodes.network.down.remove(3)
            assert await nodes[1].replicator.lacking(NodeId(3)) == (0, True)
            assert nodes[3].has(chunk(1))
            await until(lambda: is_complete(nodes[3].replicator), 5)
            assert nodes[3].replicator.status().repaired == 1

    run(test)


def test_a_node_that_has_not_applied_a_file_yet_does_not_claim_to_have_its_chunks() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            nodes[3].store.lagging = True
            await nodes[1].create(b"f", chunk(1))
            await trio.sleep(5)
            nodes.network.down.remove(3)
            with pytest.raises(errors.NoQuorum):  # the barrier of this store fails while it lags
                await nodes[1].replicator.lacking(NodeId(3))

    run(test)


@pytest.mark.parametrize("is_slow", [False, True])
def test_beside_a_steady_writer_only_a_slow_node_is_behind(is_slow: bool) -> None:
    async def test() -> None:
        async with cluster(3) as nodes:

            async def write() -> None:
                for number in range(COUNT):
                    await nodes[1].create(b"%d" % number, chunk(number))
                    await trio.sleep(0.3)

            nodes.network.delay_s[3] = 60 if is_slow else 0.5
            third = nodes[3].replicator
            if is_slow:
                third.fetcher.fill = lambda digests: trio.Event().wait()
            nodes.nursery.start_soon(write)
            await trio.sleep(2 * repair.BEHIND_S)
            assert third.repair.missing
            assert third.repair.is_behind == is_slow
            missing, _ = await third.lacking(NodeId(3))
            assert bool(missing) == is_slow

    run(test)


def test_what_overflowed_the_queue_is_fetched_although_the_queue_needed_no_fetch() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            await until(lambda: is_complete(nodes[3].replicator), 5)
            nodes.network.down.add(3)
            nodes[3].replicator.repair.missing_max = 1
            await nodes[1].create(b"queued", chunk(1))
            await nodes[1].create(b"overlooked", chunk(2))
            nodes[3].chunk_store.put(chunk(1))
            await trio.sleep(5)
            nodes.network.down.remove(3)
            await until(lambda: nodes[3].has(chunk(2)), 60)

    run(test)


def test_what_is_on_its_way_is_not_asked_for() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.delay_s[3] = 0.2
            for number in range(20):
                await nodes[1].create(b"%d" % number, chunk(number))
            await until(lambda: all(nodes[3].has(chunk(number)) for number in range(20)), 5)
            await trio.sleep(5)
            assert is_complete(nodes[3].replicator)
            assert nodes.network.asked(1, wire.GET) + nodes.network.asked(2, wire.GET) == 0

    run(test)


def test_a_node_that_was_away_or_new_gets_everything_it_lacks() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            nodes[3].store.lagging = True
            pieces = await many_files(nodes)
            nodes[3].stop()
            nodes[3].store.lagging = False
            nodes[3].store.follow()
            nodes[3].start()
            nodes.network.down.remove(3)
            await nodes.nursery.start(nodes[3].run)
            await until(lambda: is_complete(nodes[3].replicator), 60)
            assert nodes[3].has(*pieces)
            assert nodes[3].replicator.status().repaired == COUNT
            assert min(nodes.network.asked(number, wire.GET) for number in (1, 2)) > 0, "both help"

    run(test)


def test_after_a_state_transfer_the_same() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            nodes[3].store.lagging = True
            pieces = await many_files(nodes)
            nodes.network.down.remove(3)
            forget, nodes[3]._forget = nodes[3]._forget, lambda: None
            forget()  # a state transfer tells observers nothing
            nodes[3].store.follow()
            nodes[3].store.lagging = False
            await trio.sleep(5)
            assert not nodes[3].has(pieces[0])
            nodes[3].replicator.state_replaced()
            assert not (await nodes[1].replicator.lacking(NodeId(3)))[1], "it does not know all yet"
            await until(lambda: is_complete(nodes[3].replicator), 60)
            assert nodes[3].has(*pieces)

    run(test)


def test_repair_goes_on_after_a_restart_without_fetching_anything_twice() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            pieces = await many_files(nodes)
            nodes.network.delay_s = {1: 0.1, 2: 0.1}
            nodes.network.down.remove(3)
            await until(lambda: sum(map(nodes[3].has, pieces)) > COUNT // 3, 60)
            nodes[3].chunk_store.sync()
            got = sum(map(nodes[3].has, pieces))
            assert got < COUNT
            nodes.network.requests.clear()
            await nodes[3].restart(nodes.nursery)
            await until(lambda: is_complete(nodes[3].replicator), 60)
            assert nodes[3].has(*pieces)
            asked = nodes.network.asked(1, wire.GET) + nodes.network.asked(2, wire.GET)
            assert asked <= COUNT - got + 2 * repair.BATCH, "at most what was under way"

    run(test)


def test_what_nobody_has_is_counted_and_comes_when_somebody_has_it() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            await nodes[1].create(b"f", chunk(1))
            nodes.network.down.update({1, 2})
            nodes.network.down.remove(3)
            await trio.sleep(5)
            assert nodes[3].replicator.status().missing == 1
            nodes[2].chunk_store.delete([digest_of(chunk(1))])
            nodes.network.down.remove(2)
            await until(lambda: nodes[3].replicator.status().unavailable == 1, 5)
            nodes.network.down.remove(1)
            await until(lambda: nodes[3].has(chunk(1)), 2)

    run(test)


def test_what_does_not_fit_on_the_disk_is_not_said_to_be_nowhere_and_comes_once_there_is_room() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            node = nodes[3]
            nodes.network.down.add(3)
            for number in range(3):
                await nodes[1].create(b"%d" % number, chunk(number))
            nodes.network.delay_s = {1: 0.2, 2: 0.2}
            nodes.network.down.remove(3)
            await until(lambda: nodes.network.asked(1, wire.GET) + nodes.network.asked(2, wire.GET) > 0, 5)
            node.full = True  # while they are on their way
            await trio.sleep(40)
            status = node.replicator.status()
            assert (status.missing, status.unavailable, status.waiting_for_room) == (3, 0, 3)
            assert status.repaired == 0
            assert await node.read(b"0") == chunk(0)
            node.full = False
            await until(lambda: node.has(*map(chunk, range(3))), 4)
            await until(lambda: is_complete(node.replicator), 2)
            assert node.replicator.status().waiting_for_room == 0
            assert node.replicator.status().repaired == 3

    run(test)


def test_what_nobody_has_stays_so_while_the_disk_is_full() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            await nodes[1].create(b"f", chunk(1))
            for number in (1, 2):
                nodes[number].chunk_store.delete([digest_of(chunk(1))])
            nodes.network.down.remove(3)
            await until(lambda: nodes[3].replicator.status().unavailable == 1, 5)
            nodes[3].full = True
            await trio.sleep(2 * repair.RETRY_S)
            status = nodes[3].replicator.status()
            assert (status.unavailable, status.waiting_for_room) == (1, 0)

    run(test)


def test_what_is_named_no_more_is_not_fetched() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            await nodes[1].create(b"f", chunk(1))
            await nodes[1].tree.unlink(1, b"f")
            nodes.network.down.remove(3)
            await until(lambda: is_complete(nodes[3].replicator), 5)
            assert not nodes[3].has(chunk(1))
            assert nodes.network.asked(1, wire.GET) + nodes.network.asked(2, wire.GET) == 0

    run(test)


def test_damage_that_is_found_is_repaired_unasked() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            await nodes[1].create(b"f", chunk(1))
            await until(lambda: nodes[2].has(chunk(1)), 5)
            nodes[2].chunk_store.delete([digest_of(chunk(1))])
            nodes[2].replicator.damaged(digest_of(chunk(1)))
            await until(lambda: nodes[2].has(chunk(1)), 5)

    run(test)


def test_more_than_memory_holds_is_found_by_walking_again() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            nodes[3].replicator.repair.missing_max = 50
            pieces = await many_files(nodes)
            assert nodes[3].replicator.status().missing == 50
            with trio.fail_after(repair.CATCH_UP_S / 2):  # the known ones would not be all, so no wait
                assert not await nodes[3].replicator.repair.catch_up()
            nodes.network.down.remove(3)
            await until(lambda: nodes[3].has(*pieces), 120)

    run(test)


def test_repair_gives_way_to_those_who_read_and_write() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes.network.down.add(3)
            await many_files(nodes)
            nodes.network.delay_s = {1: 0.05, 2: 0.05}

            async def seconds() -> float:
                """From the first request to the last."""
                first = len(nodes.network.times)
                await until(lambda: is_complete(nodes[3].replicator), 120)
                requests = zip(nodes.network.requests[first:], nodes.network.times[first:], strict=True)
                times = [time for request, time in requests if request[2] == wire.GET]
                return times[-1] - times[0]

            nodes.network.down.remove(3)
            idle = await seconds()
            nodes[3].chunk_store.delete([digest_of(chunk(number)) for number in range(COUNT)])
            nodes[3].replicator.state_replaced()
            async with trio.open_nursery() as nursery:

                async def write() -> None:
                    for number in range(COUNT, 1 << 30):
                        nodes[3].replicator.put(chunk(number, 4 * KIB))
                        await trio.sleep(0.2)

                nursery.start_soon(write)
                busy = await seconds()
                nursery.cancel_scope.cancel()
            assert busy > 1.5 * idle

    run(test)


def test_repair_outlives_a_bug_but_not_a_failed_sync(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def test() -> None:
        async with cluster(2) as nodes:
            rows = Mock(side_effect=[KeyError("a bug"), errors.SyncFailed("no disk")])
            monkeypatch.setattr(nodes[2].store, "range", rows)
            nodes[2].replicator.repair.walk()
            await trio.sleep(repair.AFTER_FAILURE_S / 2)
            calls.append(rows.call_count)
            await trio.sleep(repair.AFTER_FAILURE_S)

    calls: list[int] = []
    with pytest.RaisesGroup(errors.SyncFailed, flatten_subgroups=True):
        run(test)
    assert calls == [1]
    assert "KeyError: 'a bug'" in caplog.text
