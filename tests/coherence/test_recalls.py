"""Recalls under contention, and from a holder that hangs, dies, is cut off or has a full disk."""

from contextlib import nullcontext, suppress
from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.delegations.recalls import COMMIT, RECALL
from aspenfs.file_locks.ports import FAILED
from tests.coherence.holding import QUIET_S, Worker, workers
from tests.support.coherence.hosts import Hosts, run, together


@pytest.mark.parametrize("mode", ["wsync", "nowsync"])
@pytest.mark.parametrize("seed", range(3))
def test_ping_pong_loses_nothing_and_creates_each_name_once(mode: str, seed: int) -> None:
    async def test(hosts: Hosts) -> None:
        *some, d = await workers(hosts, mode, 3)
        file, created = await some[0].create(d, b"log"), []
        await some[0].publish()

        async def work(worker: Worker) -> None:
            for n in range(30):
                await worker.append(file, b"%d:%d " % (worker.store.node_id, n))
                with suppress(errors.AlreadyExists):
                    await worker.create(d, b"%d" % n)
                    created.append(n)
                await trio.sleep(hosts.random.choice([0, 0, 0.01, QUIET_S, 2 * QUIET_S]))
            await worker.publish()

        assert await together(*(partial(work, worker) for worker in some)) == [None] * 3
        assert sorted(created) == list(range(30))
        words = (await some[0].read(file)).split()
        for node in b"1", b"2", b"3":
            assert [int(word[2:]) for word in words if word[:1] == node] == list(range(30))
        assert sum(worker.sent[RECALL] for worker in some) > 3
        assert not any(worker.delegations.recalls.revocations for worker in some)

    run(test, seed)


def test_two_holders_that_recall_from_each_other_both_go_on() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        e = await b.mkdir(b"e")
        await b.publish()
        await a.create(d, b"a")
        await b.create(e, b"b")
        with trio.fail_after(0.4):
            await together(partial(a.rename, d, b"a", e, b"a"), partial(b.rename, e, b"b", d, b"b"))
        assert (await a.listing(d), await a.listing(e)) == ([b"b"], [b"a"])

    run(test)


@pytest.mark.parametrize("reads", [False, True])
def test_a_holder_that_is_cut_off_is_forced_and_reports_its_loss(reads: bool) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        await a.create(d, b"kept")
        await a.publish()
        await a.create(d, b"lost")
        a.store.cut, a.store.belated = True, []
        with trio.fail_after(1.5):
            await (b.listing(d) if reads else b.tree.attributes.change(d, {"mode": 0o700}))
        a.store.go_on()
        await trio.sleep(15)
        assert await a.listing(d) == await b.listing(d) == [b"kept"]
        assert [loss.count for loss in a.losses] == [1]
        await a.create(d, b"again")
        assert a.holds(d)

    run(test)


def test_a_holder_that_hangs_is_forced() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        a.store.paused, forced = True, list[int]()
        b.delegations.recalls.on_force.append(forced.append)
        with trio.fail_after(3.5):
            await b.create(d, b"name")
        assert forced == [1]
        assert b.delegations.figures()["revocations"] == 1
        a.store.go_on()
        with pytest.raises(errors.AlreadyExists):
            await a.create(d, b"name")

    run(test)


def test_a_reader_outwaits_a_holder_that_stalls() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        await a.create(d, b"f")
        a.store.paused = True

        async def wake() -> None:
            await trio.sleep(4)
            a.store.go_on()

        assert await together(partial(b.listing, d), wake) == [[b"f"], None]
        assert b.delegations.recalls.revocations == 0

    run(test)


def test_a_slow_holder_that_answers_is_not_forced() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        a.host.rounds, a.store.delay = False, lambda: 1.5
        await a.create(d, b"f")
        assert await b.listing(d) == [b"f"]
        assert b.sent[COMMIT] > 1
        assert a.holds(d)

    run(test)


@pytest.mark.parametrize("stops", [False, True])
def test_writer_and_reader_wait_for_as_long_as_chunks_are_on_their_way(stops: bool) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        until = trio.current_time() + 50

        async def prepare(operations: object) -> None:
            await trio.sleep_until(until)
            if stops:
                raise errors.NoQuorum

        async def sync() -> None:
            with pytest.raises(errors.NoQuorum) if stops else nullcontext():
                await a.store.ahead.wait()
            assert until <= trio.current_time() < until + 2

        a.store.link.prepare = prepare
        await a.create(d, b"f", bytes(100_000))
        await together(sync, partial(b.create, d, b"g"))
        assert b.delegations.recalls.revocations == stops

    run(test, seconds=600)


def test_a_holder_whose_replies_wait_behind_its_chunks_is_not_forced() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        until = trio.current_time() + 30

        async def reply_late(handler, sender, body):
            await trio.sleep(1.2)
            return await handler(sender, body)

        handlers = a.host.peers.handlers
        handlers.update({kind: partial(reply_late, handler) for kind, handler in handlers.items()})
        a.store.link.prepare = lambda operations: trio.sleep_until(until)
        await a.create(d, b"f", bytes(100_000))
        await b.create(d, b"g")
        assert await b.listing(d) == [b"f", b"g"]

    run(test, seconds=600)


def test_a_broken_link_to_the_holder_loses_nothing() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        b.host.peers.down.add(1)
        await a.create(d, b"f")
        assert await b.listing(d) == [b"f"]
        assert b.delegations.recalls.revocations == 0
        await trio.sleep(1)
        await a.create(d, b"g")
        assert not a.holds(d)

    run(test)


def test_a_holder_with_a_full_disk_ends_its_grant() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        await a.create(d, b"f")
        a.store.link.refusal = errors.NoSpace("the disk is full")
        with pytest.raises(errors.NoSpace):
            await a.create(d, b"refused")
        with trio.fail_after(0.4):
            await b.create(d, b"g")
        assert await b.listing(d) == [b"f", b"g"]
        assert not a.holds(layout.ROOT)

    run(test)


@pytest.mark.parametrize("end", ["restart", "removal", "unmount"])
def test_nobody_waits_for_a_holder_that_is_known_to_be_gone(end: str) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        await a.create(d, b"last")
        if end == "removal":
            await b.delegations.recalls.ask_to_leave(1)
            assert not a.holds(d)
            b.host.members = {2}
        elif end == "unmount":
            await a.delegations.end()
        a.host.kill()
        if end == "restart":
            b = Worker(await hosts.host(1, mode="nowsync"))
        with trio.fail_after(0.4):
            await b.create(d, b"next")
        assert await b.listing(d) == ([b"next"] if end == "restart" else [b"last", b"next"])

    run(test)


def test_the_orphans_of_a_dead_holder_are_deleted() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        await b.create(d, b"f", b"data")
        await b.names.unlink(d, b"f")
        await trio.sleep(25)
        assert a.sent[RECALL] == 0  # while the holder lives, they are its own business
        b.host.kill()
        await trio.sleep(30)
        assert a.volume.inode_count() == 2

    run(test)


@pytest.mark.parametrize("kind", [RECALL, COMMIT])
def test_a_holder_refuses_malformed_requests_and_foreign_grants(kind: str) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        ask = partial(b.host.peers.request, 1, kind, timeout_s=1)
        for body in None, (1,), (1, b"ab"), (1, [-1]), (1 << 64, []), ("1", [1]):
            with pytest.raises(errors.InvalidArgument):
                await ask(body)
        assert await ask((b.delegations.own.current, [d])) == FAILED
        assert a.holds(d)

    run(test)


@pytest.mark.parametrize("seed", range(2))
def test_a_fast_writer_does_not_starve_a_slow_one(seed: int) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        file = await a.create(d, b"log")
        await a.publish()
        a.store.delay, b.store.delay = lambda: 0.0002, lambda: 0.001

        async def flood() -> None:
            while True:
                await a.append(file, b"a")
                await trio.sleep(0.001)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(flood)
            for _ in range(10):
                await b.append(file, b"b")
                await trio.sleep(0.01)
            nursery.cancel_scope.cancel()
        await b.publish()
        assert (await a.read(file)).count(b"b") == 10

    run(test, seed)


def test_a_rename_that_waits_while_the_data_is_lost_fails() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        draft = await a.create(d, b"draft")
        await a.publish()
        await a.append(draft, b"data")
        a.store.paused = True
        await b.store.lease_revoke(a.store.ahead.lease)

        async def wake() -> None:
            await trio.sleep(1)
            a.store.go_on()

        renamed, _ = await together(partial(a.rename, d, b"draft", d, b"final"), wake)
        assert isinstance(renamed, errors.Lost)
        assert await b.listing(d) == [b"draft"]

    run(test)


def test_a_reader_goes_on_when_the_work_that_it_waits_for_is_lost() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        file = await a.create(d, b"f")
        await a.publish()
        a.store.link.stall = errors.NoSpace("the disks of the other nodes are full")
        await a.append(file, b"x" * 20_000)

        async def give_up() -> None:
            await trio.sleep(0.7)
            a.store.ahead.abandon(a.store.link.stall)

        assert await together(partial(b.read, file), give_up) == [b"", None]
        assert b.delegations.recalls.revocations == 0

    run(test)
