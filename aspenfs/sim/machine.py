"""One simulated machine: the state that outlives a process.

Belongs here: disk, state database, clock, planned faults. Not here: the process (`process.py`), starting and
ending it (`cluster.py`), choosing faults (`faults.py`).
"""


from aspenfs.cluster.types import Configuration
from aspenfs.kv import levels
from aspenfs.runtime.log.recovery import SPARE
from aspenfs.sim.clock import DRIFT_PPM_MAX, SimClock
from aspenfs.sim.disk import SimDisk
from aspenfs.sim.scheduler import SECOND, Scheduler, Streams
from aspenfs.sim.state import SimState, meta_of
from aspenfs.sim.threads import SyncThread


class Machine:
    """Disk, state and clock of one node. `faults.py` sets the fields that plan a fault."""

    def __init__(self, scheduler: Scheduler, node: int, streams: Streams, genesis: Configuration) -> None:
        self.node = node
        self.rng = streams.stream("machine")
        self.clock = SimClock(scheduler, boot_ns=self.rng.randrange(1_000 * SECOND),
                              wall_offset_ns=self.rng.randrange(-2 * SECOND, 2 * SECOND))  # fmt: skip
        self.clock.set_drift(self.rng.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
        self.disk = SimDisk(self.rng.getrandbits(32))
        self.disk.gate = self._gate
        self.state = SimState()
        self.state.apply([], 0, meta_of(0, genesis))
        self.state.sync()
        self.incarnation = 0
        self.knows_level = levels.KNOWN  # its release: see releases.py
        self.reset_at: int | None = None  # a snapshot has taken the state's place, the log must follow
        self.thread = SyncThread()
        # Faults that wait for their moment:
        self.crash_in: int | None = None  # effects until the process is torn out of one
        self.power = True  # whether it takes the power with it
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
