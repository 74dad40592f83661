"""Decides whether the voters' clocks run at the same rate, which the leader lease depends on.

Belongs here: bounds on the rate of a peer's clock, leaps of the local clock, and whether leases are allowed.
Not here: sampling the peers (`cluster/consensus/clock_watch.py`), the lease itself (`reads.py`). Pure: clocks
come in as callables.

*Which clocks are compared.* The leader lease lasts LEASE_NS by the leader's clock; a follower refuses votes
for an election timeout by its own clock. With rates l and f, no other node is elected during the lease as
long as f / l does not exceed the quotient of these two durations. That ratio is too high if the follower runs
fast or the leader runs slow, and the leader can measure it. The rates of two followers to each other do not
matter, since a follower reads at the leader's index. So each node compares its clock with each voter's, and
uses no lease as leader if one pair is out of bounds. That suffices, because a lease only saves a round of
heartbeats. One fast voter is enough: it may complete another leader's majority. A slow voter is harmless for
now, but then one of the two clocks is faulty, and it need not stay slow.

*What a measurement proves.* The peer's clock showed `peer_ns` at some moment between the local `sent_ns` and
`received_ns`. Two such readings bound the mean rate in between. A long round trip, a stopped process or a
busy machine widens the bounds but never shifts them. A clock is doubted only if both bounds are outside the
tolerance, which never happens to a clock within it.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs.limits import (
    CLOCK_CLEAN_S,
    CLOCK_DOUBT_PPM,
    CLOCK_LEAP_MS,
    CLOCK_MINUTES_MAX,
    CLOCK_SAMPLES_MAX,
)

_MILLION: Final = 1_000_000
_LEAP_NS: Final = CLOCK_LEAP_MS * _MILLION
_CLEAN_NS: Final = CLOCK_CLEAN_S * 1_000 * _MILLION


class ClockReading(NamedTuple):
    """One sample of a peer's clock, in ns of CLOCK_BOOTTIME, with the local times of request and answer."""

    sent_ns: int
    peer_ns: int
    received_ns: int

    @property
    def round_trip_ns(self) -> int:
        return self.received_ns - self.sent_ns


class RateBounds(NamedTuple):
    """Bounds on how fast a peer's clock gains on the local one, in ppm (negative: it loses).

    They hold for the mean over at least `over_ns`.
    """

    low_ppm: int
    high_ppm: int
    over_ns: int

    @property
    def width_ppm(self) -> int:
        return self.high_ppm - self.low_ppm

    @property
    def is_bad(self) -> bool:
        """Whether the rate is certainly outside the tolerance."""
        return self.low_ppm > CLOCK_DOUBT_PPM or self.high_ppm < -CLOCK_DOUBT_PPM

    @property
    def is_good(self) -> bool:
        """Whether the rate is certainly within the tolerance, for long enough to trust the clock again."""
        within = self.low_ppm >= -CLOCK_DOUBT_PPM and self.high_ppm <= CLOCK_DOUBT_PPM
        return within and self.over_ns >= _CLEAN_NS


def rate_between(first: ClockReading, second: ClockReading) -> RateBounds | None:
    """Returns bounds on the peer's clock rate between two readings, or None if the readings overlap."""
    shortest = second.sent_ns - first.received_ns
    longest = second.received_ns - first.sent_ns
    if shortest <= 0:
        return None
    peer_elapsed = max(0, second.peer_ns - first.peer_ns)  # a clock that went back counts as stopped
    # Both bounds are rounded outward.
    low = peer_elapsed * _MILLION // longest
    high = -(-peer_elapsed * _MILLION // shortest)
    return RateBounds(low - _MILLION, high - _MILLION, shortest)


class _PeerClock:
    """The readings and rate of one peer's clock."""

    __slots__ = ("doubt", "incarnation", "minutes", "rate", "recent")

    def __init__(self) -> None:
        self.incarnation = 0
        self.recent: deque[ClockReading] = deque(maxlen=CLOCK_SAMPLES_MAX)  # of about a minute
        # The best one of each minute before.
        self.minutes: deque[ClockReading] = deque(maxlen=CLOCK_MINUTES_MAX)
        self.rate: RateBounds | None = None  # the narrowest bounds that the last reading gave
        self.doubt: RateBounds | None = None  # the bounds that made the clock suspect; None: it is trusted

    def forget(self) -> None:
        """Drops all readings, so that later ones are not compared with them."""
        self.recent.clear()
        self.minutes.clear()
        self.rate = None

    def take(self, reading: ClockReading) -> None:
        """Compares a reading with all earlier ones, and doubts or trusts the clock accordingly."""
        rates = [
            rate for earlier in (*self.minutes, *self.recent) if (rate := rate_between(earlier, reading))
        ]
        rate = min(rates, key=_width, default=None)
        bad = min((measured for measured in rates if measured.is_bad), key=_width, default=None)
        if bad is not None:
            # Start anew: only later readings can end the doubt.
            self.forget()
            self.doubt = bad
            rate = bad
        elif any(measured.is_good for measured in rates) or len(self.minutes) == CLOCK_MINUTES_MAX:
            # Long round trips may never prove a rate good, so many minutes without a bad one count too.
            self.doubt = None
        if len(self.recent) == CLOCK_SAMPLES_MAX:
            self.minutes.append(min(self.recent, key=_round_trip))
            self.recent.clear()
        self.recent.append(reading)
        self.rate = rate


class ClockRates:
    """Tracks the rates of the voters' clocks from readings, and decides whether leases may be used."""

    def __init__(self, boot_ns: Callable[[], int], awake_ns: Callable[[], int]) -> None:
        """`boot_ns` counts suspend (CLOCK_BOOTTIME), as the lease does; `awake_ns` is the same without it
        (CLOCK_MONOTONIC)."""
        self._boot_ns = boot_ns
        self._awake_ns = awake_ns
        self._peers: dict[int, _PeerClock] = {}
        self._asleep_ns = self._asleep_at_most()
        self._leapt_ns: int | None = None  # when the local clock last leapt, if recently
        self._since_ns = 0  # readings that began before are void
        self.leap_ns = 0  # the size of that leap; 0: no recent one
        self._doubted = False

    def leases_allowed(self) -> bool:
        """Whether this node may rely on a leader lease or read lease at this moment.

        Called at each use of the lease. After a suspend the kernel may count the sleep in whole seconds, so
        the boot time may lag; the next periodic check would come after the lease was used.
        """
        return not self._doubted and self._boot_ns() - self._awake_ns() - self._asleep_ns <= _LEAP_NS

    def check_own_clocks(self) -> None:
        """Detects a leap of the local clock, as by a suspend. Call it periodically and before each sample."""
        # The boot time is read first, so a delay between the two readings cannot look like a suspend.
        leap_ns = self._boot_ns() - self._awake_ns() - self._asleep_ns
        now = self._boot_ns()
        if leap_ns > _LEAP_NS:
            self._leapt_ns = self._since_ns = now
            self.leap_ns = leap_ns
            self._asleep_ns = self._asleep_at_most()
            for peer in self._peers.values():
                peer.forget()  # it is the own clock that leapt
        else:
            self._asleep_ns = min(self._asleep_ns, self._asleep_at_most())
            if self._leapt_ns is not None and now - self._leapt_ns >= _CLEAN_NS:
                self._leapt_ns = None
                self.leap_ns = 0
        self._judge()

    def _asleep_at_most(self) -> int:
        """Returns an upper bound on the time that this host has slept since its boot."""
        # Read first, so that a delay between the two readings can only raise the result.
        awake_ns = self._awake_ns()
        return self._boot_ns() - awake_ns

    def keep(self, voters: Iterable[int]) -> None:
        """Sets the other voters (of both halves of a joint configuration), and forgets all other peers."""
        wanted = set(voters)
        self._peers = {node: self._peers.get(node) or _PeerClock() for node in sorted(wanted)}
        self._judge()

    def sampled(self, node: int, incarnation: int, readings: Sequence[ClockReading]) -> None:
        """Records the reading with the shortest round trip among consecutive `readings` of a peer's clock.

        `incarnation` is the peer's incarnation. A new one discards earlier readings, because the peer may
        have rebooted.
        """
        self.check_own_clocks()
        peer = self._peers.get(node)
        valid = [reading for reading in readings if reading.sent_ns >= self._since_ns]
        if peer is None or not valid:
            return
        if incarnation != peer.incarnation:
            peer.forget()
            peer.incarnation = incarnation
        peer.take(min(valid, key=_round_trip))
        self._judge()

    def _judge(self) -> None:
        """Updates `_doubted`, so that `leases_allowed` need not look at each peer."""
        self._doubted = self._leapt_ns is not None or any(
            peer.doubt is not None for peer in self._peers.values()
        )

    # --- for people ---

    @property
    def doubts(self) -> Mapping[int, RateBounds]:
        """The voters whose clock is known to run at another rate than the local one, with that rate."""
        return {node: peer.doubt for node, peer in self._peers.items() if peer.doubt is not None}

    @property
    def rates(self) -> Mapping[int, RateBounds]:
        """The rate of each voter's clock, as of its last sample."""
        return {node: peer.rate for node, peer in self._peers.items() if peer.rate is not None}


def _width(rate: RateBounds) -> int:
    return rate.width_ppm


def _round_trip(reading: ClockReading) -> int:
    return reading.round_trip_ns
