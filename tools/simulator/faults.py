"""Injects faults and membership changes into a simulated cluster, restarts crashed nodes, and heals it.

The mechanics of the faults are in `machine.py`, `network.py` and `disk.py`.

Each seed enables a random subset of the kinds of fault, so some runs have many faults of a few kinds (swarm
testing; Groce et al., 2012). Each fault has its own random stream, and its time does not depend on the other
faults, so a failing run can be shrunk by omitting faults.

Raft's guarantees need a majority of the voters to keep their disks, so faults never destroy more than a
minority.
"""

import errno
import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Final

from aspenfs import errors
from aspenfs.cluster.raft.configuration_changes import (
    ChangeKind,
    ConfigurationChange,
    MemberChange,
    Transition,
)
from aspenfs.cluster.raft.types import Configuration
from aspenfs.cluster.wal.recovery import recover
from aspenfs.state_machine import levels
from aspenfs.state_machine.history import snapshots
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.types import prefix_end
from tools.simulator import network
from tools.simulator.clock import DRIFT_PPM_MAX
from tools.simulator.cluster import SimCluster
from tools.simulator.disk import Operation
from tools.simulator.invariants import majority
from tools.simulator.machine import SimMachine
from tools.simulator.process import CLUSTER_ID, SimProcess
from tools.simulator.releases import SimReleases
from tools.simulator.scheduler import MS, SECOND, RandomStreams, log_uniform

KINDS: Final = (
    "crash", "crash_in_effect", "crash_in_disk", "blackout", "pause", "partition", "slow", "lossy", "reset",
    "drift", "leap", "set_wall", "sync_error", "write_error", "full", "stall", "flip", "wipe", "transfer",
    "add", "promote", "demote", "remove", "replace",
)  # fmt: skip
UPGRADE: Final = "upgrade"  # beside these: some machines begin with an older release, and are upgraded
_MACHINES_MAX: Final = 12  # ever made in a run
_AMPLE_BYTES: Final = 1 << 40  # the capacity of a disk that is not full


@dataclass(frozen=True, slots=True)
class FaultMix:
    """Which faults a run has, and how often."""

    kinds: tuple[str, ...] = ()
    gap_ns: int = SECOND  # the mean virtual time between two faults
    voters_min: int = 1


class FaultInjector:
    """Injects faults until `heal` is called, except those whose numbers are in `left_out`.

    The kind "crash" is the method `_crash`, and so on. Each such method gets the fault's random stream, and
    returns a description of the fault, or "" if it was not possible just then. `done` lists the number and
    the description of each fault that has happened.
    """

    def __init__(
        self,
        cluster: SimCluster,
        streams: RandomStreams,
        swarm: FaultMix,
        left_out: frozenset[int] = frozenset(),
    ) -> None:
        self.cluster = cluster
        self.swarm = swarm
        self._left_out = left_out
        self._streams = streams.fork("faults")
        self._restarts = streams.stream("restarts")
        self._number = 0
        self._at_ns = 0
        self._healed = False
        self.done: list[tuple[int, str]] = []
        self._releases: SimReleases | None = None
        cluster.went_down = self._restart_later

    def start(self) -> None:
        is_mixed = UPGRADE in self.swarm.kinds
        self._releases = SimReleases(self.cluster, self._streams.stream("releases"), is_mixed=is_mixed)
        for machine in list(self.cluster.machines.values()):
            self.cluster.start(machine.node)
        if self.swarm.kinds:
            self._schedule_next()

    def _schedule_next(self) -> None:
        self._number += 1
        number = self._number
        rng = self._streams.stream(str(number))
        self._at_ns += int(rng.expovariate(1.0) * self.swarm.gap_ns)
        kind = rng.choice(self.swarm.kinds)
        self.cluster.scheduler.at(self._at_ns, lambda: self._happen(number, kind, rng), "fault")

    def _happen(self, number: int, kind: str, rng: random.Random) -> None:
        if self._healed:
            return
        if number not in self._left_out:
            act: Callable[[random.Random], str] = getattr(self, f"_{kind}")
            description = act(rng)
            if description:
                self.done.append((number, f"{kind}: {description}"))
                self.cluster.trace(f"fault {number} {kind}: {description}")
        self._schedule_next()

    def heal(self) -> None:
        """Ends all faults, upgrades old releases, and restarts every machine that was not destroyed."""
        self._healed = True
        cluster = self.cluster
        cluster.trace("all faults end")
        cluster.network.heal()
        cluster.network.quality = replace(cluster.settings.quality, drop=0.0, duplicate=0.0, hold=0.0)
        for machine in list(cluster.machines.values()):
            machine.disk.heal()
            machine.disk.capacity_bytes = _AMPLE_BYTES
            machine.stall_until_ns = 0
            machine.crash_in = None
            if machine.knows_level < levels.KNOWN and self._releases is not None:
                self._releases.upgrade(machine)
            if (process := self.cluster.running.get(machine.node)) is not None:
                process.end_stall()
                process.resume()
            self.cluster.start(machine.node)

    # --- choosing targets ---

    def _restart_later(self, machine: SimMachine) -> None:
        """Schedules the restart of a machine that went down, as a service manager would."""
        delay = 10 * MS if self._healed else int(log_uniform(self._restarts, 20 * MS, 5 * SECOND))
        self.cluster.scheduler.after(delay, lambda: self.cluster.start(machine.node), "restart")

    def _some_process(self, rng: random.Random) -> SimProcess | None:
        """Picks a random running process, with a bias towards the leader."""
        leader = self.cluster.leader()
        if leader is not None and rng.random() < 0.4:
            return leader
        up = self.cluster.processes()
        return rng.choice(up) if up else None

    def _has_intact_majority(self, configuration: Configuration, without: Iterable[int] = ()) -> bool:
        """Whether a majority of the voters would still have intact disks if the nodes `without` were lost."""
        machines = self.cluster.machines.items()
        intact = {node for node, machine in machines if not machine.gone and not machine.flipped}
        return majority(configuration, intact - set(without))

    def _may_lose(self, node: int) -> bool:
        """Whether the disk of `node` may be destroyed: no majority and no membership change needs it."""
        leader = self.cluster.leader()
        if leader is None or leader.raft.as_leader().change_pending or not self._is_configuration_durable():
            return False
        return self._has_intact_majority(self.cluster.newest_configuration(), [node])

    def _is_configuration_durable(self) -> bool:
        """Returns whether a majority of the newest configuration has that configuration in its durable state.

        Until then a removed node may be needed for one more election, since the others may still count it as
        a voter.
        """
        invariants = self.cluster.invariants
        newest = max(invariants.configurations)
        informed = [node for node, record in invariants.nodes.items() if record.state_durable >= newest]
        return majority(self.cluster.newest_configuration(), informed)

    def _end_later(self, rng: random.Random, low_ns: int, high_ns: int, act: Callable[[], object]) -> int:
        """Schedules `act` after a log-uniform random delay. Returns the delay in ms."""
        delay = int(log_uniform(rng, low_ns, high_ns))
        self.cluster.scheduler.after(delay, act, "fault ends")
        return delay // MS

    # --- processes and machines ---

    # With `power`, the machine loses its power and its unsynced writes. Otherwise only the process is killed.

    def _crash(self, rng: random.Random) -> str:
        process = self._some_process(rng)
        power = rng.random() < 0.5
        if process is None:
            return ""
        self.cluster.down(process.node, power)
        return f"node {process.node} power={power}"

    def _crash_in_effect(self, rng: random.Random) -> str:
        process = self._some_process(rng)
        power = rng.random() < 0.5
        effects = rng.randint(1, 40)
        if process is None:
            return ""
        process.machine.crash_in = effects
        process.machine.power = power
        return f"node {process.node} in effect {effects} power={power}"

    def _crash_in_disk(self, rng: random.Random) -> str:
        process = self._some_process(rng)
        power = rng.random() < 0.7
        operation = rng.randint(1, 30)
        if process is None:
            return ""
        machine = process.machine
        machine.power = power
        end_at = machine.disk.crash_at if power else machine.disk.kill_at
        end_at(machine.disk.operations + operation)
        return f"node {process.node} in disk operation {operation} power={power}"

    def _crash_in_deletion(self, rng: random.Random) -> str:
        """Crashes a node while it is deleting a snapshot.

        It waits until the node has an unfinished deletion, mostly one that has made a step, and crashes the
        node within its next few effects.
        """
        process = self._some_process(rng)
        power = rng.random() < 0.5
        effects = rng.randint(1, 12)
        steps = rng.choice((0, 1, 1))
        end_ns = self.cluster.scheduler.now_ns + 3 * SECOND
        if process is None:
            return ""

        def look() -> None:
            if self._healed or not process.alive or self.cluster.scheduler.now_ns > end_ns:
                return
            rows = process.engine.range(snapshots.DELETED, prefix_end(snapshots.DELETED))
            if any(row.version > steps for _, row in rows):
                process.machine.crash_in = effects
                process.machine.power = power
            else:
                self.cluster.scheduler.after(50 * MS, look, "fault")

        look()
        return f"node {process.node} after {steps} steps, in effect {effects} power={power}"

    def _blackout(self, rng: random.Random) -> str:
        for process in self.cluster.processes():
            self.cluster.down(process.node, power=True)
        return "the power fails everywhere"

    def _pause(self, rng: random.Random) -> str:
        process = self._some_process(rng)
        if process is None or process.paused:
            return ""
        process.pause()
        lasts_ms = self._end_later(rng, 20 * MS, 5 * SECOND, process.resume)
        return f"node {process.node} for {lasts_ms} ms"

    # --- network ---

    def _partition(self, rng: random.Random) -> str:
        nodes = list(self.cluster.machines)
        if len(nodes) < 2:
            return ""
        rng.shuffle(nodes)
        process = self._some_process(rng)
        center = process.node if process is not None else nodes[0]
        shapes: dict[str, Sequence[network.Link]] = {
            "halves": network.halves(nodes, nodes[: rng.randint(1, len(nodes) - 1)]),
            "isolated": network.halves(nodes, [center]),
            "deaf": network.one_way(nodes, center),
            "dumb": [(to, sender) for sender, to in network.one_way(nodes, center)],
            "bridge": network.bridge(nodes, center),
            "ring": network.ring(nodes),
            "pair": network.between(nodes[:1], nodes[1:2]),
        }
        shape = rng.choice(sorted(shapes))
        links = shapes[shape]
        self.cluster.network.block(links)
        lasts_ms = self._end_later(rng, 100 * MS, 8 * SECOND, lambda: self.cluster.network.unblock(links))
        return f"{shape} of {nodes} around {center} for {lasts_ms} ms"

    def _strand(self, rng: random.Random) -> str:
        """Cuts the leader and one holder of a read lease off from the rest, as `_partition` seldom does."""
        leader = self.cluster.leader()
        holders = [
            process.node for process in self.cluster.processes() if process.replica.reads.has_read_lease()
        ]
        if leader is None or not holders:
            return ""
        pair = [leader.node, rng.choice(holders)]
        links = network.halves(list(self.cluster.machines), pair)
        self.cluster.network.block(links)
        lasts_ms = self._end_later(rng, SECOND, 4 * SECOND, lambda: self.cluster.network.unblock(links))
        return f"nodes {pair} for {lasts_ms} ms"

    def _exile(self, rng: random.Random) -> str:
        """Cuts one holder of delegations off from a healthy majority, until they are revoked."""
        links = self.cluster.network
        nodes = list(self.cluster.machines)
        holders = [
            process.node for process in self.cluster.processes() if writers.find(process.engine, process.node)
        ]
        is_network_whole = all(links.reachable(*link) for link in network.between(nodes, nodes))
        if not holders or not is_network_whole:
            return ""
        exiled = rng.choice(holders)
        cut = network.halves(nodes, [exiled])
        links.block(cut)
        lasts_ms = self._end_later(rng, 2 * SECOND, 6 * SECOND, lambda: links.unblock(cut))
        return f"node {exiled} for {lasts_ms} ms"

    def _slow(self, rng: random.Random) -> str:
        nodes = list(self.cluster.machines)
        node = rng.choice(nodes)
        delay = int(log_uniform(rng, 10 * MS, SECOND))
        quality = replace(self.cluster.network.quality, delay_mean_ns=delay)
        self.cluster.network.slow(network.halves(nodes, [node]), quality)
        lasts_ms = self._end_later(rng, 100 * MS, 8 * SECOND, self.cluster.network.restore)
        return f"node {node} by {delay // MS} ms for {lasts_ms} ms"

    def _lossy(self, rng: random.Random) -> str:
        before = self.cluster.network.quality
        worse = replace(
            before,
            drop=rng.random() / 2,
            duplicate=rng.random() / 4,
            hold=rng.random() / 20,
            ordered=rng.random() < 0.5,
        )
        self.cluster.network.quality = worse

        def restore() -> None:
            if self.cluster.network.quality is worse:
                self.cluster.network.quality = before

        lasts_ms = self._end_later(rng, 100 * MS, 8 * SECOND, restore)
        return f"drop={worse.drop:.2f} for {lasts_ms} ms"

    def _reset(self, rng: random.Random) -> str:
        nodes = list(self.cluster.machines)
        if len(nodes) < 2:
            return ""
        first, second = rng.sample(nodes, 2)
        self.cluster.network.reset(first, second)
        for node, peer in ((first, second), (second, first)):
            process = self.cluster.running.get(node)
            if process is not None:
                process.do(process.raft.report_unreachable, peer)
        return f"the connection of {first} and {second} breaks"

    # --- clocks ---

    def _drift(self, rng: random.Random) -> str:
        machine = self.cluster.machines[rng.choice(list(self.cluster.machines))]
        machine.clock.set_drift(rng.randint(-DRIFT_PPM_MAX, DRIFT_PPM_MAX))
        return f"node {machine.node} by {machine.clock.drift_ppm} ppm"

    def _leap(self, rng: random.Random) -> str:
        machine = self.cluster.machines[rng.choice(list(self.cluster.machines))]
        by_ns = int(log_uniform(rng, MS, 20 * SECOND))
        machine.clock.leap(by_ns)
        return f"node {machine.node} by {by_ns // MS} ms"

    def _set_wall(self, rng: random.Random) -> str:
        machine = self.cluster.machines[rng.choice(list(self.cluster.machines))]
        by_ns = rng.randint(-60 * SECOND, 60 * SECOND)
        machine.clock.set_wall(by_ns)
        return f"node {machine.node} by {by_ns // MS} ms"

    # --- disks ---

    def _sync_error(self, rng: random.Random) -> str:
        return self._disk_error(rng, "datasync")

    def _write_error(self, rng: random.Random) -> str:
        return self._disk_error(rng, "pwrite")

    def _disk_error(self, rng: random.Random, operation: Operation) -> str:
        """Schedules an EIO for `operation` on a random process's disk, a few disk operations from now."""
        process = self._some_process(rng)
        if process is None:
            return ""
        disk = process.machine.disk
        disk.fail(operation, errno.EIO, at=disk.operations + rng.randint(1, 20))
        return f"node {process.node}"

    def _full(self, rng: random.Random) -> str:
        process = self._some_process(rng)
        if process is None:
            return ""
        disk = process.machine.disk
        disk.capacity_bytes = disk.used_bytes + rng.randrange(self.cluster.settings.segment_bytes)

        def make_room() -> None:
            disk.capacity_bytes = _AMPLE_BYTES

        lasts_ms = self._end_later(rng, 100 * MS, 8 * SECOND, make_room)
        return f"node {process.node} for {lasts_ms} ms"

    def _stall(self, rng: random.Random) -> str:
        process = self._some_process(rng)
        if process is None:
            return ""
        lasts_ns = int(log_uniform(rng, 50 * MS, 10 * SECOND))
        process.machine.stall_until_ns = self.cluster.scheduler.now_ns + lasts_ns
        return f"node {process.node} for {lasts_ns // MS} ms"

    def _flip(self, rng: random.Random) -> str:
        """Stops a node, and flips a bit in the synced part of its log.

        The node must then lose nothing, or refuse to start.
        """
        process = self._some_process(rng)
        if process is None or not self._may_lose(process.node):
            return ""
        machine = process.machine
        self.cluster.down(machine.node, power=False)
        machine.disk.restart()
        # Only up to the last place that the log marks as durable: after it, damage looks like a torn tail.
        log = recover(machine.disk, "wal", CLUSTER_ID)
        log.close()
        number, offset = log.synced
        ends = [
            (segment.name, offset if segment.number == number else segment.end)
            for segment in log.segments
            if segment.number <= number
        ]
        if ends:
            name, end = rng.choice(ends)
            at = rng.randrange(end)
            bit = rng.randrange(8)
            machine.disk.flip(f"wal/{name}", at, bit)
            machine.flipped = True
            description = f"node {machine.node} {name} at {at} bit {bit}"
        else:
            description = f"node {machine.node}, which has no log yet"
        machine.disk.kill()
        return description

    def _wipe(self, rng: random.Random) -> str:
        """Destroys a node's disk. That node id never returns; only a new node can take its place."""
        process = self._some_process(rng)
        if process is None or not self._may_lose(process.node):
            return ""
        self.cluster.lose(process.node, "its disk is lost")
        return f"node {process.node}"

    # --- membership ---

    def _transfer(self, rng: random.Random) -> str:
        leader = self.cluster.leader()
        if leader is None:
            return ""
        to = rng.choice(leader.raft.configuration.voters)
        leader.do(self._try, leader, lambda: leader.replica.transfer_leader(to))
        return f"from {leader.node} to {to}"

    def _try(self, process: SimProcess, ask: Callable[[], object]) -> None:
        try:
            ask()
        except (errors.NotLeader, errors.Busy, errors.InvalidArgument, errors.PeerRefused) as error:
            self.cluster.trace(f"node {process.node} refuses: {error}")
        process.replica.pump()

    def _change(self, leader: SimProcess, *changes: MemberChange, transition: int = Transition.AUTO) -> str:
        change = ConfigurationChange(changes, transition)

        def ask() -> None:
            if self._releases is not None:
                self._releases.check_change(leader, changes)
            leader.replica.change_configuration(change)

        leader.do(self._try, leader, ask)
        return ", ".join(f"{ChangeKind(kind).name} {node}" for kind, node in changes)

    def _settled_leader(self) -> SimProcess | None:
        """Returns the leader if no membership change is in progress, else None.

        If a joint configuration waits for its operator, this proposes to leave it.
        """
        leader = self.cluster.leader()
        if leader is None or leader.raft.configuration != self.cluster.newest_configuration():
            return None
        configuration = leader.raft.configuration
        if configuration.outgoing and not configuration.auto_leave:
            leader.do(self._try, leader, lambda: leader.replica.change_configuration(ConfigurationChange()))
            return None
        return None if leader.raft.as_leader().change_pending else leader

    def _is_safe_change(self, leader: SimProcess, *changes: MemberChange) -> bool:
        """Whether `changes` leave enough voters, and a majority of intact disks among old and new voters."""
        voters = set(leader.raft.configuration.voters)
        for kind, node in changes:
            if kind == ChangeKind.ADD_VOTER:
                voters.add(node)
            else:
                voters.discard(node)
        after = Configuration(tuple(sorted(voters)), leader.raft.configuration.voters)
        return len(voters) >= self.swarm.voters_min and self._has_intact_majority(after)

    def _add(self, rng: random.Random) -> str:
        leader = self._settled_leader()
        if leader is None or len(self.cluster.machines) >= _MACHINES_MAX:
            return ""
        machine = self.cluster.add_machine()
        if self._releases is not None:
            self._releases.install(machine, rng)
        self.cluster.start(machine.node)
        return self._change(leader, MemberChange(ChangeKind.ADD_LEARNER, machine.node))

    def _upgrade(self, rng: random.Random) -> str:
        outdated = self._releases.outdated() if self._releases is not None else []
        if self._releases is None or not outdated:
            return ""
        machine = rng.choice(outdated)
        self._releases.upgrade(machine)
        return f"node {machine.node}"

    def _caught_up(self, leader: SimProcess) -> list[int]:
        """Returns the running learners that are close enough to the leader's log to be promoted."""
        progress = leader.raft.progress()
        last = leader.raft.last_index
        return [
            node
            for node in leader.raft.configuration.learners
            if last - progress[node].match < 50 and node in self.cluster.running
        ]

    def _promote(self, rng: random.Random) -> str:
        leader = self._settled_leader()
        ready = self._caught_up(leader) if leader is not None else []
        if leader is None or not ready:
            return ""
        change = MemberChange(ChangeKind.ADD_VOTER, rng.choice(ready))
        return self._change(leader, change) if self._is_safe_change(leader, change) else ""

    def _demote(self, rng: random.Random) -> str:
        leader = self._settled_leader()
        if leader is None:
            return ""
        change = MemberChange(ChangeKind.ADD_LEARNER, rng.choice(leader.raft.configuration.voters))
        return self._change(leader, change) if self._is_safe_change(leader, change) else ""

    def _remove(self, rng: random.Random) -> str:
        """Removes a member, preferably a destroyed one, and switches its machine off later."""
        leader = self._settled_leader()
        if leader is None:
            return ""
        members = [*leader.raft.configuration.voters, *leader.raft.configuration.learners]
        gone = [node for node in members if self.cluster.machines[node].gone]
        node = rng.choice(gone or members)
        change = MemberChange(ChangeKind.REMOVE, node)
        if not self._is_safe_change(leader, change):
            return ""

        def switch_off() -> None:
            if node in self.cluster.newest_configuration().members:
                return  # the removal has not taken effect
            if self._is_configuration_durable():
                self.cluster.lose(node, "it was removed")
            else:
                self.cluster.scheduler.after(SECOND, switch_off, "fault ends")

        description = self._change(leader, change)
        delay_ms = self._end_later(rng, 100 * MS, 5 * SECOND, switch_off)
        return f"{description}, off after {delay_ms} ms"

    def _replace(self, rng: random.Random) -> str:
        """Makes several membership changes at once, through a joint configuration."""
        leader = self._settled_leader()
        if leader is None:
            return ""
        configuration = leader.raft.configuration
        ready = self._caught_up(leader)
        changes = [MemberChange(ChangeKind.ADD_VOTER, node) for node in ready[: rng.randint(0, 2)]]
        leaving = rng.sample(configuration.voters, rng.randint(0, min(2, len(configuration.voters))))
        changes += [
            MemberChange(rng.choice((ChangeKind.REMOVE, ChangeKind.ADD_LEARNER)), node) for node in leaving
        ]
        if not changes or not self._is_safe_change(leader, *changes):
            return ""
        transition = rng.choice((Transition.AUTO, Transition.JOINT_IMPLICIT, Transition.JOINT_EXPLICIT))
        return self._change(leader, *changes, transition=transition)
