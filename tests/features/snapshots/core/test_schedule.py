"""The schedule, with a clock that the test moves."""

from datetime import datetime

import pytest
import trio

from aspenfs import errors
from aspenfs.features.snapshots.core import schedule
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.memory_store import MemoryStore
from aspenfs.state_machine.types import delete, put
from tests.support.trees.subject import CountingEntropy, StepClock
from tests.support.wrong_clock import a_year_ahead


class Cluster:
    def __init__(self, text, begin):
        self.clock = StepClock()
        self.catalog = Catalog(
            MemoryStore(self.clock, CountingEntropy(), trio.Event), self.clock, trio.lowlevel.checkpoint
        )
        self.move(begin)
        trio.run(schedule.change, self.catalog, schedule.parse(text))

    def move(self, time):
        self.clock.now_ns = int(datetime.fromisoformat(f"{time}Z").timestamp()) * 10**9

    def names_at(self, time):
        """Lets two nodes run the schedule at once, and returns the names of all snapshots."""

        async def both():
            async with trio.open_nursery() as nursery:
                for _ in range(2):
                    nursery.start_soon(schedule.run, self.catalog)

        self.move(time)
        trio.run(both)
        return [one.name for one in self.catalog.all()]

    def missed_at(self, time):
        self.move(time)
        return [period for period, _ in schedule.read(self.catalog.store).missed(self.clock.now_ns // 10**9)]


def test_each_period_gets_one_snapshot_and_the_oldest_go():
    cluster = Cluster("hourly=2, daily = 1", "2026-12-24T22:30")
    trio.run(cluster.catalog.create, "mine")
    first = ["mine", "hourly-2026-12-24T2200Z", "daily-2026-12-24"]
    assert cluster.names_at("2026-12-24T22:30") == cluster.names_at("2026-12-24T22:59:59") == first
    assert cluster.names_at("2026-12-24T23:00") == [*first, "hourly-2026-12-24T2300Z"]
    later = ["mine", "hourly-2026-12-24T2300Z", "hourly-2026-12-27T0500Z", "daily-2026-12-27"]
    assert cluster.names_at("2026-12-27T05:10") == later

    trio.run(cluster.catalog.delete, cluster.catalog.find("daily-2026-12-27"))
    assert cluster.names_at("2026-12-27T05:20") == later[:-1]
    trio.run(schedule.change, cluster.catalog, schedule.parse("off"))
    assert cluster.names_at("2027-01-01T00:00") == later[:-1]


def test_while_pruning_is_paused_snapshots_are_taken_and_none_is_deleted():
    cluster = Cluster("yearly=1", "2026-12-24T22:30")
    cluster.names_at("2026-12-24T22:30")
    trio.run(cluster.catalog.store.txn, [], [put(PRUNING_PAUSED_KEY, b"")])
    assert cluster.names_at("2027-01-01T00:00") == ["yearly-2026", "yearly-2027"]
    trio.run(cluster.catalog.store.txn, [], [delete(PRUNING_PAUSED_KEY)])
    assert cluster.names_at("2027-01-01T00:01") == ["yearly-2027"]


def test_weeks_months_and_years_follow_the_calendar():
    cluster = Cluster("weekly=9,monthly=9,yearly=9", "2028-01-31T12:00")
    before = cluster.names_at("2028-01-31T12:00")
    assert before == ["weekly-2028-01-31", "monthly-2028-01", "yearly-2028"]
    assert cluster.names_at("2028-02-06T23:59") == [*before, "monthly-2028-02"]
    assert cluster.names_at("2028-03-01T00:00")[4:] == ["weekly-2028-02-28", "monthly-2028-03"]
    assert cluster.names_at("2028-12-31T23:59")[-1] == "monthly-2028-12"
    assert cluster.names_at("2029-01-01T00:00")[-1] == "yearly-2029"


def test_a_snapshot_that_is_not_taken_counts_as_missed():
    cluster = Cluster("hourly=2,daily=2", "2026-12-24T10:30")
    assert cluster.missed_at("2026-12-24T10:35") == ["hourly", "daily"]
    cluster.names_at("2026-12-24T10:35")
    assert cluster.missed_at("2026-12-24T11:01") == []
    assert cluster.missed_at("2026-12-24T11:02") == ["hourly"]


def test_wrong_clocks_and_taken_names_do_not_stop_it():
    cluster = Cluster("hourly=9", "2026-12-24T10:00")
    names = cluster.names_at("2026-12-24T10:00")
    assert cluster.names_at("2026-12-24T09:59") == names
    cluster.names_at("2036-01-01T00:00")
    assert cluster.names_at("2026-12-24T11:00")[-1] == "hourly-2026-12-24T1100Z"
    trio.run(cluster.catalog.create, "hourly-2026-12-24T1200Z")
    cluster.names_at("2026-12-24T12:00")
    assert cluster.missed_at("2026-12-24T12:30") == []


@pytest.mark.parametrize(
    "text", ["", "hourly", "hourly=0", "hourly=-1", "hour=1", "daily=1,daily=2", "daily=901"]
)
def test_a_schedule_that_cannot_work_is_refused(text):
    with pytest.raises(errors.InvalidArgument):
        schedule.parse(text)


def test_a_member_whose_clock_is_ahead_takes_snapshots_by_the_true_time_and_deletes_none():
    cluster = Cluster("daily=1", "2026-12-24T22:30")
    cluster.names_at("2026-12-24T22:30")
    store = cluster.catalog.store
    cluster.catalog = Catalog(store, a_year_ahead(cluster.clock), trio.lowlevel.checkpoint)
    assert cluster.names_at("2026-12-25T01:00") == ["daily-2026-12-24", "daily-2026-12-25"]
    outvoted = Catalog(store, a_year_ahead(cluster.clock, voter_count=3), trio.lowlevel.checkpoint)
    trio.run(schedule.change, outvoted, schedule.parse("daily=2"))
    assert schedule.read(store).missed(cluster.clock.now_ns // 10**9 + 3 * 86_400)
