"""LogClock: how far log time has come since a command last wrote it down.

Log time (`leases.py`) goes on at the pace of real time, whichever node proposes. No wall clock may set it:
one that is a year ahead for a minute would end every lease of the cluster at once; and as log time never goes
back, no lease would end in the year that follows. So a node continues the latest log time in its state by
its boot-time clock. Nodes of release 0.1.0 stamp their wall clock; what they write is continued likewise.

Log time stands still while no node runs. A node that is alone catches up with `count_downtime`, so that the
events of its leases bear the time of day. Users' leases lose nothing by that (`outages.py`).
"""

from aspenfs.kv import leases
from aspenfs.kv.outages import Outages
from aspenfs.kv.state import State
from aspenfs.seams import Clock


class LogClock:
    """Of one node. Never goes back."""

    def __init__(self, clock: Clock, state: State) -> None:
        """`state`: where log time is written down."""
        self._clock, self._state = clock, state
        self._known_ns = self._known_at_ns = 0  # log time, and the boot time at which it was that
        self.outages = Outages()
        self.downtime_ns = 0  # the log time at which the downtime began, if one was counted

    @property
    def has_begun(self) -> bool:
        """Whether the state has a log time."""
        return leases.log_time(self._state) > 0

    def boot_ns(self) -> int:
        """The clock that continues log time."""
        return self._clock.monotonic_ns()

    def now_ns(self) -> int:
        """Log time as of now. Cheap."""
        boot_ns, written_ns = self._clock.monotonic_ns(), leases.log_time(self._state)
        if not self._known_ns:
            # The first lease of a cluster begins log time at the wall clock's.
            self._known_ns, self._known_at_ns = written_ns or self._clock.time_ns(), boot_ns
        now_ns = self._known_ns + boot_ns - self._known_at_ns
        if written_ns > now_ns:
            self._known_ns, self._known_at_ns, now_ns = written_ns, boot_ns, written_ns
        return now_ns

    def count_downtime(self) -> None:
        """Takes the wall clock for log time, if it is ahead: at the start of a node that is alone."""
        self.downtime_ns = leases.log_time(self._state)
        ahead_ns = self._clock.time_ns() - self.now_ns()
        if ahead_ns > 0:
            self._known_ns += ahead_ns
