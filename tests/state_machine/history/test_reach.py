"""The time and the revision from which the history has every change."""

import pytest

from aspenfs.state_machine import commands, levels
from aspenfs.state_machine.history import history
from aspenfs.state_machine.history.reach import Reach, reach_of
from aspenfs.state_machine.types import put
from tests.support.state_machine.entries import Log

NOW_NS = 9_000


def log_at(level):
    log = Log()
    log.run(commands.LEVEL, level, time_ns=50)
    return log


def write(log, time_ns, key=b"k/a"):
    log.run(commands.TXN, (), [put(key, b"%d" % log.index)], (), time_ns=time_ns)
    return log.index


def test_no_undo_is_exact_below_level_9():
    assert reach_of(log_at(levels.WRITERS).state, NOW_NS) is None


def test_a_new_cluster_reaches_back_to_its_creation():
    log = log_at(levels.LONG_HISTORY)
    write(log, 100)
    assert reach_of(log.state, NOW_NS) == Reach(2, 50)


def test_an_upgraded_cluster_reaches_back_to_its_first_change_with_a_time():
    log = log_at(levels.FOLDER_HISTORY)
    assert reach_of(log.state, NOW_NS) == Reach(2, NOW_NS)
    write(log, 100)
    log.run(commands.LEVEL, levels.LONG_HISTORY, time_ns=200)
    assert reach_of(log.state, NOW_NS) == Reach(2, 100)


@pytest.mark.parametrize(("level", "since_ns"), [(levels.FOLDER_HISTORY, 700), (levels.LONG_HISTORY, 200)])
def test_at_level_10_the_quiet_time_after_a_compaction_is_within_the_reach(level, since_ns):
    log = log_at(level)
    write(log, 100)
    write(log, 200)
    for _ in range(2):  # the second one passes no change
        log.run(commands.NOOP)
        log.run(commands.COMPACT, log.index)
    mistake = write(log, 700)
    assert reach_of(log.state, NOW_NS) == Reach(mistake - 1, since_ns)
    assert history.first_after(log.state, 699, log.index) <= mistake


def test_the_search_for_a_time_passes_changes_without_one():
    log = log_at(levels.LONG_HISTORY)
    revisions = {}
    for time_ns in range(100, 2_000, 100):
        revisions[time_ns] = write(log, time_ns)
        write(log, 0, b"c/row")
    for time_ns, revision in revisions.items():
        assert history.first_after(log.state, time_ns, log.index) == revision + 1


def test_the_printed_second_is_within_the_reach():
    assert [Reach(1, since_ns).since_s for since_ns in (10**9, 10**9 + 1)] == [1, 2]
