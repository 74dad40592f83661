"""Decides from a listing which points and parts expire, and whether the bucket has lost objects. It is pure.

It needs no key: a part's name tells the times at which a point would use it, and a point's name tells its
time. Days are thirtieths of the target's period, so a shortened period shortens them too.
"""

from bisect import bisect_left
from collections.abc import Collection, Iterable, Sequence
from typing import Final, NamedTuple

from aspenfs.backup.continuous.format import PointName, covered_times

DAYS_KEPT: Final = 14
_DAYS_A_PERIOD: Final = 30
_RECENT_DAYS: Final = 12  # the bucket's own rule removes no part that a point of this age needs


class StoredPoint(NamedTuple):
    name: PointName
    stored_ns: int  # by the store's clock


def day_s(period_s: int) -> float:
    return period_s / _DAYS_A_PERIOD


def kept_points(points: Collection[StoredPoint], period_s: int) -> set[PointName]:
    """Returns the points of the last 14 days that have one, and the last complete point.

    Days without a point do not count, so a long outage shortens no history. Generations say which days are
    the last, since the store's clock may have jumped too.
    """

    def day_of(point: StoredPoint) -> int:
        return point.stored_ns * _DAYS_A_PERIOD // (period_s * 10**9)

    newest_first = sorted(points, reverse=True)
    kept_days = list(dict.fromkeys(map(day_of, newest_first)))[:DAYS_KEPT]
    names = {point.name for point in points if day_of(point) in kept_days}
    complete_names = [point.name for point in newest_first if point.name.is_complete]
    return names.union(complete_names[:1])


def expired_parts(parts: Iterable[str], needed_times_s: Iterable[int], period_s: int) -> set[str]:
    """Returns the parts whose period covers none of the times of the kept and running points."""
    times_s = sorted(needed_times_s)
    return {name for name in parts if not _covers_any(covered_times(name, period_s), times_s)}


def _covers_any(covered_s: range, times_s: Sequence[int]) -> bool:
    position = bisect_left(times_s, covered_s.start)
    return position < len(times_s) and times_s[position] < covered_s.stop


def count_recent(parts: Iterable[str], point_s: int, period_s: int) -> int:
    """Counts the parts that the points of the 12 days up to `point_s` can need.

    Each run records this number. Whichever member lists the bucket next must find at least as many, so a loss
    is noticed without an index of the parts.
    """
    since_s = point_s - _RECENT_DAYS * day_s(period_s)
    return sum(covered_times(name, period_s).stop > since_s for name in parts)


def count_recent_points(names: Iterable[PointName], point_s: int, period_s: int) -> int:
    """Counts the points of the 12 days up to `point_s`, for the same purpose as `count_recent`."""
    since_s = point_s - _RECENT_DAYS * day_s(period_s)
    return sum(since_s < name.time_s <= point_s for name in names)
