"""One simulated machine: the disk, state database, clock and scheduled faults that outlive a process.

The process is in `process.py`; `cluster.py` starts and ends it, and `faults.py` chooses the faults.
"""

from aspenfs.cluster.raft.types import Configuration
from aspenfs.cluster.wal.recovery import SPARE
from aspenfs.state_machine import levels
from tools.simulator.clock import DRIFT_PPM_MAX, SimClock
from tools.simulator.disk import SimDisk
from tools.simulator.scheduler import SECOND, RandomStreams, SimScheduler
from tools.simulator.state import SimState, meta_of
from tools.simulator.threads import SyncThread


class SimMachine:
    """Disk, state and clock of one node. `faults.py` sets the fields that plan a fault."""

    def __init__(
        self, scheduler: SimScheduler, node: int, streams: RandomStreams, genesis: Configuration
    ) -> None:
        self.node = node
        self.rng = streams.stream("machine")
        self.clock = SimClock(
            scheduler,
            boot_ns=self.rng.randrange(1_000 * SECOND),
            wall_offset_ns=self.rng.randrange(-2 * SECOND, 2 * SECOND),
        )
        self.clock.set_drift(self.rng.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
        self.disk = SimDisk(self.rng.getrandbits(32))
        self.disk.gate = self._gate
        self.state = SimState()
        self.state.apply([], 0, meta_of(0, genesis))
        self.state.sync()
        self.incarnation = 0
        self.knows_level = levels.KNOWN  # its release: see releases.py
        self.reset_at: int | None = None  # the index of a transferred state to which the log is not reset yet
        self.thread = SyncThread()
        # Faults that wait for their moment:
        self.crash_in: int | None = None  # the process crashes after this many effects
        self.power = True  # whether that crash is a power failure
        self.stall_until_ns = 0  # syncs end after it
        self.flipped = False  # a bit of its disk is not what was written
        self.gone = ""  # why it never comes back

    def _gate(self, name: str) -> None:
        if name != SPARE:  # the log prepares its next segment inside a lock: that takes no time here
            self.thread.gate()

    def boot(self) -> None:
        """Makes the disk usable for the next incarnation."""
        self.disk.restart()
        self.incarnation += 1

    def halt(self, power: bool) -> None:
        """Fails all open files and syncs; with `power`, also loses unsynced data."""
        if power:
            self.disk.crash()
            self.state.lose_power(self.rng)
        else:
            self.disk.kill()
        while self.thread.busy:  # its disk call fails now
            self.thread.go_on()
        self.crash_in = None
        self.disk.heal()
