"""The last values of keys that automatic compaction spares."""

import random

import pytest

from aspenfs import errors
from aspenfs.cluster.store.history_compaction import BusyKeys
from aspenfs.limits import MIB
from aspenfs.state_machine import commands, keys, levels
from aspenfs.state_machine.commands import COMPACT, ERASE, SPARE
from aspenfs.state_machine.history import history, spared
from aspenfs.state_machine.history.past_values import last_values, past_values
from aspenfs.state_machine.types import delete, delete_range, merge, put, set_attributes
from tests.support.sizes import sized
from tests.support.state_machine.entries import Log

S = 10**9
OWN_ROWS = keys.SPARED, keys.SPARED_OF, keys.SPARED_BYTES


@pytest.fixture(params=[levels.SPARED_VALUES, levels.VALUE_ENDINGS])
def log(request):
    log = Log()
    log.run(commands.LEVEL, request.param)
    log.run(commands.LEASE_GRANT, 7, 1000)
    return log


def repeat(log, *command, time_ns=0):
    outcomes = [log.run(*command, time_ns=time_ns)]
    while outcomes[-1].result == 1:
        outcomes.append(log.run(*command, time_ns=time_ns))
    return outcomes


def spare_all(log, bytes_max=64 * MIB, time_s=0):
    log.run(commands.NOOP)
    return repeat(log, SPARE, log.index, bytes_max, 100, 0, (), time_ns=time_s * S)


def values(log, key):
    return [one.record.value for one in last_values(log.state, key)]


@pytest.mark.parametrize("seed", range(sized(6, long=60)))
def test_compaction_changes_no_list_of_values_and_no_read_at_a_revision(log, seed):
    draw, plain, busy = random.Random(seed), Log(), BusyKeys()
    plain.run(commands.LEVEL, levels.SPARED_VALUES)
    plain.run(commands.LEASE_GRANT, 7, 1000)
    names = [b"k/a", b"k/a\0", b"k/a/b", b"k/b"]
    written = {name: [] for name in names}  # without repetitions
    for _ in range(400):
        key, choice = draw.choices(names, (8, 1, 1, 2))[0], draw.random()
        if choice < 0.04:
            revision = log.index - draw.randrange(min(log.index, 60))
            repeat(log, SPARE, revision, 64 * MIB, 100, 0, busy.since(revision))
            plain.index = log.index
        else:
            value = b"%d" % draw.randrange(4) * draw.choice((1, 1, 2_000, 20_000))
            change = delete(key) if choice < 0.15 else put(key, value, 7 * (choice > 0.9))
            if choice > 0.5 and draw.random() < 0.5 and log.state.get(key):
                change = merge(key, set_attributes({"mode": log.index}))
            plain.txn(change)
            busy.observe(log.index + 1, log.txn(change).events, None)
            if (live := log.state.get(key)) and written[key][:1] != [live.value]:
                written[key].insert(0, live.value)
        assert values(log, key) == written[key][: 10 + bool(log.state.get(key))]
        assert last_values(log.state, key) == last_values(plain.state, key)
        at = draw.randint(history.compacted(log.state), log.index)
        then, wanted = (list(history.items_at(one.state, b"k/", b"k0", at)) for one in (log, plain))
        assert then == wanted
    assert log.keys(keys.SPARED)
    log.run(commands.NOOP)
    repeat(log, COMPACT, log.index)
    assert not any(map(log.keys, (*OWN_ROWS, keys.VERSION_OF)))


def test_the_empty_content_of_a_new_key_is_a_value_only_if_the_key_gets_no_other(log):
    for change in put(b"k/a", b""), put(b"k/a", b"1"), put(b"k/a", b""), put(b"k/a", b"2"):
        log.txn(change)
    log.txn(put(b"k/flag", b""))
    log.txn(delete(b"k/flag"))
    for _ in range(2):
        assert (values(log, b"k/a"), values(log, b"k/flag")) == ([b"2", b"", b"1"], [b""])
        spare_all(log)


def test_only_level_7_spares_endings_and_an_unknown_one_may_be_a_rename(log):
    log.txn(put(b"k/deleted", b"1"), put(b"k/moved", b"2" * 5_000))
    log.run(
        commands.TXN,
        (),
        [delete(b"k/deleted"), delete(b"k/moved"), put(b"k/new", b"2" * 5_000)],
        (),
        time_ns=5,
    )
    log.txn(merge(b"k/new", set_attributes({"mode": 0o600})))  # so the moved value is shared
    spare_all(log)
    found = [past_values(log.state, key)[0] for key in (b"k/deleted", b"k/moved")]
    assert [(one.ending.time_ns, one.ending.moved_to, one.has_left) for one in found] == {
        levels.SPARED_VALUES: [(0, None, True), (0, None, True)],
        levels.VALUE_ENDINGS: [(5, b"", False), (5, b"k/new", True)],
    }[levels.in_force(log.state)]


def test_the_steps_of_an_open_file_do_not_make_a_key_busy(log):
    log.txn(put(b"k/a", b"good"))
    log.txn(put(b"k/a", b"step"))
    busy, revision = BusyKeys(), log.index + 1
    for number in range(20):
        busy.observe(
            log.index + 1, log.txn(put(b"k/a", b"%d" % number, 0, {"continues": log.index})).events, None
        )
    repeat(log, SPARE, revision, 64 * MIB, 100, 0, busy.since(revision))
    assert values(log, b"k/a") == [b"19", b"good"]


def test_a_few_new_values_do_not_make_a_key_busy(log):
    log.txn(put(b"k/a", b"good"))
    log.txn(put(b"k/a", b"bad"))
    busy, revision = BusyKeys(), log.index + 1
    for value in (b"worse", b"worst"):
        busy.observe(log.index + 1, log.txn(put(b"k/a", value)).events, None)
    repeat(log, SPARE, revision, 64 * MIB, 100, 0, busy.since(revision))
    assert values(log, b"k/a") == [b"worst", b"worse", b"bad", b"good"]


def test_large_and_leased_values_push_out_only_each_other(log):
    for number in range(30):
        log.txn(
            put(b"k/small", b"%d" % min(number, 3)),
            put(b"k/large", b"%02d" % number * 10_000),
            *(put(b"k/lock/%d" % one, b"%d" % number, 7) for one in range(20)),
        )
    spare_all(log, bytes_max=50_000)
    assert values(log, b"k/small") == [b"3", b"2", b"1", b"0"]
    spare_all(log, bytes_max=50_000)
    assert [value[:2] for value in values(log, b"k/large")] == [b"29", b"28", b"27"]


@pytest.mark.parametrize("clock_s", [1_101, 899])
def test_values_go_at_their_age_also_after_a_wrong_clock(log, clock_s):
    log.txn(put(b"k/a", b"old"))
    log.txn(put(b"k/a", b"new"))
    for time_s in (1_000, 1_100):
        spare_all(log, time_s=time_s)
        assert values(log, b"k/a") == [b"new", b"old"]
    spare_all(log, time_s=clock_s)
    assert not any(map(log.keys, OWN_ROWS))


def test_an_explicit_compaction_erases_also_below_the_mark_and_is_still_refused(log):
    _, second, _ = (log.txn(put(b"k/a", value)).result.revision for value in (b"1", b"2", b"3"))
    spare_all(log)
    assert isinstance(repeat(log, COMPACT, second + 1)[-1].result, errors.Compacted)
    assert values(log, b"k/a") == [b"3", b"2"]


@pytest.mark.parametrize(("count", "size"), [(3_000, 10), (40, MIB)])
def test_each_command_does_a_bounded_part_of_one_large_revision(log, count, size):
    names = [b"k/%04d" % number for number in range(count)]
    log.txn(*(put(name, bytes(size)) for name in names), put(b"k/other", b"v"))
    log.txn(delete_range(b"k/", b"k0"))
    for outcome in spare_all(log):
        copies = [row for key, row in outcome.effects if key.startswith(keys.SPARED)]
        assert len(copies) <= 512
        assert sum(len(row.value) for row in copies) <= 4 * MIB
    assert all(values(log, name) == [bytes(size)] for name in names)
    assert all(len(outcome.effects) <= 1_100 for outcome in repeat(log, ERASE, b"k/0", b"k/a"))
    assert spared.first_with_history(log.state, b"k/", b"k0") == b"k/other"
