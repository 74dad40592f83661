"""One run of a simulated node, from start to crash: the real replica, Raft core, state machine and log.

It implements recovery from disk, the event loop, `ReplicaOwner` and state transfers, and reports each effect
to the `Invariants`. State that outlives the process is in `machine.py`; client calls are in
`client_requests.py`.

Every call into a process goes through `SimProcess.do`, which stands in for the daemon's loop: a paused
process runs it later, a dead one never. An exception that would stop the daemon ends the process; any other
ends the simulation.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, cast

from aspenfs.cluster.consensus.driver import Consensus
from aspenfs.cluster.raft.messages import CAMPAIGN_TRANSFER, Message, MessageType
from aspenfs.cluster.raft.node import Raft
from aspenfs.cluster.raft.types import Configuration, Entry, EntryKind, HardState, Role, StatePosition
from aspenfs.cluster.state import recovery
from aspenfs.cluster.state.applier import Applier
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.read_view import TERM
from aspenfs.cluster.wal.log import Wal
from aspenfs.cluster.wal.syncer import Syncer
from aspenfs.errors import AspenError, Corrupt, StorageError
from aspenfs.features.files.core.schema import SCHEMA
from aspenfs.limits import TICK_MS
from aspenfs.state_machine import commands, levels
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.state import Effect
from aspenfs.state_machine.types import Event
from tools.simulator.clock_exchange import ClockExchange
from tools.simulator.disk import SimulatedCrash
from tools.simulator.invariants import Violation
from tools.simulator.machine import SimMachine
from tools.simulator.scheduler import MS, ScheduledEvent
from tools.simulator.state import StateImage, configuration_of, term_of
from tools.simulator.threads import SimSignal, SimTask
from tools.simulator.world import SimWorld

CLUSTER_ID: Final = bytes(range(16))
_IDLE_TICK_NS: Final = 250 * MS  # of a node alone, as `cluster/consensus/driver.py`


class _Evaluated:
    """Stands in for the daemon's `Applier`: keeps each entry's effects and events until they are reported."""

    def __init__(self) -> None:
        self.effects: dict[int, Sequence[Effect]] = {}
        self.events: dict[int, Sequence[Event]] = {}

    def add(self, index: int, effects: Sequence[Effect]) -> None:
        """Stores the effects of the entry at `index`, in place of `Applier.add`."""
        self.effects[index] = effects

    def checkpoint(self, index: int) -> None:
        """Does nothing, unlike `Applier.checkpoint`: the simulator compares the states at every entry."""

    def changed(self, index: int, events: Sequence[Event], origin: object) -> None:
        """Stores the events of the entry at `index`. It is registered as an observer of the engine."""
        self.events[index] = events


class SimProcess(Consensus):
    """One run of a node: the real `Consensus` driver on a simulated disk, network and clock."""

    def __init__(self, machine: SimMachine, world: SimWorld) -> None:
        """Recovers from the machine's disk: opens the log, checks what has survived, replays it, and builds
        the Raft core. `begin` then starts the timers.
        """
        self.machine = machine
        self.world = world
        self.node = machine.node
        self.invariants = self.world.invariants
        self.scheduler = self.world.scheduler
        self.settings = self.world.settings
        self.alive = True
        self.paused = False
        # The calls that have come during a pause, with their arguments.
        self._deferred: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._sync_number = 0  # of the sync under way: late events of earlier syncs are ignored
        self._sync_again = False  # another one was requested meanwhile
        self._disk_event: ScheduledEvent | None = None  # the end of the running disk sync
        self._when_committed: list[tuple[int, Callable[[], object]]] = []  # an index, and its callback
        self.deaths: list[Callable[[], object]] = []  # called when the process ends
        self.replaced: list[Callable[[], object]] = []  # called after a state transfer
        self.tasks: list[SimTask] = []
        self.evaluated = _Evaluated()
        state = machine.state
        wal = Wal.open(
            machine.disk, "wal", CLUSTER_ID, segment_bytes=self.settings.segment_bytes, background=False
        )
        if machine.reset_at is not None:  # it crashed while it installed a state transfer
            self.reset_log(wal, machine.reset_at)
        applied = state.applied_index
        if not wal.first_index - 1 <= applied <= wal.last_index:
            cause = f"the log has {wal.first_index} to {wal.last_index}, the state is at {applied}"
            raise Corrupt("wal", 0, cause, "see cluster/state/recovery.py")
        entries = [
            Entry(frame.term, frame.index, frame.kind, frame.payload) for frame in wal.replay(wal.first_index)
        ]
        self.engine = engine = Engine(state, machine.clock, _Entropy(machine), SimSignal, index=applied)
        engine.observe(self.evaluated.changed)
        self.wal = wal
        configuration = configuration_of(state)
        super().__init__(
            wal=wal,
            engine=engine,
            applier=cast(Applier, self.evaluated),
            syncer=cast(Syncer, self),
            failed=self._stops,
            terms=[(applied, term_of(state))],
            configuration=configuration,
            schema=SCHEMA,
        )
        self.run_inline = False
        self.state_wanted.append(self._fetch)
        self.invariants.started(
            self.node,
            wal.first_index - 1,
            entries,
            hard_state_of(wal),
            applied,
            term_of(state),
            configuration,
            0 if machine.incarnation == 1 else machine.clock.monotonic_ns(),
        )
        self.invariants.check_state(self.node, state, applied)
        self.alone_at_start = configuration == Configuration((self.node,))
        tail = recovery.replay(
            wal,
            "wal",
            cast(StateDb, state),
            engine,
            cast(Applier, self.evaluated),
            cast(Syncer, self),
            None,
            alone=self.alone_at_start,
            note_term=self.note_term,
        )
        self._report_recovered([entry for entry in entries if applied < entry.index <= engine.revision])
        self.raft = self._make_raft(configuration, tail)
        make = partial(self.settings.make_replica, proposal_timeout_ms=self.settings.proposal_timeout_ms)
        self.start(self.raft, machine.clock.monotonic_ns, machine.incarnation, make)
        self.clocks = ClockExchange(self, machine, world)
        self.replica.reads.guard_lease(self.clocks.rates.leases_allowed)
        self._quietly = not tail and not configuration.learners

    def _report_recovered(self, entries: Sequence[Entry]) -> None:
        """Reports the entries that a single node recovered from its log as committed and applied."""
        if entries:
            self.invariants.decides(self.node, entries[-1].index)
        for entry in entries:
            self.report(entry)

    def _make_raft(self, configuration: Configuration, tail: Sequence[Entry]) -> Raft:
        """Creates the Raft core from the recovered log and state, as `NodeStore` does."""
        revision = self.engine.revision
        written = hard_state_of(self.wal)
        last_term = tail[-1].term if tail else self.term_at(revision)
        # A vote belongs to its term, so it does not count if the log has a later one.
        hard = written if written.term >= last_term else HardState(last_term, 0)
        return self.settings.make_raft(
            self.node,
            configuration,
            hard_state=hard,
            entries=tail,
            base_index=revision,
            base_term=self.term_at(revision),
            applied=revision,
            random=self.machine.rng.randrange,
            fresh=self.is_fresh,
        )

    @property
    def is_fresh(self) -> bool:
        return self.machine.incarnation == 1

    def begin(self) -> None:
        self._schedule_tick()
        self._schedule_flush()
        self.clocks.begin()
        if self._only_voter():
            self.do(self._campaign)

    def _campaign(self) -> None:
        self.raft.campaign(quietly=self._quietly)
        self.report_state()
        self.replica.pump()

    def run_hooks(self) -> None:
        """Does nothing, unlike `Syncer.run_hooks`: simulated entries refer to no chunks."""

    def described(self) -> str:
        raft = self.raft
        return (
            f"term={raft.term} {raft.role.name} log={raft.last_index} commit={raft.commit} "
            f"revision={self.engine.revision} state={self.machine.state.applied_index}"
        )

    # --- the loop ---

    def do(self, action: Callable[..., object], *arguments: Any) -> None:
        """Runs `action` in this process: at once, or when it resumes, or never if it is dead."""
        if not self.alive:
            return
        if self.paused:
            self._deferred.append((action, arguments))
            return
        try:
            action(*arguments)
            if self.alive:
                self.report_state()
        except SimulatedCrash:
            self.world.down(self.node, self.machine.power)
        except StorageError as error:
            self._stops(error)
        except Violation, AssertionError:
            raise
        except AspenError as error:
            raise Violation("refused", f"node {self.node} refuses what was sent or done: {error}") from error

    def _stops(self, error: BaseException) -> None:
        """Ends the process after a StorageError, as the daemon does; raises any other error."""
        if not isinstance(error, StorageError):
            raise error
        self.world.trace(f"node {self.node} stops: {error}")
        self.world.down(self.node, power=False)

    def end(self) -> None:
        """Marks the process as dead. Its waiting clients get no answer."""
        self.alive = False
        for task in self.tasks:
            task.cancel()
        callbacks = self.deaths
        self.deaths = []
        for callback in callbacks:
            callback()

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        """Runs the deferred calls in order, with one tick for all that were missed."""
        if not self.alive or not self.paused:
            return
        self.paused = False
        deferred = self._deferred
        self._deferred = deque()
        for action, arguments in deferred:
            self.do(action, *arguments)

    def report_state(self) -> None:
        """Reports role, term, commit index and configuration to the invariants."""
        raft = self.raft
        if self.invariants.looked_at(self.node, raft.role, raft.term, raft.commit, raft.configuration):
            self.world.elected(self.node, raft.term)

    def _schedule_tick(self) -> None:
        period_ns = _IDLE_TICK_NS if self.replica.alone else TICK_MS * MS
        late = self.machine.rng.randrange(2 * MS)
        self.scheduler.after(self.machine.clock.virtual_ns(period_ns) + late, self._tick_due, "tick")

    def _tick_due(self) -> None:
        if self.paused:
            # A paused process gets a single tick when it resumes, however many it has missed.
            if all(step != self._tick_when_resumed for step, _ in self._deferred):
                self._deferred.append((self._tick_when_resumed, ()))
            return
        self._tick_when_resumed()

    def _tick_when_resumed(self) -> None:
        if not self.alive:
            return
        self.do(self._ticked)
        if self.alive:
            self._schedule_tick()

    def _ticked(self) -> None:
        if not self.replica.alone:
            self.replica.tick()

    def deliver(self, sender: int, message: Message) -> None:
        self.do(self._receive, message)

    def _receive(self, message: Message) -> None:
        raft = self.raft
        term = raft.term
        vote = raft.vote
        self.replica.receive(message)
        own_ns = self.machine.clock.monotonic_ns()
        self.invariants.received(self.node, message, raft.term, own_ns)
        if message.type == MessageType.VOTE and message.context != CAMPAIGN_TRANSFER:
            is_granted = (raft.term, raft.vote) == (message.term, message.sender)
            is_new = (raft.term, raft.vote) != (term, vote)
            if is_granted and is_new and not self._only_voter():
                self.invariants.grants(self.node, message.sender, term, own_ns)
        if raft.role is Role.LEADER:  # a follower has not written its newly committed entries yet
            self.report_state()
        self.replica.pump()

    def _only_voter(self) -> bool:
        return self.raft.configuration.voters == (self.node,) and not self.raft.configuration.outgoing

    # --- ReplicaOwner: each method is an effect, during which the process may crash ---

    def _effect(self) -> None:
        machine = self.machine
        if machine.crash_in is not None:
            machine.crash_in -= 1
            if machine.crash_in <= 0:
                raise SimulatedCrash

    def write(
        self, truncate_after: int | None, entries: Sequence[Entry], hard_state: HardState | None
    ) -> int:
        self._effect()
        if truncate_after is not None:
            self.invariants.truncates(self.node, truncate_after, self.raft.role)
        ticket = super().write(truncate_after, entries, hard_state)
        self.invariants.wrote(self.node, entries, hard_state, self.raft.role)
        self._check_release(entries)
        self._effect()
        return ticket

    def _check_release(self, entries: Sequence[Entry]) -> None:
        """Reports each entry that raises the feature level, if this machine has an older release."""
        if self.machine.knows_level < levels.KNOWN:
            for entry in entries:
                # No client proposes it, so it never comes as a PROPOSAL.
                command = entry.data if entry.kind == EntryKind.NORMAL else b""
                if command and commands.decode(command).kind == commands.LEVEL:
                    self.invariants.level_met(self.node, entry.index)

    def request(self) -> None:
        """Starts a sync of the log, or queues one if a sync is running. Stands in for `Syncer.request`."""
        if self.machine.thread.busy:
            self._sync_again = True
        else:
            self._sync_again = False
            self._sync_number += 1
            self.invariants.sync_started(self.node)
            self.machine.thread.begin(self.wal.sync)
            self._continue_sync(self._sync_number, self.ticket)

    def request_sync(self) -> None:
        self.request()

    def _continue_sync(self, number: int, ticket: int) -> None:
        """Schedules the end of the sync's next wait for the disk, or of the sync if it has no more."""
        machine = self.machine
        if machine.thread.busy:
            due = max(self.scheduler.now_ns + self.world.sync_ns(), machine.stall_until_ns)
            self._disk_event = self.scheduler.at(due, lambda: self._disk_done(number, ticket), "disk")
        else:
            self.scheduler.after(0, lambda: self.do(self._sync_ended, number, ticket), "synced")

    def end_stall(self) -> None:
        """Completes a stalled disk sync now."""
        if self._disk_event is not None and self._disk_event.action is not None:
            self.scheduler.at(self.scheduler.now_ns, self._disk_event.action, "disk")
            self._disk_event.cancel()

    def _disk_done(self, number: int, ticket: int) -> None:
        if self.alive and number == self._sync_number:
            self.machine.thread.go_on()
            self._continue_sync(number, ticket)

    def _sync_ended(self, number: int, ticket: int) -> None:
        if number != self._sync_number:
            return
        index = self.machine.thread.result()
        self._sync_number += 1
        self.invariants.sync_ended(self.node)
        self.replica.synced(ticket, index)
        if self._sync_again:
            self.request()

    def send(self, to: int, message: Message) -> None:
        self._effect()
        own_ns = self.machine.clock.monotonic_ns()
        if message.commit > self.invariants.node(self.node).commit:
            self.report_state()
        if message.type == MessageType.PRE_VOTE_RESP and not message.reject:
            has_voted_so = (self.raft.term, self.raft.vote) == (message.term, to)  # a vote may be repeated
            if not has_voted_so and not self._only_voter():
                self.invariants.grants(self.node, to, self.raft.term, own_ns)
        self.invariants.sent(self.node, message)
        self.world.network.send(self.node, to, message)

    def apply(self, entry: Entry, context: object) -> object:
        self._effect()
        self.report_state()
        result = super().apply(entry, context)
        self.report(entry)
        return result

    def report(self, entry: Entry, *, accepted: bool = False) -> None:
        """Reports an applied entry to the invariants.

        `accepted` means that a single node applied it before its commit.
        """
        effects = self.evaluated.effects.pop(entry.index, ())
        events = self.evaluated.events.pop(entry.index, ())
        if self.invariants.applies(self.node, entry, effects, accepted=accepted):
            self.world.first_applied(entry, events)

    def apply_configuration(self, entry: Entry, configuration: Configuration) -> None:
        self._effect()
        self.report_state()
        super().apply_configuration(entry, configuration)
        self.report(entry)
        if self.invariants.configurations.setdefault(entry.index, configuration) != configuration:
            raise Violation("state-machine-safety", f"node {self.node}: {configuration} at {entry.index}")

    def committed(self, index: int) -> None:
        self._effect()
        super().committed(index)
        self._run_commit_callbacks()

    def _run_commit_callbacks(self) -> None:
        committed = self.engine.committed_revision
        due = [call for index, call in self._when_committed if index <= committed]
        self._when_committed = [waiter for waiter in self._when_committed if waiter[0] > committed]
        for call in due:
            call()

    def when_committed(self, index: int, call: Callable[[], object]) -> None:
        if index <= self.engine.committed_revision:
            call()
        else:
            self._when_committed.append((index, call))

    # --- the state behind the log ---

    def _schedule_flush(self) -> None:
        self.scheduler.after(self.world.flush_ns(), lambda: self._flush_due(), "flush")

    def _flush_due(self) -> None:
        if self.alive:
            if not self.paused:
                self.do(self._flush)
            self._schedule_flush()

    def _flush(self) -> None:
        """Writes the committed effects to the state database, and trims the log up to the durable state."""
        machine = self.machine
        state = self.machine.state
        engine = self.engine
        upto = engine.committed_revision
        if upto > state.applied_index:
            self._effect()
            state.apply(engine.overlay.pending(upto), upto, self.meta_at(upto))
            engine.overlay.evict(upto)
        elif state.durable_index < upto or machine.rng.random() < 0.3:
            state.sync()
        durable = state.durable_index
        self.invariants.state_synced(self.node, durable)
        self._effect()
        if durable:
            self.state_is_at(durable)
            self.wal.trim(durable + 1)
            keep = self.settings.keep_entries
            if durable - keep > self.raft.log.compacted:
                self.raft.compact(durable - keep)

    # --- state transfers ---

    def _fetch(self, position: StatePosition, leader: int) -> None:
        delay = self.world.transfer_ns() // 4
        self.scheduler.after(delay, lambda: self.do(self._fetch_open, position, leader), "transfer")

    def _fetch_open(self, position: StatePosition, leader: int) -> None:
        source = self.world.source(leader, self.node)
        if source is None or source.state.applied_index < position.index:
            self._fetch_failed()
            return
        image = source.state.image()
        incarnation = source.incarnation
        delay = self.world.transfer_ns()
        self.scheduler.after(delay, lambda: self.do(self._fetched, image, source, incarnation), "transfer")

    def _fetched(self, image: StateImage, source: SimMachine, incarnation: int) -> None:
        if self.world.source(source.node, self.node) is source and source.incarnation == incarnation:
            self._install(image)
        else:
            self._fetch_failed()

    def _fetch_failed(self) -> None:
        self.replica.state_transfer_failed()
        self.replica.pump()

    def _install(self, image: StateImage) -> None:
        """Installs a transferred state in one durable step, and then resets the log.

        After a crash in between, the next start resets the log.
        """
        machine = self.machine
        index = image.applied_index
        term = int.from_bytes(image.meta[TERM], "big")
        if index <= self.engine.revision:
            self._fetch_failed()
            return
        self._sync_number += 1
        while machine.thread.busy:  # a sync under way ends first; the one below covers it
            machine.thread.go_on()
        self._effect()
        machine.state.become(image)
        machine.reset_at = index
        self.invariants.check_state(self.node, machine.state, index)
        self.invariants.state_synced(self.node, index)
        self._effect()
        self.reset_log(self.wal, index)
        self.invariants.state_installed(self.node, index, term)
        self._effect()
        self.engine.rebase(index)
        if self.engine.level > machine.knows_level:
            self.invariants.level_met(self.node, index)
        position = StatePosition(index, term, configuration_of(machine.state))
        self.rebase(position, keeps_log=False)
        self.world.trace(f"node {self.node} installs a state transfer of {index}")
        for notify in self.replaced:
            notify()
        self.replica.state_installed(position)
        self._run_commit_callbacks()
        self.request()  # replaces the sync that was cut short

    def reset_log(self, wal: Wal, index: int) -> None:
        if (wal.first_index, wal.last_index) != (index + 1, index):
            wal.reset(index)
        self.invariants.sync_started(self.node)
        wal.sync()
        self.invariants.sync_ended(self.node)
        self.machine.reset_at = None


class _Entropy:
    def __init__(self, machine: SimMachine) -> None:
        self._rng = machine.rng

    def random_bytes(self, size: int) -> bytes:
        return self._rng.randbytes(size)


def hard_state_of(wal: Wal) -> HardState:
    stored = wal.hard_state
    if not stored:
        return HardState(0, 0)
    term, vote = stored
    return HardState(term, int.from_bytes(vote, "little"))
