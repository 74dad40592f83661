"""Decides by which time a member deletes, renews and signs, so that one wrong clock harms nobody.

A member compares its wall clock with those of all voters. Two clocks *agree* if they are at most
WALL_CLOCKS_APART_S apart.

    the voters' clocks                  deletions by age   renewals             requests
    a majority agrees with this one     its own time       its own time         its own time
    a majority agrees on another time   that time          that time            that time
    no majority agrees                  wait               the earliest clock   its own time
    no majority has been compared       wait               wait                 its own time

Background work runs in `run_deletions` or `run_renewals`, during which the daemon's clock shows the chosen
time to that task, even if the host's clock jumps. Requests never wait: they read an `agreed_clock` to sign,
to check at use, and to date what another member will delete by age. Any other clock than a `ClusterClock` is
taken for that of a node alone, which is its own majority.
"""

from collections.abc import Awaitable, Callable, Collection
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, NamedTuple

from aspenfs.limits import REPORT_S, WALL_CLOCKS_APART_S
from aspenfs.seams import Clock

_NS: Final = 10**9
_APART_NS: Final = WALL_CLOCKS_APART_S * _NS
_READING_KEPT_NS: Final = 6 * REPORT_S * _NS  # so a few lost reports change nothing
_JUMP_NS: Final = 2 * _NS  # between two looks at the host's clock; NTP slews it by far less
_COMPARE_AGAIN_NS: Final = REPORT_S * _NS  # so that requests do not keep waiting for a member that hangs
FUTURE_S: Final = 3 * WALL_CLOCKS_APART_S  # no clock that agrees with the majority is so far ahead


class Verdict(NamedTuple):
    """The times of the table above, in ns. None means that the work must wait."""

    deletion_ns: int | None
    renewal_ns: int | None
    request_ns: int
    is_confirmed: bool  # by a majority of several voters


class _Reading(NamedTuple):
    """Another member's wall clock. Both offsets are from this host's boot time, which never jumps."""

    taken_ns: int  # the boot time at which it was requested
    offset_ns: int
    own_offset_ns: int  # of this host's wall clock, at that time


class _Correction(NamedTuple):
    ahead_ns: int
    own_offset_ns: int  # it holds while the host's wall clock keeps this offset from the boot time
    until_ns: int  # in boot time


@dataclass(slots=True)
class _ChosenTime:
    offset_ns: int  # from the boot time
    is_in_force: bool = True  # false once the work has ended: a task that it has started may live on


_CHOSEN: Final[ContextVar[_ChosenTime | None]] = ContextVar("chosen time", default=None)


async def _ask_nobody() -> None:
    return None


class ClusterClock:
    """A member's `Clock`: that of its host, with the last readings of the other members' clocks."""

    def __init__(self, host: Clock) -> None:
        self._host_ns = host.time_ns
        self.monotonic_ns = host.monotonic_ns  # the boot time
        self._node = 0
        self._voters: Callable[[], Collection[int]] = lambda: (0,)
        self._ask_members: Callable[[], Awaitable[None]] = _ask_nobody
        self._readings: dict[int, _Reading] = {}  # by node, the last one
        self._asked_ns: int | None = None  # the boot time at which `compare` has last finished asking
        self._jump_seen_ns = 0  # the boot time at which another member's clock was last found to have jumped
        self._correction: _Correction | None = None  # a cache, since each request reads the time

    def time_ns(self) -> int:
        chosen = _CHOSEN.get()
        if chosen is not None and chosen.is_in_force:
            return self.monotonic_ns() + chosen.offset_ns
        return self._host_ns()

    def join(
        self, node: int, voters: Callable[[], Collection[int]], ask_members: Callable[[], Awaitable[None]]
    ) -> None:
        """Makes this the clock of the member `node`. `ask_members` calls `note` for each one that answers."""
        self._node = node
        self._voters = voters
        self._ask_members = ask_members

    def note(self, node: int, ahead_ns: int, round_trip_ns: int = 0) -> None:
        """Records how far another member's wall clock is ahead of this host's."""
        boot_ns = self.monotonic_ns()
        own_offset_ns = self._host_ns() - boot_ns
        reading = _Reading(boot_ns - round_trip_ns, own_offset_ns + ahead_ns, own_offset_ns)
        former = self._readings.get(node)
        if former is not None and abs(reading.offset_ns - former.offset_ns) > _APART_NS:
            # One clock may have been set right just before this one went wrong. Its older reading would then
            # form a majority with this one, which has never existed.
            self._jump_seen_ns = boot_ns
        self._readings[node] = reading
        self._correction = None

    def correction_ns(self) -> int:
        """Returns how far the majority's time is ahead of this host's; 0 if it agrees or is unknown."""
        boot_ns = self.monotonic_ns()
        own_offset_ns = self._host_ns() - boot_ns
        known = self._correction
        if known is None or boot_ns > known.until_ns or abs(own_offset_ns - known.own_offset_ns) > _JUMP_NS:
            own_ns = boot_ns + own_offset_ns
            known = _Correction(self._verdict_at(own_ns).request_ns - own_ns, own_offset_ns, boot_ns + _NS)
            self._correction = known
        return known.ahead_ns

    async def compare(self) -> None:
        """Asks the other members for their time at once, unless a majority has been compared."""
        boot_ns = self.monotonic_ns()
        has_just_asked = self._asked_ns is not None and boot_ns - self._asked_ns < _COMPARE_AGAIN_NS
        if not has_just_asked and self.verdict().renewal_ns is None:
            jump_seen_ns = self._jump_seen_ns
            await self._ask_by_host_clock()
            if self._jump_seen_ns != jump_seen_ns:  # that has outdated these readings too
                await self._ask_by_host_clock()
            is_in_vain = self.verdict().renewal_ns is None
            self._asked_ns = self.monotonic_ns() if is_in_vain else None

    async def _ask_by_host_clock(self) -> None:
        # Measured against the time that was chosen for some work, all would seem to agree with this host.
        token = _CHOSEN.set(None)
        try:
            await self._ask_members()
        finally:
            _CHOSEN.reset(token)

    def verdict(self) -> Verdict:
        return self._verdict_at(self._host_ns())

    def _verdict_at(self, own_ns: int) -> Verdict:
        voters = self._voters()
        clocks_ns = self._clocks_of(voters, own_ns)
        majority = len(voters) // 2 + 1
        if len(clocks_ns) < majority:
            return Verdict(None, None, own_ns, is_confirmed=False)
        for candidate_ns in (own_ns, *sorted(clocks_ns)):
            agreeing = sum(abs(other_ns - candidate_ns) <= _APART_NS for other_ns in clocks_ns)
            if agreeing >= majority:
                return Verdict(candidate_ns, candidate_ns, candidate_ns, is_confirmed=majority > 1)
        return Verdict(None, min(own_ns, *clocks_ns), own_ns, is_confirmed=False)

    def _clocks_of(self, voters: Collection[int], own_ns: int) -> list[int]:
        """Returns the present times of those voters whose clocks are known."""
        boot_ns = self.monotonic_ns()
        clocks_ns = []
        for node in voters:
            if node == self._node:
                clocks_ns.append(own_ns)
            elif (reading := self._readings.get(node)) is not None:
                # After a jump of this clock, the others may have jumped too.
                has_jumped = abs(own_ns - boot_ns - reading.own_offset_ns) > _JUMP_NS
                is_recent = reading.taken_ns >= max(self._jump_seen_ns, boot_ns - _READING_KEPT_NS)
                if is_recent and not has_jumped:
                    clocks_ns.append(boot_ns + reading.offset_ns)
        return clocks_ns


class _AgreedClock:
    """Shows the time for requests; during background work, the time that was chosen for it."""

    def __init__(self, cluster: ClusterClock) -> None:
        self.cluster = cluster
        self.monotonic_ns = cluster.monotonic_ns  # each request reads it several times

    def time_ns(self) -> int:
        chosen = _CHOSEN.get()
        if chosen is not None and chosen.is_in_force:
            return self.cluster.time_ns()
        return self.cluster.time_ns() + self.cluster.correction_ns()


def _cluster_clock(clock: Clock) -> ClusterClock | None:
    if isinstance(clock, _AgreedClock):
        return clock.cluster
    return clock if isinstance(clock, ClusterClock) else None


def agreed_clock(clock: Clock) -> Clock:
    """Returns the clock for requests, which shows the majority's time if that is known."""
    return _AgreedClock(clock) if isinstance(clock, ClusterClock) else clock


def corrected(clock: Clock, time_ns: int) -> int:
    """Converts a time that the host's clock has just shown into that of `agreed_clock`."""
    return time_ns + clock.correction_ns() if isinstance(clock, ClusterClock) else time_ns


def verdict_of(clock: Clock) -> Verdict:
    if (cluster := _cluster_clock(clock)) is not None:
        return cluster.verdict()
    now_ns = clock.time_ns()
    return Verdict(now_ns, now_ns, now_ns, is_confirmed=False)


async def compared(clock: Clock) -> Verdict:
    """Like `verdict_of`, but first asks the other members if no majority has been compared."""
    if (cluster := _cluster_clock(clock)) is not None:
        await cluster.compare()
    return verdict_of(clock)


async def run_deletions[T](clock: Clock, work: Callable[[], Awaitable[T]]) -> T | None:
    """Runs work that deletes by age. Returns its result, or None at once if it must wait."""
    return await _run_at((await compared(clock)).deletion_ns, clock, work)


async def run_renewals[T](clock: Clock, work: Callable[[], Awaitable[T]]) -> T | None:
    """Runs work that renews or takes something when it is due. Returns like `run_deletions`."""
    return await _run_at((await compared(clock)).renewal_ns, clock, work)


async def _run_at[T](time_ns: int | None, clock: Clock, work: Callable[[], Awaitable[T]]) -> T | None:
    if time_ns is None:
        return None
    chosen = _ChosenTime(time_ns - clock.monotonic_ns())
    token = _CHOSEN.set(chosen)
    try:
        return await work()
    finally:
        chosen.is_in_force = False
        _CHOSEN.reset(token)
