"""The clock that extrapolates log time from the last command that recorded it.

Log time (`leases.py`) advances at the pace of real time, whichever node proposes. No wall clock may set it:
one that is a year ahead for a minute would end every lease at once, and since log time never goes back, no
lease would end in the following year. So a node extrapolates the log time in its state with its boot-time
clock. Nodes of release 0.1.0 stamp their wall clock, and those stamps are extrapolated likewise.

Log time stands still while no node runs. A single node catches up with `count_downtime`, so that its lease
events carry the time of day. That does not shorten users' leases (`outages.py`).
"""

from aspenfs.seams import Clock
from aspenfs.state_machine import leases
from aspenfs.state_machine.clocks.outages import Outages
from aspenfs.state_machine.state import State


class LogClock:
    """One node's estimate of the current log time. It never goes back."""

    def __init__(self, clock: Clock, state: State) -> None:
        """`state` holds the last recorded log time."""
        self._clock = clock
        self._state = state
        self._known_ns = self._known_at_ns = 0  # log time, and the boot time at which it was that
        self.outages = Outages()
        self.downtime_ns = 0  # the log time at which the downtime began, if one was counted

    @property
    def has_begun(self) -> bool:
        """Whether the state has a log time."""
        return leases.log_time(self._state) > 0

    def boot_ns(self) -> int:
        """Returns the time of the boot-time clock, with which log time is extrapolated."""
        return self._clock.monotonic_ns()

    def now_ns(self) -> int:
        """Returns the current log time. It is cheap."""
        boot_ns = self._clock.monotonic_ns()
        written_ns = leases.log_time(self._state)
        if not self._known_ns:
            # The first lease of a cluster begins log time at the wall clock's.
            self._known_ns = written_ns or self._clock.time_ns()
            self._known_at_ns = boot_ns
        now_ns = self._known_ns + boot_ns - self._known_at_ns
        if written_ns > now_ns:
            self._known_ns = written_ns
            self._known_at_ns = boot_ns
            now_ns = written_ns
        return now_ns

    def count_downtime(self) -> None:
        """Advances log time to the wall clock, if that is ahead. A single node calls this when it starts."""
        self.downtime_ns = leases.log_time(self._state)
        ahead_ns = self._clock.time_ns() - self.now_ns()
        if ahead_ns > 0:
            self._known_ns += ahead_ns
