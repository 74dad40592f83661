"""A simulated cluster: machines, their processes, the network, and the invariants that watch them.

Belongs here: adding machines, starting and ending processes, the transcript. Not here: choosing faults
(`faults.py`), clients (`workload.py`), the course of a run (`simulation.py`).
"""

from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any

from aspenfs.cluster.messages import Message
from aspenfs.cluster.types import Configuration, Entry, Role
from aspenfs.errors import Corrupt, NoSpace, StorageError
from aspenfs.kv.types import Event
from aspenfs.sim.disk import SimulatedCrash
from aspenfs.sim.invariants import Invariants, Violation
from aspenfs.sim.lease_checks import LeaseChecks
from aspenfs.sim.machine import Machine
from aspenfs.sim.network import Network
from aspenfs.sim.process import Process
from aspenfs.sim.revisions import LogChange
from aspenfs.sim.scheduler import MS, Scheduler, Streams
from aspenfs.sim.world import Settings

Sink = Callable[[str], object]


class Cluster:
    """Machines 1..n that begin with one configuration of which the first `voters` are the voters."""

    def __init__(self, streams: Streams, settings: Settings, voters: int, sink: Sink | None = None) -> None:
        self.settings = settings
        self.scheduler = Scheduler()
        self.invariants = Invariants(settings.ignored_checks)
        self.network = Network(self.scheduler, streams, self._deliver, settings.quality)
        self.machines: dict[int, Machine] = {}
        self.running: dict[int, Process] = {}  # by node, paused ones included
        self._lease_checks = LeaseChecks(self.running, self.scheduler, self.invariants)
        self.genesis = Configuration(tuple(range(1, voters + 1)))
        self.invariants.configurations[0] = self.genesis
        self.log: dict[int, LogChange] = {}  # by revision: what was evaluated first
        self.went_down: Callable[[Machine], object] = lambda machine: None
        self.applied: list[Callable[[Entry, Sequence[Event]], object]] = []  # called by `first_applied`
        self.write_of: dict[bytes, object] = {}  # command -> the client's write that it is
        self._streams = streams
        self._rng = streams.stream("durations")
        self._questions = streams.stream("questions")
        self._hash = blake2b(digest_size=16)
        self._sink = sink
        for _ in range(voters):
            self.add_machine()

    def add_machine(self) -> Machine:
        """Adds a machine with an id that was never used."""
        node = len(self.machines) + 1
        machine = Machine(self.scheduler, node, self._streams.fork(f"node {node}"), self.genesis)
        self.machines[node] = machine
        return machine

    # --- starting and ending processes ---

    def start(self, node: int) -> None:
        """Starts a process, unless one is running or the machine is gone."""
        machine = self.machines[node]
        if node in self.running or machine.gone:
            return
        machine.boot()
        try:
            process = Process(machine, self)
        except SimulatedCrash:
            self._cannot_start(machine, machine.power, "it went down again")
        except Corrupt as error:
            if not machine.flipped:
                raise Violation("start", f"node {node} does not start: {error}") from error
            self.lose(node, f"refuses a damaged disk: {error}")
        except (StorageError, NoSpace) as error:
            self._cannot_start(machine, power=False, why=str(error))
        else:
            self.running[node] = process
            self.trace(f"node {node} starts, life {machine.incarnation}, {process.described()}")
            process.begin()

    def _cannot_start(self, machine: Machine, power: bool, why: str) -> None:
        self.trace(f"node {machine.node} cannot start: {why}")
        self.down(machine.node, power)
        self.went_down(machine)

    def down(self, node: int, power: bool) -> None:
        """Kills the process of `node`; with `power`, its machine also loses unsynced data."""
        machine, process = self.machines[node], self.running.pop(node, None)
        if process is not None:
            self.trace(f"node {node} goes down, power={power}, {process.described()}")
        machine.halt(power)
        if power:
            self.invariants.state_synced(node, machine.state.durable_index)
        if process is not None:
            process.end()
            self.went_down(machine)

    def lose(self, node: int, why: str) -> None:
        """Destroys a machine with its disk."""
        if node in self.running:
            self.down(node, power=True)
        self.machines[node].gone = why
        self.trace(f"node {node} is gone: {why}")

    # --- finding processes ---

    def processes(self) -> list[Process]:
        """All of `running`, ordered by node."""
        return [self.running[node] for node in sorted(self.running)]

    def newest_configuration(self) -> Configuration:
        """The newest configuration that any node has applied."""
        configurations = self.invariants.configurations
        return configurations[max(configurations)]

    def members(self) -> list[Process]:
        """The running processes of the members of the newest configuration."""
        members = self.newest_configuration().members
        return [one for one in self.processes() if one.node in members]

    def leader(self) -> Process | None:
        """The leader with the highest term among the processes that are not paused."""
        leading = [one for one in self.processes() if one.raft.role is Role.LEADER and not one.paused]
        return max(leading, key=lambda one: one.raft.term, default=None)

    def source(self, node: int, to: int) -> Machine | None:
        """The machine of `node`, if `to` could exchange requests with its process now."""
        process = self.running.get(node)
        if process is None or process.paused:
            return None
        linked = self.network.reachable(node, to) and self.network.reachable(to, node)
        return process.machine if linked else None

    def elected(self, node: int, term: int) -> None:
        """No lease of another leader may outlive an election (Raft §6.4.1)."""
        for other in self.processes():
            if other.raft.term < term and other.replica.reads.has_lease():
                self.invariants.conflict(other.node, other.raft.term, node, term)
        self._lease_checks.elected(self.running[node])
        self.trace(f"node {node} leads in term {term}")

    def _deliver(self, to: int, sender: int, message: Message) -> None:
        process = self.running.get(to)
        if process is not None:
            if self._sink is not None:
                self._sink(self._stamped(f"{sender} -> {to} {shown(message)}"))
            process.deliver(sender, message)
            self._lease_checks.delivered(process, message)

    def first_applied(self, entry: Entry, events: Sequence[Event]) -> None:
        """Records the changes of an entry when the first node applies it."""
        self._lease_checks.first_applied(entry)
        write = None
        if events:
            data = entry.data[16:] if entry.kind == 3 else entry.data
            write = self.write_of.get(data)
        changes = [(event.key, event.record.value if event.record else None) for event in events]
        self.log[entry.index] = LogChange(entry.index, changes, write)
        for notify in self.applied:
            notify(entry, events)

    # --- durations ---

    def sync_ns(self) -> int:
        return self._drawn(self.settings.sync_ns)

    def flush_ns(self) -> int:
        return self._drawn(self.settings.flush_ns)

    def transfer_ns(self) -> int:
        return self._drawn(self.settings.transfer_ns)

    def question_ns(self) -> int:
        """One way of a request between nodes that takes no time itself."""
        quality = self.network.quality
        return quality.delay_min_ns + int(self._questions.expovariate(1.0) * quality.delay_mean_ns)

    def _drawn(self, mean_ns: int) -> int:
        return 1 + int(self._rng.expovariate(1.0) * mean_ns)

    # --- the transcript ---

    def trace(self, line: str) -> None:
        text = self._stamped(line)
        self._hash.update(text.encode() + b"\n")
        if self._sink is not None:
            self._sink(text)

    def _stamped(self, line: str) -> str:
        return f"{self.scheduler.now_ns / MS:12.3f} {line}"

    def transcript_hash(self) -> str:
        """Equal for equal courses of events: of all lines but those of single messages, and the totals."""
        network, operations = self.network, [machine.disk.operations for machine in self.machines.values()]
        self.trace(f"events={self.scheduler.events} sent={network.sent} delivered={network.delivered} "
                   f"disk={operations} committed={self.invariants.commit}")  # fmt: skip
        return self._hash.hexdigest()

    def close(self) -> None:
        for machine in self.machines.values():
            if machine.node in self.running:
                self.down(machine.node, power=False)
            machine.thread.close()


def shown(message: Message) -> str:
    """A message as one line, without its zero fields."""
    fields: dict[str, Any] = message._asdict()
    parts = [f"{message.type.name} term={message.term}"]
    numbers = ("log_term", "index", "commit", "reject", "reject_hint")
    parts += [f"{name}={int(fields[name])}" for name in numbers if fields[name]]
    if message.entries:
        parts.append("entries=" + ",".join(f"{one.index}@{one.term}" for one in message.entries))
    if message.context:
        parts.append(f"context={message.context.hex()}")
    if message.snapshot is not None:
        parts.append(f"snapshot={message.snapshot.index}@{message.snapshot.term}")
    return " ".join(parts)
