"""The schedule: takes a snapshot in each period, and deletes the oldest ones of that period.

Its row records the last period that got a snapshot, and changes in the transaction that takes one. So each is
taken once, whichever nodes try. Periods are those of UTC, because hosts differ in their time zones.

Row: v/c -> msgpack of a `Schedule`.
"""

import re
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.features.snapshots.core.catalog import SNAPSHOTS_MAX, Catalog
from aspenfs.state_machine.clocks.cluster_time import run_deletions, run_renewals
from aspenfs.state_machine.history.snapshots import KEYSPACE, NAMED
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, Record, compare_mod_revision, delete, exists, put

KEY: Final = KEYSPACE + b"c"
# By period: a length that leads from its start into the next one, and the form of the time in a name.
PERIODS: Final = {
    "minutely": (timedelta(minutes=1), "%Y-%m-%dT%H%MZ"),
    "hourly": (timedelta(hours=1), "%Y-%m-%dT%H00Z"),
    "daily": (timedelta(days=1), "%Y-%m-%d"),
    "weekly": (timedelta(weeks=1), "%Y-%m-%d"),
    "monthly": (timedelta(days=31), "%Y-%m"),
    "yearly": (timedelta(days=366), "%Y"),
}
LATE_S: Final = 90  # after which a snapshot counts as missed; another node takes over in less
_KEPT_MAX: Final = SNAPSHOTS_MAX - 100  # by a schedule, so that some can be taken by hand


class Schedule(NamedTuple):
    """The schedule, as it was set at the time `set_s`. `keep` is how many snapshots stay of each period, and
    `last_s` the start of the last period that has got one.
    """

    keep: Mapping[str, int]
    set_s: int
    last_s: Mapping[str, int]

    def due_s(self, period: str) -> int:
        """Returns when the next snapshot of a period is due."""
        if period not in self.last_s:
            return self.set_s
        length, _ = PERIODS[period]
        return start_s(period, self.last_s[period] + int(length.total_seconds()))

    def is_due(self, period: str, now_s: int) -> bool:
        """Whether a period needs a snapshot. It also does after a clock that was far ahead is corrected."""
        ahead_s = self.last_s.get(period, 0) - now_s
        return self.due_s(period) <= now_s or ahead_s > PERIODS[period][0].total_seconds()

    def missed(self, now_s: int) -> Iterator[tuple[str, int]]:
        """Yields the periods whose snapshot is overdue, each with the time since when."""
        return ((period, self.due_s(period)) for period in self.keep if self.due_s(period) + LATE_S < now_s)


def start_s(period: str, time_s: int) -> int:
    """Returns the start of the period that contains a time. A week begins on Monday."""
    moment = datetime.fromtimestamp(time_s, UTC)
    if period == "weekly":
        moment -= timedelta(days=moment.weekday())
    _, form = PERIODS[period]
    # The form drops the parts of the time that are finer than the period.
    return int(datetime.strptime(moment.strftime(form), form).replace(tzinfo=UTC).timestamp())


def parse(text: str) -> dict[str, int]:
    """Returns the counts of a text like `hourly=24,daily=7`; none for `off`. Raises InvalidArgument."""
    keep: dict[str, int] = {}
    parts = re.split(r"[,\s]+", re.sub(r"\s*=\s*", "=", text.lower()).strip(", \t\r\n"))
    for part in [] if parts == ["off"] else parts:
        period, _, count = part.partition("=")
        if period not in PERIODS or period in keep or not re.fullmatch("[1-9][0-9]{0,8}", count):
            raise errors.InvalidArgument(
                f"invalid schedule entry {part!r:.40}: use PERIOD=COUNT, as in hourly=24,daily=7, or off. "
                f"The periods are {', '.join(PERIODS)}; each may appear once, and COUNT must be at least 1"
            )
        keep[period] = int(count)
    if sum(keep.values()) > _KEPT_MAX:
        raise errors.InvalidArgument(f"a schedule can keep at most {_KEPT_MAX} snapshots in total")
    return {period: keep[period] for period in PERIODS if period in keep}


def read(store: Store) -> Schedule:
    return _unpack(store.get(KEY))


def _unpack(row: Record | None) -> Schedule:
    return Schedule(keep={}, set_s=0, last_s={}) if row is None else Schedule(*msgpack.unpackb(row.value)[:3])


async def change(catalog: Catalog, keep: Mapping[str, int]) -> None:
    """Sets the schedule. Snapshots of a period that it no longer has stay."""
    store = catalog.store
    last_s = {period: at for period, at in read(store).last_s.items() if period in keep}
    row = put(KEY, msgpack.packb(Schedule(keep, catalog.clock.time_ns() // 10**9, last_s)))
    await store.committed((await store.txn([], [row if keep else delete(KEY)])).revision)


async def run(catalog: Catalog) -> None:
    """Takes the snapshots that are due, and deletes those beyond the counts unless pruning is paused."""
    try:
        for period in read(catalog.store).keep:
            await run_renewals(catalog.clock, partial(_take_if_due, catalog, period))
    finally:  # on a full disk too
        await run_deletions(catalog.clock, partial(_prune, catalog))


async def _prune(catalog: Catalog) -> None:
    store = catalog.store
    for period, count in () if store.get(PRUNING_PAUSED_KEY) else read(store).keep.items():
        for snapshot in [other for other in catalog.all() if other.period == period][:-count]:
            await store.barrier()
            if read(store).keep.get(period) == count:
                await catalog.delete(snapshot)


async def _take_if_due(catalog: Catalog, period: str) -> None:
    store = catalog.store
    now_s = catalog.clock.time_ns() // 10**9
    schedule = _unpack(row := store.get(KEY))
    if row is None or period not in schedule.keep or not schedule.is_due(period, now_s):
        return
    start = start_s(period, now_s)
    _, form = PERIODS[period]
    name = f"{period}-{datetime.fromtimestamp(start, UTC):{form}}"
    same = compare_mod_revision(KEY, EQUAL, row.mod_revision)
    mark_done = put(KEY, msgpack.packb(schedule._replace(last_s={**schedule.last_s, period: start})))
    if await catalog.take(name, period, [same], [mark_done]) is None:
        # If a snapshot has that name already, the period counts as done.
        await store.txn([same, exists(NAMED + name.encode())], [mark_done])
