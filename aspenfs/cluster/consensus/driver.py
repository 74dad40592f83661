"""Connects this node's replica to the real log, state machine and network, and runs its loop.

Belongs here: `ReplicaOwner` in terms of WAL frames, evaluation and messages; terms and configurations by
index, for the state database; the tasks that pump and tick; the core's state for the rest of the daemon. Not
here: the Store port, threads and failures (`store/`), sockets (`peers/`).

All methods belong to the loop's thread. Other threads may use `meta_at` and `ticket`, which read values that
the loop replaces as a whole.
"""

import logging
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final, Protocol, cast

import msgpack
import trio

from aspenfs import errors
from aspenfs.cluster.consensus.large_entries import evaluate_in_thread
from aspenfs.cluster.consensus.pending_entries import PendingEntries
from aspenfs.cluster.raft.configuration_changes import read_configuration
from aspenfs.cluster.raft.messages import HEADER, Message
from aspenfs.cluster.raft.node import Raft
from aspenfs.cluster.raft.progress import ProgressView
from aspenfs.cluster.raft.reads import Scope
from aspenfs.cluster.raft.replica import EntryNotReady, Replica
from aspenfs.cluster.raft.types import Configuration, Done, Entry, EntryKind, HardState, Role, StatePosition
from aspenfs.cluster.state.applier import Applier
from aspenfs.cluster.state.read_view import CONFIGURATION, TERM
from aspenfs.cluster.wal.log import Wal, WalFrameKind
from aspenfs.cluster.wal.syncer import Syncer
from aspenfs.host.loop.kernel_timer import run_with_pauses
from aspenfs.host.loop.shared_timer import poll
from aspenfs.limits import RAFT_DEFER_MS, TICK_MS
from aspenfs.monitoring.histogram import Histogram
from aspenfs.state_machine import commands, levels
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.patience import PATIENCE, is_patient
from aspenfs.state_machine.schema import RowSchema
from aspenfs.state_machine.state import Outcome, nothing_changed

logger = logging.getLogger(__name__)


_IDLE_TICK_SECONDS = 0.25  # a node alone sends no heartbeats
_VOTE_BYTES = 8
_PROPOSAL: Final = int(EntryKind.PROPOSAL)

SinceIndex = tuple[int, Any]  # an index, and the value that holds from it on


class RaftNetwork(Protocol):
    """The port through which Raft messages are sent; `PeerNetwork` implements it."""

    def send(self, to: int, message: Message) -> None: ...

    def flush(self) -> None:
        """Transmits the buffered messages; called before entries are evaluated, and after each turn."""


class _NoNetwork:
    """The network of a node without peers."""

    def send(self, to: int, message: Message) -> None:
        logger.debug("no network: message to=%d dropped", to)

    def flush(self) -> None:
        pass


class _Waiter:
    """The result of one request to the replica, for one task. Cheaper than a `trio.Event`."""

    _task: trio.lowlevel.Task | None = None
    _is_resolved = False

    def resolve(self, result: object) -> None:
        self._result = result
        self._is_resolved = True
        if self._task is not None:
            trio.lowlevel.reschedule(self._task)

    async def wait(self) -> object:
        if not self._is_resolved:
            self._task = trio.lowlevel.current_task()
            await trio.lowlevel.wait_task_rescheduled(self._abort)
        return self._result

    def _abort(self, _: object) -> trio.lowlevel.Abort:
        self._task = None
        return trio.lowlevel.Abort.SUCCEEDED


class Consensus:
    """Owns this node's `Replica` and does its I/O. Created once the log and the state are open."""

    def __init__(
        self,
        *,
        wal: Wal,
        engine: Engine,
        applier: Applier,
        syncer: Syncer,
        failed: Callable[[BaseException], object],
        terms: Iterable[SinceIndex],
        configuration: Configuration,
        schema: RowSchema,
    ) -> None:
        """`terms`: (first index, term) pairs of the log. `failed` receives errors that stop the node."""
        self._wal = wal
        self._engine = engine
        self._applier = applier
        self._syncer = syncer
        self._failed = failed
        self._schema = schema
        self._terms: tuple[SinceIndex, ...] = tuple(terms) or ((0, 0),)
        self._configurations: tuple[SinceIndex, ...] = ((0, configuration),)
        self.ticket = 0  # of the last write; a sync covers the writes before its start
        self._network: RaftNetwork = _NoNetwork()
        self.replica: Replica
        self._waiting: trio.lowlevel.Task | None = None  # the task of `_pump`, while it sleeps
        self._nursery: trio.Nursery | None = None  # while `run` runs
        # By index: the result of `evaluate_in_thread`, until `apply` gets the entry again and takes it.
        self._large: dict[int, Outcome | None] = {}
        self._awake = False  # `wake` was called since the last pump
        self.commits = Histogram()  # from this node's proposal to its result
        self._read_waits = 0
        self._next_request_s = 0.0  # for `request_commits`
        # Observers. Those of `unreadable` may be called in the middle of applying an entry.
        self.unreadable: Final[list[Callable[[errors.Corrupt], object]]] = []
        self.state_wanted: Final[list[Callable[[StatePosition, int], object]]] = []
        self.configuration_changed: Final[list[Callable[[Configuration], object]]] = []
        # Whether this turn has requested a sync, and has buffered messages. `_start_io` starts both.
        self._sync_due = False
        self._has_messages = False
        self.run_inline = True  # no task runs, so `wake` pumps by itself

    def start(
        self,
        raft: Raft,
        monotonic_ns: Callable[[], int],
        incarnation: int,
        make_replica: Callable[..., Replica] = Replica,
    ) -> Replica:
        """Creates the replica, once the log is replayed."""
        self._pending = PendingEntries(raft.node_id, self._engine.is_shown, self._schema)
        self._monotonic_ns = monotonic_ns
        self.replica = make_replica(raft, self, monotonic_ns, incarnation=incarnation)
        return self.replica

    def connect(self, network: RaftNetwork) -> None:
        """Sends over `network` from now on. A node has none until it listens for peers."""
        self._network = network

    def report_unreadable(self, error: errors.Corrupt) -> None:
        """Notifies the observers that the state is damaged."""
        for notify in self.unreadable:
            notify(error)

    def retire(self) -> None:
        """Gives up the read lease before this node stops, so that no commit waits for its end."""
        self._guarded(self.replica.reads.retire)

    # --- tasks ---

    async def run(self) -> None:
        """Pumps after each `wake`, and ticks, until cancelled."""
        self.run_inline = False
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._pump)
                nursery.start_soon(self._tick)
                self._nursery = nursery
        finally:
            self.run_inline = True
            self._nursery = None

    def wake(self) -> None:
        """Schedules a pump, which runs when all tasks that are ready have had their turn."""
        if self.run_inline:
            self.replica.pump()
            self._network.flush()
        elif not self._awake:
            self._awake = True
            if self._waiting is not None:
                trio.lowlevel.reschedule(self._waiting)
                self._waiting = None

    async def _pump(self) -> None:
        while True:
            if self._awake:
                await trio.lowlevel.checkpoint()
            else:
                self._waiting = trio.lowlevel.current_task()
                await trio.lowlevel.wait_task_rescheduled(self._not_waiting)
            self._awake = False
            self._guarded(self.replica.pump)

    def _not_waiting(self, _: object) -> trio.lowlevel.Abort:
        self._waiting = None
        return trio.lowlevel.Abort.SUCCEEDED

    async def _tick(self) -> None:
        while True:
            if self.replica.alone:
                await poll(_IDLE_TICK_SECONDS, lambda: not self.replica.alone)
            else:
                await run_with_pauses(self._ticks())

    def _ticks(self) -> Iterator[float]:
        """Ticks until this node is alone, and yields each pause in seconds.

        Between two ticks, a busy leader sends its deferred appends every RAFT_DEFER_MS.
        """
        while not self.replica.alone:
            due = trio.current_time() + TICK_MS / 1000
            while self.replica.is_deferring and trio.current_time() + RAFT_DEFER_MS / 1000 < due:
                yield RAFT_DEFER_MS / 1000
                self._guarded(self.replica.send_deferred)
            yield due - trio.current_time()
            self._guarded(self.replica.tick)

    def _guarded(self, act: Callable[[], object]) -> None:
        """Runs one turn of the replica. Any exception stops the node, since the turn may be half done."""
        try:
            act()
        except Exception as error:
            self._failed(error)
            return
        self._start_io()

    def _start_io(self) -> None:
        """Flushes the messages, then requests a due sync; in that order, because remote syncs end later."""
        self._has_messages = False
        self._network.flush()
        if self._sync_due:
            self._sync_due = False
            self._syncer.request()

    def receive(self, sender: int, messages: Sequence[Message]) -> None:
        """Handles messages of the authenticated `sender`, and drops any that name another sender."""
        try:
            for message in messages:
                if message.sender == sender:
                    self.replica.receive(message)
        except errors.EntriesLost as error:
            self._failed(error)
            return
        except errors.AspenError as error:
            logger.info("a message was refused: %s", error)
        except Exception as error:
            self._failed(error)
            return
        # Pump at once: the messages came in one frame, and another turn of the loop would add latency.
        self._guarded(self.replica.pump)

    def unreachable(self, node: int) -> None:
        """Reports to Raft that messages to `node` were lost."""
        self.replica.raft.report_unreachable(node)
        self.wake()

    def synced(self, ticket: int, index: int) -> None:
        """Reports to the replica that all writes up to `ticket` and entries up to `index` are durable."""
        self._guarded(lambda: self.replica.synced(ticket, index))

    # --- proposing ---

    async def propose(self, command: Command, encoded: bytes, origin: object) -> object:
        """Returns this node's result of the committed command, which may be an AspenError.

        After a cancellation the command may still be applied.
        """
        waiter = self._new_waiter()
        self.submit(command, encoded, origin, waiter.resolve, PATIENCE.get().lasts)
        return await waiter.wait()

    def submit(
        self,
        command: Command,
        encoded: bytes,
        origin: object,
        done: Done,
        patience: Callable[[], bool] | None = None,
    ) -> None:
        """As `propose`, but calls `done` with the result. Must not be called while an entry is applied."""
        is_idle = self.replica.is_idle
        began_ns = self._monotonic_ns()

        def count(result: object) -> None:
            self.commits.note(self._monotonic_ns() - began_ns, isinstance(result, errors.ClusterError))
            done(result)

        self.replica.propose(
            encoded, (command, origin), count, repeatable=command.dedup is not None, patience=patience
        )
        if is_idle:
            self._guarded(self.replica.pump)  # saves a turn of the loop; there is no batch to wait for
        else:
            self.wake()

    def raise_level(self, known: Callable[[int], int]) -> bool:
        """Proposes the highest feature level that all members support; False if it is in effect already.

        `known(node)` is a member's highest level. Raises NotLeader, or Busy during a change of the
        configuration.
        """
        level = min(map(known, self.configuration.members))
        if level <= self._engine.level:
            return False
        self.replica.propose_to_members(commands.encode(self._engine.level_command(level)))
        return True

    async def read_index(self, inodes: Scope = None) -> int:
        """Waits until a local read of `inodes` is linearizable, and returns that index. Raises NoQuorum."""
        self._read_waits += 1
        while True:
            waiter = self._new_waiter()
            self.replica.read(waiter.resolve, inodes)
            self.wake()
            index = await waiter.wait()
            if not (isinstance(index, errors.NoQuorum) and is_patient()):
                break
        if isinstance(index, errors.AspenError):
            raise index.with_traceback(None)
        assert isinstance(index, int)
        return index

    def request_commits(self) -> None:
        """Makes a busy leader send its next commits to this node at once, as it does for a reader."""
        if self.replica.raft.leadership is None and trio.current_time() >= self._next_request_s:
            self._next_request_s = trio.current_time() + RAFT_DEFER_MS / 1000 / 2
            self.replica.read(lambda index: None)
            self.wake()

    def _new_waiter(self) -> _Waiter:
        if self.run_inline:
            raise errors.NoQuorum("cannot reach a quorum: this node is not running")
        return _Waiter()

    # --- `ReplicaOwner`, where these methods are documented ---

    @property
    def revision(self) -> int:
        return self._engine.revision

    @property
    def supports_read_leases(self) -> bool:
        return self._engine.level >= levels.READ_LEASES

    def affects(self, entry: Entry, scope: Scope) -> bool:
        return self._pending.affects(entry, scope)

    def write(
        self, truncate_after: int | None, entries: Sequence[Entry], hard_state: HardState | None
    ) -> int:
        wal = self._wal
        if truncate_after is not None and truncate_after < wal.last_index:
            wal.truncate_after(truncate_after)
        frames: list[tuple[int, int, int, bytes]] = []
        if hard_state is not None:
            vote = hard_state.vote.to_bytes(_VOTE_BYTES, "little")
            frames.append((int(WalFrameKind.HARD_STATE), hard_state.term, 0, vote))
        frames += [(kind, term, index, data) for term, index, kind, data in entries]
        wal.append_many(frames)
        noted_term = 0
        for term, index, _, _ in entries:
            if term != noted_term:
                self.note_term(index, term)
                noted_term = term
        self.ticket += 1
        return self.ticket

    def request_sync(self) -> None:
        if self.run_inline:
            return  # without threads the store syncs explicitly
        self._sync_due = True

    def send(self, to: int, message: Message) -> None:
        self._has_messages = True
        self._network.send(to, message)

    def apply(self, entry: Entry, context: object) -> object:
        """Evaluates a committed entry, queues its effects for the state database, and returns its result.

        A large entry comes twice. The first time it starts a thread and raises EntryNotReady; the second
        time it takes the thread's outcome.
        """
        if self._has_messages or self._sync_due:
            self._start_io()  # the disk and the other members work while this node evaluates
        data = entry.data
        command = self._pending.take(entry)
        if not data:  # the empty entry with which a leader begins its term, or leaves
            self._accept(entry.index, nothing_changed(None))
            return None
        origin: object = None
        if context is not None:  # this node's own proposal, see `submit`
            command, origin = cast("tuple[Command, object]", context)
        elif command is None:
            try:
                command = commands.decode(data[HEADER.size :] if entry.kind == _PROPOSAL else data)
            except errors.InvalidArgument as error:
                # Every node of every release refuses these bytes, so the entry changes nothing anywhere.
                logger.error("index=%d invalid command: %s", entry.index, error)
                self._accept(entry.index, nothing_changed(error))
                return error
        outcome = None
        if command.kind == commands.CHECKPOINT:
            self._applier.checkpoint(entry.index)
        elif commands.may_take_long(command):
            if entry.index not in self._large and self._nursery and self._engine.is_large(command):
                self._nursery.start_soon(self._evaluate_large, entry.index, command, self._large)
                raise EntryNotReady
            outcome = self._large.pop(entry.index, None)
            self.replica.before_long_entry()
            self._start_io()
        try:
            if outcome is None:
                index, outcome = self._engine.submit(command, origin)
            else:
                index = entry.index
                self._engine.accept(index, outcome, origin)
        except errors.Corrupt as error:
            self.report_unreadable(error)
            raise
        assert index == entry.index, f"entry {entry.index} evaluated as {index}"
        self._applier.add(index, outcome.effects)
        return outcome.result

    async def _evaluate_large(self, index: int, command: Command, large: dict[int, Outcome | None]) -> None:
        """Evaluates a large entry in a thread, stores its outcome in `large`, and lets the replica go on.

        `large` is `_large` as it was at the start. If a state transfer replaces the state meanwhile, `rebase`
        makes a new dict, so the outcome for the former state is never used.
        """
        try:
            large[index] = await evaluate_in_thread(self._engine, self._applier.state, command)
        except Exception as error:
            self._failed(error)
            return
        finally:
            self.replica.raft.continue_apply()
        self._guarded(self.replica.pump)

    def _accept(self, index: int, outcome: Outcome) -> None:
        self._engine.accept(index, outcome)
        self._applier.add(index, outcome.effects)

    def apply_configuration(self, entry: Entry, configuration: Configuration) -> None:
        self._configurations = (*self._configurations, (entry.index, configuration))
        self._accept(entry.index, nothing_changed(None))
        logger.info(
            "index=%d configuration voters=%s outgoing=%s learners=%s",
            entry.index,
            list(configuration.voters),
            list(configuration.outgoing),
            list(configuration.learners),
        )
        for notify in self.configuration_changed:
            notify(configuration)

    def committed(self, index: int) -> None:
        self._engine.committed_to(index)

    def fetch_state(self, position: StatePosition, leader: int) -> None:
        assert self.state_wanted, "nobody fetches state transfers here"
        for fetch in self.state_wanted:
            fetch(position, leader)

    # --- terms and configurations by index ---

    def note_term(self, index: int, term: int) -> None:
        """Records that the entries from `index` on are of `term`."""
        last_start, last_term = self._terms[-1]
        if last_start < index and last_term == term:
            return
        earlier_terms = tuple(change for change in self._terms if change[0] < index)
        self._terms = (*earlier_terms, (index, term))

    def term_at(self, index: int) -> int:
        return int(_at(self._terms, index))

    def meta_at(self, index: int) -> Mapping[str, bytes]:
        """Returns the encoded term and configuration at `index`, for the state database. Thread-safe."""
        return {
            TERM: self.term_at(index).to_bytes(8, "big"),
            CONFIGURATION: encode_configuration(_at(self._configurations, index)),
        }

    def state_is_at(self, index: int) -> None:
        """Records that the state database includes the entries up to `index`."""
        configuration: Configuration = _at(self._configurations, index)
        self._terms = _since(self._terms, index)
        self._configurations = _since(self._configurations, index)
        self.replica.state_is_at(StatePosition(index, self.term_at(index), configuration))

    def rebase(self, position: StatePosition, *, keeps_log: bool) -> None:
        """Records that a state transfer has replaced the state; `keeps_log`: the log continues from it."""
        self._pending.clear()
        self._large = {}
        later = tuple(change for change in self._terms if change[0] > position.index)
        self._terms = ((position.index, position.term), *(later if keeps_log else ()))
        self._configurations = ((position.index, position.configuration),)
        for notify in self.configuration_changed:
            notify(position.configuration)

    def prepare_restore(self, position: StatePosition) -> bool:
        """Prepares the core for a fetched state. Returns False if the caller must empty the log."""
        self.replica.raft.prepare_restore(position)
        return self.replica.raft.keeps_log(position)

    # --- the state of the core ---

    @property
    def node_id(self) -> int:
        return self.replica.raft.node_id

    @property
    def term(self) -> int:
        return self.replica.raft.term

    @property
    def leader(self) -> int:
        """The leader's id, or 0 if none is known."""
        return self.replica.raft.leader

    @property
    def configuration(self) -> Configuration:
        return self.replica.raft.configuration

    @property
    def last_index(self) -> int:
        return self.replica.raft.last_index

    @property
    def commit(self) -> int:
        return self.replica.raft.commit

    @property
    def persisted(self) -> int:
        """The index up to which this node's log is durable."""
        return self.replica.raft.log.persisted

    def progress(self) -> dict[int, ProgressView]:
        """Returns the replication progress of each member; empty unless this node leads."""
        return self.replica.raft.progress()

    @property
    def leading(self) -> bool:
        return self.replica.raft.role is Role.LEADER

    def status(self) -> dict[str, int | str]:
        raft = self.replica.raft
        leases = raft.leadership.leases if raft.leadership else None
        return {
            "role": raft.role.name.lower().replace("_", "-"),
            "term": raft.term,
            "leader": raft.leader,
            "log_last": raft.last_index,
            "log_committed": raft.commit,
            "read_waits_total": self._read_waits,
            "read_lease_held": int(self.replica.reads.has_read_lease()),
            "read_leases_granted": len(leases.holders) if leases else 0,
            "read_leases_paused": sum(map(leases.is_paused, raft.configuration.members)) if leases else 0,
        }


def _at(changes: Sequence[SinceIndex], index: int) -> Any:
    """Returns the value in effect at `index`; for an index before all changes, the first value."""
    _, value = changes[_in_effect(changes, index)]
    return value


def _in_effect(changes: Sequence[SinceIndex], index: int) -> int:
    """Returns the position of the last change up to `index`, or 0 if all are later."""
    return max(0, bisect_right(changes, index, key=lambda change: change[0]) - 1)


def _since(changes: tuple[SinceIndex, ...], index: int) -> tuple[SinceIndex, ...]:
    """Drops the changes that are superseded at `index`."""
    first = _in_effect(changes, index)
    return changes[first:] if first else changes


def encode_configuration(configuration: Configuration) -> bytes:
    packed: bytes = msgpack.packb(tuple(configuration))
    return packed


def decode_configuration(data: bytes) -> Configuration:
    """Decodes a stored configuration. Raises ValueError or InvalidArgument if the bytes are damaged."""
    return read_configuration(msgpack.unpackb(data))
