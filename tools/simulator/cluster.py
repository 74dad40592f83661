"""A simulated cluster: its machines and their processes, the network, the invariants, and the transcript of a
run.

Faults are chosen in `faults.py`, clients are in `workloads/`, and `simulation.py` drives the run.
"""

from collections.abc import Callable, Sequence
from hashlib import blake2b
from typing import Any

from aspenfs.cluster.raft.messages import Message
from aspenfs.cluster.raft.types import Configuration, Entry, Role
from aspenfs.errors import Corrupt, NoSpace, StorageError
from aspenfs.state_machine.types import Event
from tools.simulator.consistency.revisions import LogChange
from tools.simulator.disk import SimulatedCrash
from tools.simulator.invariants import Invariants, Violation
from tools.simulator.lease_checks import LeaseChecks
from tools.simulator.machine import SimMachine
from tools.simulator.network import SimNetwork
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import MS, RandomStreams, SimScheduler
from tools.simulator.world import SimSettings

Sink = Callable[[str], object]


class SimCluster:
    """A cluster that starts with the machines 1 to `voters`, all of them voters. `sink` receives the
    transcript.
    """

    def __init__(
        self, streams: RandomStreams, settings: SimSettings, voters: int, sink: Sink | None = None
    ) -> None:
        self.settings = settings
        self.scheduler = SimScheduler()
        self.invariants = Invariants(settings.ignored_checks)
        self.network = SimNetwork(self.scheduler, streams, self._deliver, settings.quality)
        self.machines: dict[int, SimMachine] = {}
        self.running: dict[int, SimProcess] = {}  # by node, paused ones included
        self._lease_checks = LeaseChecks(self.running, self.scheduler, self.invariants)
        self.genesis = Configuration(tuple(range(1, voters + 1)))
        self.invariants.configurations[0] = self.genesis
        self.log: dict[int, LogChange] = {}  # by revision: what was evaluated first
        self.went_down: Callable[[SimMachine], object] = lambda machine: None
        self.applied: list[Callable[[Entry, Sequence[Event]], object]] = []  # called by `first_applied`
        self.write_of: dict[bytes, object] = {}  # encoded command -> the client write that it carries
        self._streams = streams
        self._rng = streams.stream("durations")
        self._questions = streams.stream("questions")
        self._hash = blake2b(digest_size=16)
        self._sink = sink
        for _ in range(voters):
            self.add_machine()

    def add_machine(self) -> SimMachine:
        """Adds a machine with an id that was never used."""
        node = len(self.machines) + 1
        machine = SimMachine(self.scheduler, node, self._streams.fork(f"node {node}"), self.genesis)
        self.machines[node] = machine
        return machine

    # --- starting and ending processes ---

    def start(self, node: int) -> None:
        """Starts a process on the machine of `node`, unless one is running or the machine was destroyed."""
        machine = self.machines[node]
        if node in self.running or machine.gone:
            return
        machine.boot()
        try:
            process = SimProcess(machine, self)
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

    def _cannot_start(self, machine: SimMachine, power: bool, why: str) -> None:
        self.trace(f"node {machine.node} cannot start: {why}")
        self.down(machine.node, power)
        self.went_down(machine)

    def down(self, node: int, power: bool) -> None:
        """Kills the process of `node`; with `power`, its machine also loses unsynced data."""
        machine = self.machines[node]
        process = self.running.pop(node, None)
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

    def processes(self) -> list[SimProcess]:
        """Returns all running processes, including paused ones, ordered by node id."""
        return [self.running[node] for node in sorted(self.running)]

    def newest_configuration(self) -> Configuration:
        """The newest configuration that any node has applied."""
        configurations = self.invariants.configurations
        return configurations[max(configurations)]

    def members(self) -> list[SimProcess]:
        """The running processes of the members of the newest configuration."""
        members = self.newest_configuration().members
        return [process for process in self.processes() if process.node in members]

    def leader(self) -> SimProcess | None:
        """The leader with the highest term among the processes that are not paused."""
        leading = [
            process for process in self.processes() if process.raft.role is Role.LEADER and not process.paused
        ]
        return max(leading, key=lambda process: process.raft.term, default=None)

    def source(self, node: int, to: int) -> SimMachine | None:
        """Returns the machine of `node` if its process can exchange requests with node `to` now, otherwise
        None.
        """
        process = self.running.get(node)
        if process is None or process.paused:
            return None
        linked = self.network.reachable(node, to) and self.network.reachable(to, node)
        return process.machine if linked else None

    def elected(self, node: int, term: int) -> None:
        """Records an election, and checks that no lease from an earlier term is still valid (Raft §6.4.1)."""
        for other in self.processes():
            if other.raft.term < term and other.replica.reads.has_lease():
                self.invariants.conflict(other.node, other.raft.term, node, term)
        self._lease_checks.elected(self.running[node])
        self.trace(f"node {node} leads in term {term}")

    def _deliver(self, to: int, sender: int, message: Message) -> None:
        process = self.running.get(to)
        if process is not None:
            if self._sink is not None:
                self._sink(self._stamped(f"{sender} -> {to} {format_message(message)}"))
            process.deliver(sender, message)
            self._lease_checks.delivered(process, message)

    def first_applied(self, entry: Entry, events: Sequence[Event]) -> None:
        """Records the changes of an entry when the first node applies it."""
        self._lease_checks.first_applied(entry)
        write = None
        if events:
            # A PROPOSAL, the kind 3, has 16 bytes before its command: the node's id and its own number.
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
        """Returns a random one-way network delay for a request or reply outside of Raft."""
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
        """Returns a hash that is equal for identical runs: of the transcript without single messages, and of
        the totals.
        """
        network = self.network
        operations = [machine.disk.operations for machine in self.machines.values()]
        self.trace(
            f"events={self.scheduler.events} sent={network.sent} delivered={network.delivered} "
            f"disk={operations} committed={self.invariants.commit}"
        )
        return self._hash.hexdigest()

    def close(self) -> None:
        for machine in self.machines.values():
            if machine.node in self.running:
                self.down(machine.node, power=False)
            machine.thread.close()


def format_message(message: Message) -> str:
    """Formats a Raft message as one line, and omits the fields that are zero."""
    fields: dict[str, Any] = message._asdict()
    parts = [f"{message.type.name} term={message.term}"]
    numbers = ("log_term", "index", "commit", "reject", "reject_hint")
    parts += [f"{name}={int(fields[name])}" for name in numbers if fields[name]]
    if message.entries:
        parts.append("entries=" + ",".join(f"{entry.index}@{entry.term}" for entry in message.entries))
    if message.context:
        parts.append(f"context={message.context.hex()}")
    if message.position is not None:
        parts.append(f"position={message.position.index}@{message.position.term}")
    return " ".join(parts)
