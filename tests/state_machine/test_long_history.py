"""What expires from a long history, how it is measured, and what is read of a busy key in it."""

import random
from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.limits import MIB
from aspenfs.state_machine import keys, levels, ranges
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.history import endings, history, history_size, past_values, retention
from aspenfs.state_machine.history.attribution import Writer, WritingAs
from aspenfs.state_machine.history.history_size import HistorySize
from aspenfs.state_machine.history.recent_keys import recent_keys
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.types import delete, merge, put, set_attributes
from tests.support.sizes import sized
from tests.support.state_machine.entries import run, settle
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.wrong_clock import a_year_ahead

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS


class CountingState(MemoryState):
    """Counts the rows that ranges yield."""

    read_count = 0

    def items(self, start, end, *, reverse=False):
        for row in super().items(start, end, reverse=reverse):
            self.read_count += 1
            yield row

    heads = items


class Keys:
    """An engine whose writes have stamps, on a clock that the test moves."""

    def __init__(self, level=levels.LONG_HISTORY):
        self.state = CountingState()
        self.clock = FakeClock()
        self.engine = Engine(self.state, self.clock, FakeEntropy(), trio.Event)
        self.engine.submit(self.engine.level_command(level))

    def write(self, *operations, after_ms=1):
        self.clock.advance_ms(after_ms)
        with WritingAs(Writer(uid=0)):
            revision = run(self.engine, *operations)
        settle(self.engine, self.state)
        return revision

    def repeat(self, command):
        while self.engine.submit(command)[1].result:
            pass
        settle(self.engine, self.state)

    def spare_all(self, bytes_max=64 * MIB):
        self.write()
        for _ in range(2):  # the second run drops the excess of the first
            self.repeat(self.engine.spare_command(self.engine.revision, bytes_max))

    def expired_until(self):
        return retention.expired_until(self.state, self.clock.time_ns())

    def values(self, key):
        return [value.record.value for value in self.engine.past_values(key)]

    def rows_read_by(self, read):
        self.state.read_count = 0
        answer = read()
        return answer, self.state.read_count


@pytest.fixture
def store():
    return Keys()


# --- the retention ---


def test_revisions_expire_after_a_week_and_the_reach_is_never_shorter(store):
    revisions = [store.write(put(b"k/a", b"%d" % day), after_ms=DAY_MS) for day in range(7)]
    assert store.expired_until() is None
    store.clock.advance_ms(3 * DAY_MS + HOUR_MS)
    assert store.expired_until() == revisions[2]
    store.repeat(store.engine.spare_command(revisions[2], MIB))
    assert store.expired_until() is None
    assert store.clock.time_ns() - store.engine.reach().since_ns == (7 * DAY_MS + HOUR_MS) * 10**6


@pytest.mark.parametrize("wrong_ms", [-400 * DAY_MS, 400 * DAY_MS])
def test_one_wrong_clock_neither_ends_the_week_nor_prolongs_it(store, wrong_ms):
    revisions = []
    for day in range(7):
        revisions.append(store.write(put(b"k/a", b"%d" % day), after_ms=DAY_MS))
        store.clock.set_wall_ahead_ms(wrong_ms)
        store.write(put(b"k/wrong", b"%d" % day))
        store.clock.set_wall_ahead_ms(0)
    assert store.expired_until() is None
    store.clock.advance_ms(3 * DAY_MS + HOUR_MS)
    assert revisions[2] <= store.expired_until() < revisions[3]


@pytest.mark.parametrize("voter_count", [1, 2])
def test_revisions_and_spared_values_age_only_by_a_time_that_a_majority_has(store, voter_count):
    for day in range(3):
        store.write(put(b"k/a", b"%d" % day), after_ms=DAY_MS)
    store.engine._clock = a_year_ahead(store.clock, voter_count)
    assert bool(store.engine.retention_due(MIB)) == (voter_count == 1)
    store.engine._clock = store.clock
    store.spare_all()
    store.engine._clock = a_year_ahead(store.clock, voter_count)
    store.spare_all()
    assert (b"1" in store.values(b"k/a")) == (voter_count == 2)


def test_a_leader_whose_clock_is_in_the_past_lets_nothing_expire(store):
    for day in range(7):
        store.write(put(b"k/a", b"%d" % day), after_ms=DAY_MS)
    store.clock.set_wall_ahead_ms(-10_000 * DAY_MS)
    assert store.expired_until() is None


def test_revisions_from_before_level_9_have_expired():
    store = Keys(levels.WRITERS)
    store.write(put(b"k/a", b"1"))
    raised_at, _ = store.engine.submit(store.engine.level_command(levels.LONG_HISTORY))
    store.write(put(b"k/a", b"2"))
    assert store.expired_until() == raised_at


def test_the_retention_can_only_be_shortened(store):
    revisions = [store.write(put(b"k/a", b"%d" % day), after_ms=DAY_MS) for day in range(7)]
    store.write(retention.setting(2 * 86_400), after_ms=HOUR_MS)
    assert store.expired_until() == revisions[4]
    with pytest.raises(errors.InvalidArgument, match="at most 7d"):
        retention.setting(retention.RETENTION_S_MAX + 1)


# --- the size ---


@pytest.mark.parametrize("seed", range(3))
def test_samples_bound_the_size_on_a_running_and_on_a_restarted_node(monkeypatch, seed):
    sample_bytes = 5_000
    monkeypatch.setattr(history_size, "_RECENT_REVISIONS", 50)
    monkeypatch.setattr(history_size, "_SAMPLE_BYTES", sample_bytes)
    store = Keys()
    draw = random.Random(seed)
    for _ in range(600):
        size_bytes = 100_000 if draw.random() < 0.02 else draw.randrange(100)
        store.write(put(b"k/%d" % draw.randrange(3), draw.randbytes(size_bytes)))
    restarted = HistorySize(store.state)
    assert restarted.total_bytes < store.engine._history.total_bytes / 2
    for _ in range(20):
        restarted.measure_older(store.state, 30)
    assert len(restarted._samples) < 100

    def true_bytes(first_revision=0):
        rows = store.state.items(keys.changed_key(first_revision), history.CHANGED_END)
        return sum(
            history_size.row_bytes(keys.CHANGED_AT, row) + history_size._versions_bytes(store.state, row)
            for _, row in rows
        )

    for size in restarted, store.engine._history:
        for bytes_max in range(0, true_bytes(), 50_000):
            assert true_bytes(size.fitting(bytes_max)) <= bytes_max
    for revision in range(5, 600, 13):
        store.repeat(store.engine.compact_command(revision))
        assert 0 <= true_bytes() - store.engine._history.total_bytes <= sample_bytes


# --- busy keys ---


def test_ten_values_are_found_quickly_behind_many_writes_of_the_same_bytes(store):
    wanted = []
    for number in range(11):
        wanted.insert(0, b"%d" % number * 2_000)  # large enough to be shared between versions
        for _ in range(number * 30 + 1):  # some of these runs are long enough for a leap
            store.write(put(b"k/a", wanted[0], 0, {"mtime": store.clock.time_ns()}))
    for _ in range(sized(15_000, long=100_000)):
        store.write(put(b"k/a", wanted[0]))
    values, read_count = store.rows_read_by(lambda: store.engine.past_values(b"k/a"))
    assert [value.record.value for value in values] == wanted
    assert read_count < 2_000


@pytest.mark.parametrize("seed", range(4))
def test_leaps_change_no_answer(store, monkeypatch, seed):
    draw = random.Random(seed)
    names = [b"k/a", b"k/a\0", b"k/b"]
    for _ in range(40):
        key = draw.choice(names)
        live = store.state.get(key)
        choice = draw.random()
        if choice < 0.15:
            store.write(delete(key))
        elif choice < 0.3 and live:
            store.write(merge(key, set_attributes({endings.DISPLACES: live.mod_revision})))
        else:
            value = b"%d" % draw.randrange(3) * draw.choice((1, 3_000))
            for _ in range(draw.choice((1, 2, 3, 4, 12))):
                store.write(put(key, value), after_ms=1)
                store.write(merge(key, set_attributes({"mtime": store.clock.time_ns()})))

    def answers():
        yield [store.engine.past_values(key, whole=True) for key in names]
        for revision in range(1, store.engine.revision, 7):
            yield [store.engine.departure(key, revision) for key in names]
            for reverse in (False, True):
                yield store.engine.range(b"k/", b"k0", revision=revision, reverse=reverse)

    def walk_at_most(count):
        monkeypatch.setattr(past_values, "_REPEATS_WALKED_MAX", count)
        monkeypatch.setattr(endings, "_WALKED_VERSIONS_MAX", count)
        monkeypatch.setattr(history, "_VERSIONS_WALKED_MAX", count)

    walk_at_most(10_000)
    without_leaps = list(answers())
    walk_at_most(3)
    assert list(answers()) == without_leaps


def test_reads_of_the_past_do_not_pass_each_heartbeat(store, monkeypatch):
    monkeypatch.setattr(endings, "_WALKED_VERSIONS_MAX", 100)
    monkeypatch.setattr(past_values, "VERSIONS_MAX", 100)
    first_revision = store.write(put(b"k/beat", b"first"), put(b"k/gone", b"1"))
    store.write(delete(b"k/gone"))
    for number in range(3_000):
        store.write(put(b"k/beat", b"%d" % number))
    store.write(delete(b"k/beat"))
    reads = {
        "range": lambda: store.engine.range(b"k/", b"k0", revision=first_revision),
        "departure": lambda: store.engine.departure(b"k/beat", first_revision),
        "values": lambda: store.engine.past_values(b"k/beat", whole=True),
        "changes": lambda: {key for page in recent_keys(lambda: store.state, b"k/", 1) for key in page},
    }
    answers = {}
    for name, read in reads.items():
        answers[name], read_count = store.rows_read_by(read)
        assert read_count < 600, name
    assert [record.value for _, record in answers["range"]] == [b"first", b"1"]
    assert answers["departure"][0].value == answers["values"][0].record.value == b"2999"
    assert answers["changes"] == {b"k/beat", b"k/gone"}


# --- brief keys ---


def save_by_rename(store, number):
    temporary_key = b"k/tmp%d" % number
    value = b"%d" % number * 100
    store.write(put(temporary_key, value))
    store.write(delete(temporary_key), put(b"k/state", value))


def run_job(store, number):
    store.write(put(b"k/job%d" % number, bytes(300)))
    store.write(delete(b"k/job%d" % number), after_ms=59_000)


@pytest.mark.parametrize("churn", [save_by_rename, run_job])
@pytest.mark.parametrize("level", [levels.FOLDER_HISTORY, levels.LONG_HISTORY])
def test_from_level_10_on_brief_keys_push_no_other_values_out(level, churn):
    store = Keys(level)
    store.write(put(b"k/conf", b"good"), put(b"k/old", b"old"))
    store.write(put(b"k/conf", b"bad"), delete(b"k/old"), after_ms=60_000)
    for number in range(200):
        churn(store, number)
    store.spare_all(bytes_max=40_000)
    spared_values = store.values(b"k/conf")[1:] + store.values(b"k/old")
    assert spared_values == ([b"good", b"old"] if level == levels.LONG_HISTORY else [])


def test_deleted_brief_keys_have_a_small_queue_that_no_save_empties(store):
    for number in range(100):
        run_job(store, number)
    for number in range(100):
        save_by_rename(store, number)
    store.spare_all(bytes_max=40_000)
    spared_jobs = [number for number in range(100) if store.values(b"k/job%d" % number)]
    assert spared_jobs == list(range(100 - len(spared_jobs), 100))
    assert 0 < len(spared_jobs) * 300 < 40_000 // 8
    assert store.values(b"k/tmp0") == []
    assert store.engine.past_values(b"k/tmp99")[0].ending.moved_to == b"k/state"
    assert len(store.values(b"k/state")) == 11


def test_a_key_with_an_earlier_value_is_not_brief(store):
    store.write(put(b"k/a", b"1"))
    store.write(put(b"k/a", b"2"))
    store.write(delete(b"k/a"))
    for number in range(100):
        run_job(store, number)
    store.spare_all(bytes_max=40_000)
    assert store.values(b"k/a") == [b"2", b"1"]


def test_a_value_that_has_moved_on_from_a_brief_backup_stays_closed(store):
    store.write(put(b"k/conf", b"private"))
    store.write(delete(b"k/conf"), put(b"k/conf~", b"private"))
    store.write(put(b"k/conf", b"public"))
    store.write(delete(b"k/conf~"), put(b"k/closed/conf", b"private"))
    for number in range(100):
        save_by_rename(store, number)
    store.spare_all(bytes_max=40_000)
    assert [value.has_left for value in store.engine.past_values(b"k/conf")] == [False, True]


@pytest.mark.parametrize("limit", [1, 3, 100])
def test_a_page_of_the_past_passes_few_absent_keys_and_misses_none(store, monkeypatch, limit):
    monkeypatch.setattr(ranges, "ABSENT_KEYS_MAX", 5)
    names = [b"k/%03d" % number for number in range(200)]
    former_keys = [names[0], names[70], names[70] + b"\0", names[150]]
    store.write(*(put(name, b"gone before") for name in names[:100]))
    store.write(*map(delete, names[:100]))
    revision = store.write(*(put(key, b"then") for key in former_keys))
    store.write(*(put(name, b"later") for name in names[100:]))
    store.write(*map(delete, names[100:180]))
    listed = []
    rest = b"k/"
    while rest is not None:
        read_page = partial(store.engine.page, rest, b"k0", limit, revision=revision)
        (rows, rest), read_count = store.rows_read_by(read_page)
        assert read_count < 30
        listed += [(key, record.value) for key, record, _ in rows]
    assert listed == [(key, b"then") for key in former_keys]
