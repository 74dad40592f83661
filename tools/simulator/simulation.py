"""Plans, runs and shrinks simulations. A run has a phase with faults, then recovery, then the final checks.

`tools/stress simulate` runs it. The same seed and options give the same transcript in any interpreter.
"""

import functools
import random
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, Final

from aspenfs.cluster.raft.node import Raft
from aspenfs.cluster.raft.replica import Replica
from aspenfs.cluster.raft.types import RaftLimits
from aspenfs.limits import ELECTION_TICKS, KIB, TICK_MS
from aspenfs.state_machine import levels, types
from tools.simulator import client_requests
from tools.simulator.cluster import SimCluster, Sink
from tools.simulator.disk import SimulatedCrash
from tools.simulator.faults import KINDS, UPGRADE, FaultInjector, FaultMix
from tools.simulator.invariants import Violation
from tools.simulator.network import LinkQuality
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import MS, SECOND, RandomStreams, log_uniform
from tools.simulator.workloads.files import FileMix, FileWorkload
from tools.simulator.workloads.key_value import KvMix, KvWorkload
from tools.simulator.workloads.locks import LockMix, LockWorkload
from tools.simulator.workloads.snapshots import SnapshotWorkload
from tools.simulator.workloads.topics import TopicWorkload
from tools.simulator.workloads.writers import WRITERS_FILES, WRITERS_LOCKS, WriterWorkload
from tools.simulator.world import SimSettings

LEADER_WITHIN_NS: Final = 10 * ELECTION_TICKS * TICK_MS * MS
ANSWERED_WITHIN_NS: Final = 90 * SECOND  # all that clients have begun, retries included
_EVENTS_MAX: Final = 2_000_000  # in each wait after the faults end; more means that the cluster never settles


@dataclass(frozen=True, slots=True)
class SimPlan:
    """All parameters of one run: seed, length, cluster size, settings, faults and workloads."""

    seed: int
    steps: int  # events until all faults end
    nodes: int
    settings: SimSettings
    swarm: FaultMix
    mix: KvMix
    left_out: frozenset[int] = frozenset()  # numbers of faults
    topics: bool = False  # producers and consumers of a topic run too
    files: FileMix | None = None  # programs use files/ too
    snapshots: bool = False  # are taken, read and deleted too; it needs `files`
    locks: LockMix | None = None  # programs lock files too; it needs `files`


@dataclass(slots=True)
class SimResult:
    seed: int
    check: str = ""  # which check failed; empty: none
    message: str = ""
    faults: list[tuple[int, str]] = field(default_factory=list)
    events: int = 0
    committed: int = 0
    operations: int = 0
    terms: int = 0
    virtual_ns: int = 0
    figures: dict[str, int] = field(default_factory=dict)  # of delegations, snapshots and locks
    transcript: str = ""  # its hash

    @property
    def failed(self) -> bool:
        return bool(self.check)


def plan(
    seed: int,
    steps: int,
    nodes: int = 0,
    topics: bool = False,
    files: bool = False,
    snapshots: bool = False,
    locks: bool = False,
    writers: bool = False,
) -> SimPlan:
    """Derives the parameters of a run from `seed`.

    If `nodes` is 0, the seed also chooses the cluster's size. `snapshots` and `locks` imply `files`, and
    `writers` implies `locks`.
    """
    locks = locks or writers
    files = files or snapshots or locks
    rng = RandomStreams(seed).stream("swarm")
    drawn_nodes = rng.choice((1, 3, 3, 3, 5))
    kinds = tuple(kind for kind in KINDS if rng.random() < 0.4)
    if seed % 4 == 0:  # not drawn from `rng`, which would change the run of every known seed
        kinds += (UPGRADE,)
    swarm = FaultMix(kinds, int(log_uniform(rng, 80 * MS, 3 * SECOND)))
    settings = _settings(rng, is_busy=seed % 5 == 0)
    mix = KvMix(clients=1, readers=0, think_ns=SECOND) if topics or files else _mix(rng)
    if not files:
        return SimPlan(seed, steps, nodes or drawn_nodes, settings, swarm, mix, topics=topics)
    # A node alone has no delegations, and getting one takes a second without faults.
    swarm = FaultMix(kinds + ("exile",) * rng.choice((0, 4, 10)), swarm.gap_ns + SECOND // 2, voters_min=2)
    nodes = max(nodes or drawn_nodes, 3)
    with_files = SimPlan(seed, steps, nodes, settings, swarm, mix, topics=topics, files=_file_mix(rng))
    if locks:
        with_files = _with_locks(with_files, RandomStreams(seed).stream("lock mix"))
    if writers:
        exiles = replace(swarm, kinds=swarm.kinds + ("exile",) * 6)
        with_files = replace(with_files, swarm=exiles, files=WRITERS_FILES, locks=WRITERS_LOCKS)
    if not snapshots:
        return with_files
    upgrades = (UPGRADE,) * 8 if UPGRADE in kinds else ()
    kinds = swarm.kinds + ("crash_in_deletion",) * rng.choice((2, 6)) + upgrades
    mix = KvMix(clients=2, readers=0, think_ns=200 * MS, lease=15)
    return replace(with_files, swarm=replace(swarm, kinds=kinds), mix=mix, snapshots=True)


def _settings(rng: random.Random, *, is_busy: bool) -> SimSettings:
    """Draws random settings. With `is_busy`, leaders always defer appends until the next tick."""
    segment_bytes = rng.choice((32, 64, 256)) * KIB
    # In proportion to the segments, as the real bounds are: what is written at once fits into one.
    limits = RaftLimits(
        append_bytes_max=segment_bytes // 16,
        inflight_messages_max=rng.choice((1, 4, 256)),
        inflight_bytes_max=segment_bytes // 4,
        uncommitted_bytes_max=segment_bytes // 4,
    )
    raft = functools.partial(Raft, limits=limits._replace(busy_commits=0) if is_busy else limits)
    quality = LinkQuality(
        delay_mean_ns=int(log_uniform(rng, MS // 10, 30 * MS)),
        drop=rng.choice((0.0, 0.0, 0.01, 0.1)),
        duplicate=rng.choice((0.0, 0.0, 0.05)),
        hold=rng.choice((0.0, 0.0, 0.01)),
        ordered=rng.random() < 0.7,
    )
    return SimSettings(
        segment_bytes,
        keep_entries=rng.choice((0, 10, 100, 1_000)),
        sync_ns=int(log_uniform(rng, MS // 5, 30 * MS)),
        flush_ns=int(log_uniform(rng, 20 * MS, SECOND)),
        transfer_ns=int(log_uniform(rng, 10 * MS, SECOND)),
        proposal_timeout_ms=rng.choice((500, 3_000, 10_000)),
        quality=quality,
        make_raft=raft,
        make_replica=functools.partial(Replica, batch_bytes=segment_bytes // 16),
    )


def _mix(rng: random.Random) -> KvMix:
    return KvMix(
        clients=rng.choice((2, 4, 8)),
        registers=rng.choice((1, 3)),
        names=rng.choice((2, 4)),
        think_ns=int(log_uniform(rng, MS, 50 * MS)),
        dedup=rng.choice((0.0, 0.5, 1.0)),
    )


def _file_mix(rng: random.Random) -> FileMix:
    return FileMix(
        nowsync=rng.choice((0.0, 0.5, 1.0, 1.0)),
        roaming_changes=log_uniform(rng, 0.002, 0.1),
        roaming_reads=log_uniform(rng, 0.05, 1),
        think_s=log_uniform(rng, 0.02, 0.3),
    )


def _with_locks(chosen: SimPlan, rng: random.Random) -> SimPlan:
    """Adds lock programs to a plan with files, and slows the other programs to leave them more steps."""
    assert chosen.files is not None
    mix = LockMix(
        roaming=log_uniform(rng, 0.05, 1),
        reading=rng.choice((0.2, 0.5, 0.9)),
        waiting=rng.choice((0.0, 0.5, 0.5, 1.0)),
        think_s=log_uniform(rng, 0.2, 3),
    )
    return replace(chosen, files=replace(chosen.files, think_s=1.0), locks=mix)


def run(
    plan: SimPlan, sink: Sink | None = None, watch: Callable[[SimCluster], object] | None = None
) -> SimResult:
    """Runs a plan, and returns its result.

    `sink` gets each line of the transcript, and `watch` is called every 1,000 events.
    """
    simulation = Simulation(plan, sink)
    result = SimResult(plan.seed)
    try:
        simulation.trouble(watch)
        simulation.peace()
    except Violation as violation:
        result.check = violation.check
        result.message = str(violation)
    except AssertionError:
        # An assertion in the code under test, which would have stopped its node.
        result.check = "assertion"
        result.message = traceback.format_exc(limit=-8)
    except Exception, SimulatedCrash:
        result.check = "exception"
        result.message = traceback.format_exc(limit=-12)
    finally:
        simulation.report(result)
        simulation.topics.close()
        simulation.cluster.close()
    return result


class Simulation:
    """One run: its cluster, faults and workloads. Tests use it directly to inspect a run in progress."""

    def __init__(self, plan: SimPlan, sink: Sink | None = None) -> None:
        self.plan = plan
        streams = RandomStreams(plan.seed)
        self.cluster = SimCluster(streams, plan.settings, plan.nodes, sink)
        self.faults = FaultInjector(self.cluster, streams, plan.swarm, plan.left_out)
        self.workload = KvWorkload(self.cluster, streams, plan.mix)
        self.topics = TopicWorkload(self.cluster, streams)
        self.files = FileWorkload(self.cluster, streams, plan.files or FileMix())
        self.snapshots = SnapshotWorkload(self.cluster, streams, self.files)
        self.locks = LockWorkload(self.cluster, streams, self.files, plan.locks or LockMix())
        self.writers = WriterWorkload(self.cluster, streams, self.files)
        self.cluster.trace(
            f"seed {plan.seed} nodes {plan.nodes} faults {','.join(plan.swarm.kinds)} "
            f"every {plan.swarm.gap_ns // MS} ms"
        )

    def trouble(self, watch: Callable[[SimCluster], object] | None = None) -> None:
        """Starts the workloads, and runs the plan's steps with faults."""
        self.faults.start()
        self.workload.start()
        if self.plan.topics:
            self.topics.start()
        if self.plan.snapshots:
            self.snapshots.start()
        if self.plan.locks:
            self.locks.start()
        if self.files.mix.writers:
            self.writers.start()
        if self.plan.files:
            self.files.start()
        scheduler = self.cluster.scheduler
        while scheduler.events < self.plan.steps:
            if scheduler.step() is None:
                return
            if watch is not None and scheduler.events % 1_000 == 0:
                watch(self.cluster)

    def peace(self) -> None:
        """Heals all faults, checks that the cluster recovers in time, and runs the final checks."""
        self.faults.heal()
        self._until("leader", LEADER_WITHIN_NS, self._has_leader)
        self.workload.stop()
        self.files.stop()
        self.snapshots.stop()
        self._until("answers", ANSWERED_WITHIN_NS, lambda: not self.workload.busy)
        self.topics.stop()
        self._until("topics", 10 * ANSWERED_WITHIN_NS, lambda: not self.topics.busy)
        self._until("files", ANSWERED_WITHIN_NS, lambda: not self.files.busy)
        self._until("locks", ANSWERED_WITHIN_NS, lambda: not self.locks.busy)
        self._until("writers", ANSWERED_WITHIN_NS, lambda: not self.writers.busy)
        self._probe()
        if UPGRADE in self.plan.swarm.kinds:
            self._until("level", ANSWERED_WITHIN_NS, self._has_newest_level)
        self._until("convergence", ANSWERED_WITHIN_NS, self._converged)
        self.workload.check()
        if self.plan.topics:
            self.topics.check()
        if self.plan.files:
            self.files.check()
        if self.files.mix.writers:
            self.writers.check()
        if self.plan.snapshots:
            self.snapshots.check_kept()
            self.snapshots.delete_all()
            self._until(
                "snapshots", ANSWERED_WITHIN_NS, lambda: self.snapshots.is_empty and self._converged()
            )
            self.snapshots.check_gone()

    def _until(self, what: str, within_ns: int, holds: Callable[[], bool]) -> None:
        """Runs until `holds`. Raises the Violation `liveness-WHAT` if that takes longer than `within_ns`."""
        scheduler = self.cluster.scheduler
        deadline = scheduler.now_ns + within_ns
        for _ in range(_EVENTS_MAX):
            if holds():
                return
            if scheduler.now_ns > deadline or scheduler.step() is None:
                break
        states = [f"node {process.node}: {process.described()}" for process in self.cluster.processes()]
        raise Violation(
            f"liveness-{what}",
            f"not within {within_ns // SECOND} s after all faults ended; " + "; ".join(states),
        )

    def _has_leader(self) -> bool:
        leader = self.cluster.leader()
        return leader is not None and leader.raft.as_leader().committed_in_term

    def _probe(self) -> None:
        """Checks that a write and a read succeed on every member."""
        waiting: set[tuple[str, int]] = set()  # each unanswered probe, as its kind and its node
        for process in self.cluster.members():
            self._probe_write(process, waiting)
            self._probe_read(process, waiting)

        def answered() -> bool:
            """Returns whether all members have answered. A node that was removed meanwhile does not count."""
            members = {process.node for process in self.cluster.members()}
            return not any(node in members for _, node in waiting)

        self._until("probe", ANSWERED_WITHIN_NS, answered)

    def _probe_write(self, process: SimProcess, waiting: set[tuple[str, int]]) -> None:
        probe = "write", process.node
        waiting.add(probe)

        def ended(result: object) -> None:
            if isinstance(result, Exception):  # a short time limit can pass on a slow network
                self._probe_write(process, waiting)
            else:
                waiting.discard(probe)

        command, _ = process.engine.txn_command([], [types.put(b"probe/%d" % process.node, b"")])
        process.do(client_requests.submit, process, command, ended)

    def _probe_read(self, process: SimProcess, waiting: set[tuple[str, int]]) -> None:
        probe = "read", process.node
        waiting.add(probe)
        process.do(
            client_requests.read,
            process,
            lambda engine: None,
            lambda seen, revision: waiting.discard(probe),
            lambda: self._probe_read(process, waiting),
        )

    def _has_newest_level(self) -> bool:
        """Returns whether all members have reached the newest feature level.

        Also returns True where the level cannot rise: on a single node, or in a joint configuration that
        waits for its operator.
        """
        members = self.cluster.members()
        configuration = self.cluster.newest_configuration()
        if len(members) == 1 or (configuration.outgoing and not configuration.auto_leave):
            return True
        return all(member.engine.level == levels.KNOWN for member in members)

    def _converged(self) -> bool:
        """Whether every member has applied all committed entries, and written them to its state database."""
        commit = self.cluster.invariants.commit
        members = self.cluster.members()
        return all(
            member.engine.revision == commit == member.machine.state.applied_index for member in members
        )

    def report(self, result: SimResult) -> None:
        cluster = self.cluster
        result.faults = self.faults.done
        result.events = cluster.scheduler.events
        result.virtual_ns = cluster.scheduler.now_ns
        result.committed = cluster.invariants.commit
        result.operations = self.workload.operations() + len(self.topics.published) + len(self.files.history)
        figures = self.files.figures() + self.snapshots.figures + self.locks.all_figures()
        result.figures = figures + self.writers.figures
        result.terms = len(cluster.invariants.leaders)
        result.transcript = cluster.transcript_hash()


def shrink(
    failing: SimPlan,
    progress: Callable[[int, int], object] | None = None,
    runner: Callable[[SimPlan], SimResult] = run,
) -> tuple[SimPlan, SimResult]:
    """Minimizes a failing run by ddmin: omits ever smaller groups of faults while the same check fails.

    `progress` gets how many faults are left and how many runs it took.
    """
    best = runner(failing)
    assert best.failed, "only a run that fails can be shrunk"
    left_out = failing.left_out
    remaining = [number for number, _ in best.faults]
    runs = 1
    size = len(remaining)
    while size >= 1:
        at = 0
        while at < len(remaining):
            trial = replace(failing, left_out=left_out | frozenset(remaining[at : at + size]))
            result = runner(trial)
            runs += 1
            if result.check == best.check and len(result.faults) < len(best.faults):
                best = result
                left_out = trial.left_out
                remaining = [number for number, _ in result.faults]
            else:
                at += size
            if progress is not None:
                progress(len(remaining), runs)
        size = size // 2 if size > 1 else 0
    return replace(failing, left_out=left_out), best


def describe(plan: SimPlan) -> list[tuple[str, Any]]:
    """Returns the main parameters of a plan as (label, value) rows for display."""
    settings = plan.settings
    mix = plan.mix
    return [
        ("nodes", plan.nodes),
        ("kinds of fault", ", ".join(plan.swarm.kinds) or "none"),
        ("a fault every", f"{plan.swarm.gap_ns // MS} ms"),
        ("clients", mix.clients),
        ("sync takes", f"{settings.sync_ns / MS:.1f} ms"),
        ("message takes", f"{settings.quality.delay_mean_ns / MS:.1f} ms"),
        ("dropped", f"{settings.quality.drop:.0%}"),
        ("log kept", settings.keep_entries),
    ]
