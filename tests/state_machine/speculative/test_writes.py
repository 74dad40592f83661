"""Work accepted ahead of the log, on two stores over one log, in virtual time."""

from collections.abc import Awaitable, Callable, Sequence

import pytest
import trio

from aspenfs import errors, limits
from aspenfs.features.events.core import journal_reader
from aspenfs.features.files.core.layout import I64
from aspenfs.state_machine import commands, journal, levels
from aspenfs.state_machine.apply import state_hash
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.speculative.writes import PROVISIONAL, EpochEnd
from aspenfs.state_machine.types import (
    Compare,
    TxnResult,
    absent,
    add,
    append,
    cut,
    delete,
    exists,
    merge,
    put,
)
from tests.support.coherence.hosts import Entry, Hosts, HostStore, run, together

KEY, OTHER, COUNT = b"f/test", b"f/test2", b"f/b" + bytes(32)
ORIGIN = object()


def with_a_life(test: Callable[[HostStore, HostStore], Awaitable[None]]) -> Callable[[], None]:
    """Runs `test(store, other)`; the first store has begun a life."""

    async def main(hosts: Hosts) -> None:
        store, other = hosts.store(1), hosts.store(2)
        assert not store.ahead.can_begin
        await store.require_level(levels.DELEGATIONS)
        await store.ahead.begin(ORIGIN)
        await test(store, other)
        store.leap()
        other.leap()
        assert state_hash(store.state) == state_hash(other.state)
        vars(hosts)["problems"] = list  # these rows are no file system

    return lambda: run(main, seconds=3600)


def write(store: HostStore, data: bytes, fences: Sequence[Compare] = ()) -> TxnResult:
    return store.ahead.accept([], [merge(KEY, append(data))], fences)


def value(store: HostStore, key: bytes = KEY) -> bytes | None:
    store.catch_up()
    row = store.get(key)
    return row.value if row else None


def losses_of(store: HostStore) -> list[EpochEnd]:
    losses: list[EpochEnd] = []
    store.ahead.ended.append(losses.append)
    return losses


def groups(store: HostStore) -> list[Entry]:
    return [entry for entry in store.hosts.log if entry.command.kind == commands.GROUP]


@with_a_life
async def test_reads_see_work_at_once_and_observers_when_it_is_applied(
    store: HostStore, other: HostStore
) -> None:
    seen = []
    store.observe(lambda _, events, origin: seen.append((store.get(KEY) == events[-1].record, origin)))
    assert write(store, b"a").revision > PROVISIONAL
    write(store, b"b")
    assert store.range(KEY, OTHER) == list(store.scan(KEY, OTHER)) == [(KEY, store.get(KEY))]
    assert (value(store), value(other), seen) == (b"ab", None, [])
    assert store.get(KEY, revision=store.revision) is None
    assert store.range(KEY, OTHER, revision=store.revision) == []
    await trio.sleep(2 * limits.GROUP_DELAY_MS / 1000)
    assert (value(other), seen, store.ahead.group_count) == (b"ab", [(True, ORIGIN)], 1)


@with_a_life
async def test_a_caller_that_waits_is_not_delayed(store: HostStore, other: HostStore) -> None:
    write(store, b"a")
    with trio.fail_after(limits.GROUP_DELAY_MS / 2000):
        await store.committed()
    assert value(other) == b"a"


@with_a_life
async def test_a_caller_that_waits_proposes_its_group_itself_unless_one_is_under_way(
    store: HostStore, other: HostStore
) -> None:
    assert store.ahead._queue is not None
    for data in (b"a", b"b"):
        write(store, data)
        store.ahead._queue.send_now(store.ahead.position)
        assert store.ahead.group_count == 1
    await store.ahead.wait()
    write(store, b"c")  # no caller waits for this one
    await trio.sleep(2 * limits.GROUP_INTERVAL_MS / 1000)
    assert (value(other), store.ahead.group_count) == (b"abc", 3)


@with_a_life
async def test_steady_work_makes_one_group_an_interval(store: HostStore, other: HostStore) -> None:
    for _ in range(50):
        write(store, b"a")
        await trio.sleep(limits.GROUP_INTERVAL_MS / 10_000)
    assert store.ahead.group_count == 5


@with_a_life
async def test_a_refused_transaction_leaves_no_trace(store: HostStore, other: HostStore) -> None:
    assert not store.ahead.accept([exists(KEY)], [put(KEY, b"")]).succeeded
    assert not write(store, b"a", [exists(OTHER)]).succeeded
    with pytest.raises(errors.TxnTooLarge):
        store.ahead.accept([], [put(KEY, bytes(limits.VALUE_BYTES_MAX))] * 2)
    store.link.refusal = errors.NoSpace()
    with pytest.raises(errors.NoSpace):
        write(store, b"a")
    assert (store.ahead.position, value(store)) == (0, None)


@with_a_life
async def test_transactions_at_the_limits_are_carried(store: HostStore, other: HostStore) -> None:
    for at in range(10):
        store.ahead.accept([], [put(b"f/t%d-%d" % (at, one), b"") for one in range(limits.TXN_OPS_MAX)])
    store.ahead.accept([], [put(KEY, bytes(limits.VALUE_BYTES_MAX))])
    for key in (KEY, OTHER):  # small, until they are folded
        store.ahead.accept([], [put(key, b"x"), merge(key, cut(limits.VALUE_BYTES_MAX))])
    await store.ahead.wait()
    assert value(other) == b"x".ljust(limits.VALUE_BYTES_MAX, b"\0")
    assert len(other.range(b"f/t", b"f/u")) == 10 * limits.TXN_OPS_MAX + 2


@with_a_life
async def test_counts_of_other_nodes_show_through_and_the_chunk_is_needed_until_applied(
    store: HostStore, other: HostStore
) -> None:
    store.ahead.accept([], [merge(COUNT, add(0, 1))])
    await other.txn([], [merge(COUNT, add(0, 4))])
    store.catch_up()
    assert (value(store, COUNT), store.ahead.needs_chunk(bytes(32))) == (I64(4), True)
    await store.ahead.wait()
    assert (value(store, COUNT), store.ahead.needs_chunk(bytes(32))) == (I64(5), False)


@with_a_life
async def test_groups_that_arrive_late_twice_and_out_of_order_take_effect_once(
    store: HostStore, other: HostStore
) -> None:
    store.cut, store.belated = True, []
    for data in (b"a", b"b", b"c"):
        write(store, data)
        with pytest.raises(errors.NoQuorum):
            await store.ahead.wait()
    assert len(store.belated) > 2
    store.belated[:] = [*store.belated[1::-1], *store.belated]
    store.go_on()
    await store.ahead.wait()
    assert (value(store), value(other), store.ahead.is_alive) == (b"abc", b"abc", True)


@with_a_life
async def test_a_revocation_loses_the_last_part_and_reports_it(store: HostStore, other: HostStore) -> None:
    ahead, losses = store.ahead, losses_of(store)
    write(store, b"a")
    await ahead.wait()
    store.paused = True
    await other.lease_revoke(ahead.lease)
    write(store, b"b")
    ahead.accept([], [put(OTHER, b"")])
    ahead.accept([], [delete(OTHER)])
    shown = store.get(KEY)
    await trio.sleep(1)
    store.go_on()
    lost, drained, kept = await together(ahead.wait, ahead.drain, lambda: ahead.wait(1))
    assert (type(lost), drained, kept) == (errors.Lost, None, None)
    (loss,) = losses
    assert list(loss.events) == [(KEY, store.get(KEY), shown)]
    assert (loss.positions, ahead.lost_count, ahead.is_alive, value(store)) == (range(2, 5), 3, False, b"a")
    await ahead.wait()

    await ahead.begin(ORIGIN)
    write(store, b"c")
    await ahead.wait()
    assert value(other) == b"ac"
    with pytest.raises(errors.Lost):
        await ahead.wait(2)


@with_a_life
async def test_a_new_process_ends_the_last_life_with_its_rows_and_its_late_groups(
    store: HostStore, other: HostStore
) -> None:
    await store.txn([], [put(OTHER, b"grant", store.ahead.lease)])
    store.paused = True
    restarted = store.hosts.store(1)
    await together(*[lambda: restarted.ahead.begin(ORIGIN)] * 2)
    write(store, b"a")
    await trio.sleep(1)
    assert not restarted.engine.is_shown(groups(store)[0].command)
    assert (value(other), other.get(OTHER)) == (None, None)
    assert [lease for lease, _, _ in other.leases()] == [restarted.ahead.lease]
    await store.hosts.store(1).ahead.end()
    other.catch_up()
    assert other.leases() == []


@with_a_life
async def test_ending_commits_the_work_first(store: HostStore, other: HostStore) -> None:
    write(store, b"a")
    losses = losses_of(store)
    await store.ahead.end()
    assert (value(other), writers.find(other, 1), other.leases()) == (b"a", None, [])
    assert [loss.count for loss in losses] == [0]
    assert store.ahead.can_begin


@with_a_life
async def test_a_fence_that_fails_at_apply_ends_the_life(store: HostStore, other: HostStore) -> None:
    write(store, b"a", [absent(COUNT)])
    write(store, b"b", [absent(OTHER)])
    await other.txn([], [put(OTHER, b"")])
    with pytest.raises(errors.LockLost):
        await store.ahead.wait()
    assert value(store) == value(other) == b"a"


@with_a_life
async def test_the_journal_gets_each_transaction_even_if_it_starts_while_a_group_travels(
    store: HostStore, other: HostStore
) -> None:
    store.paused = True
    await other.txn([], [put(journal.HEAD, journal.HEAD_FIELDS.pack(0, 0))])
    for operations in ([put(b"f/d1", b"x")], [delete(b"f/d1"), put(b"f/d2", b"x")], [delete(b"f/d2")]):
        store.ahead.accept([], operations)
    await trio.sleep(1)
    assert len(groups(store)) == 1
    store.go_on()
    await store.ahead.wait()
    found = [
        [change[:2] for change in entry.changes] for entry in journal_reader.page(store, 0, store.revision)
    ]
    assert found == [[(b"f/d1", b"x")], [(b"f/d1", None), (b"f/d2", b"x")], [(b"f/d2", None)]]


@with_a_life
async def test_the_queue_is_bounded_in_number_bytes_and_age(store: HostStore, other: HostStore) -> None:
    ahead = store.ahead
    for size, count in ((0, limits.AHEAD_TXNS_MAX), (limits.MIB, limits.AHEAD_BYTES_MAX // limits.MIB)):
        for _ in range(count):
            assert ahead.has_room
            ahead.accept([], [put(OTHER, bytes(size))])
        had_room = ahead.has_room
        await ahead.wait_for_room()
        assert (had_room, ahead.has_room) == (False, True)
        await ahead.wait()
    store.cut = True
    write(store, b"a")
    await trio.sleep(2 * limits.AHEAD_AGE_MS_MAX / 1000)
    with pytest.raises(errors.NoQuorum):
        await ahead.wait_for_room()


@with_a_life
async def test_work_is_lost_when_a_majority_has_no_space_and_the_node_rests(
    store: HostStore, other: HostStore
) -> None:
    store.link.stall = errors.NoSpace()
    write(store, b"a")
    with pytest.raises(errors.NoSpace):
        await store.ahead.wait()
    assert (value(store), groups(store), store.ahead.can_begin) == (None, [], False)
    await trio.sleep(limits.AHEAD_REST_MS / 1000 + 1)
    assert store.ahead.can_begin


@with_a_life
async def test_a_node_that_is_cut_off_keeps_work_whose_chunks_cannot_travel(
    store: HostStore, other: HostStore
) -> None:
    store.cut, store.link.stall = True, errors.NoQuorum("chunks are missing")
    write(store, b"a")
    await trio.sleep(limits.AHEAD_STALL_MS / 1000)
    with pytest.raises(errors.NoQuorum, match="chunks are missing"):
        await store.ahead.wait()
    store.link.stall = None
    store.go_on()
    await store.ahead.wait()
    assert value(other) == b"a"


@with_a_life
async def test_a_wait_without_a_leader_ends_although_chunks_are_offered_again_and_again(
    store: HostStore, other: HostStore
) -> None:
    naming = merge(COUNT, add(0, 1))

    async def prepare(operations: Sequence[object]) -> None:
        if naming in operations and store.cut:
            await trio.sleep(15)
            raise errors.NoQuorum

    vars(store.link)["prepare"] = prepare
    store.cut = True
    write(store, b"a")
    store.ahead.accept([], [naming])
    await trio.sleep(60)
    with trio.fail_after(limits.PROPOSAL_TIMEOUT_MS / 1000 + 2), pytest.raises(errors.NoQuorum):
        await store.ahead.wait()
    store.go_on()
    await trio.sleep(60)
    assert value(other) == b"a"


@with_a_life
async def test_a_life_whose_beginning_timed_out_is_replaced(store: HostStore, other: HostStore) -> None:
    other.catch_up()
    other.cut, other.belated = True, []
    with pytest.raises(errors.NoQuorum):
        await other.ahead.begin(ORIGIN)
    other.go_on()
    await other.ahead.begin(ORIGIN)
    assert {lease for lease, _, _ in other.leases()} == {store.ahead.lease, other.ahead.lease}


@with_a_life
async def test_a_late_group_ends_the_stall_of_its_repetition(store: HostStore, other: HostStore) -> None:
    store.cut, store.belated = True, []
    for _ in range(limits.GROUP_OPS_MAX + 1):
        write(store, b"a")
    await trio.sleep(1)
    store.link.stall = errors.NoQuorum()
    await trio.sleep(2 * limits.PROPOSAL_TIMEOUT_MS / 1000)
    store.go_on()
    store.catch_up()
    write(store, b"b")
    assert store.ahead.has_room


@with_a_life
async def test_the_work_before_a_refused_chunk_is_committed(store: HostStore, other: HostStore) -> None:
    naming = merge(COUNT, add(0, 1))

    async def prepare(operations: Sequence[object]) -> None:
        if naming in operations:
            raise errors.NoSpace

    vars(store.link)["prepare"] = prepare
    for _ in range(200):
        write(store, b"a")
    store.ahead.accept([], [naming])
    write(store, b"b")
    await store.ahead.drain()
    assert (value(other), store.ahead.lost_count) == (b"a" * 200, 2)


@with_a_life
async def test_small_writes_go_at_the_pace_of_a_slow_log(store: HostStore, other: HostStore) -> None:
    line, propose = trio.Lock(), store.link.propose

    async def carry(command, encoded, done):
        with trio.fail_after(limits.PROPOSAL_TIMEOUT_MS / 1000):
            async with line:
                await trio.sleep(2)
        propose(command, encoded, done)

    store.link.propose = lambda *proposal: store.hosts.nursery.start_soon(carry, *proposal)
    for number in range(400):
        store.ahead.accept([], [put(KEY + b"%d" % number, bytes(12_000))])
    await store.ahead.wait()
    assert value(other, KEY + b"399")
