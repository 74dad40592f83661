"""Ahead: transactions that a member of a cluster answers at once, and proposes afterwards.

The caller guarantees that no other node changes the rows concerned (`filesystem/delegations.py`). An accepted
transaction is evaluated on a second overlay, which local reads see, and gets the next *position*. It leaves
the overlay when its group is applied, or when the life ends: then it is lost. See docs/design/ahead.md.

Belongs here: lives, accepting, waiting, losses. Not here: proposing (`groups.py`), the guard (`writers.py`).
"""

from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from aspenfs import errors, limits
from aspenfs.kv import commands, levels, txn, writers
from aspenfs.kv.commands import Command
from aspenfs.kv.engine import Engine
from aspenfs.kv.groups import Accepted, GroupQueue, Link
from aspenfs.kv.overlay import Overlay
from aspenfs.kv.state import Effect
from aspenfs.kv.types import Compare, Event, Operation, TxnResult
from aspenfs.kv.watch import Signal
from aspenfs.seams import Clock

PROVISIONAL: Final = 1 << 62  # plus its position: the revision of a transaction until it is applied

# Rows that all nodes add to. They are not staged, which would hide the other nodes' additions.
_REFERENCES: Final = b"f/b"
_COUNTERS: Final = _REFERENCES, b"f/u", b"f/v"
_LOSSES_MAX: Final = 1_024  # remembered for `wait`
_NS_PER_MS: Final = 1_000_000
_REVOKED: Final = "another node ended this node's delegations before its last changes were committed"
_UNKNOWN: Final = "this node's delegations were ended while it was away: its last changes may be missing"
_new = tuple.__new__


@dataclass(frozen=True, slots=True)
class Loss:
    """The end of a life. `events` lead from the rows that local reads saw to the rows as they are now."""

    error: errors.AspenError
    events: Sequence[Event]
    positions: range

    @property
    def count(self) -> int:
        """The number of lost transactions, which may be 0."""
        return len(self.positions)


class Ahead:
    """All methods run in one thread. Others may read the public attributes, and add callbacks."""

    def __init__(self, engine: Engine, node: int, clock: Clock, event_factory: Callable[[], Signal],
                 link: Link, are_chunks_refused: Callable[[], bool] = lambda: False) -> None:  # fmt: skip
        """No life begins while `are_chunks_refused`: its first large write would be lost."""
        self._are_chunks_refused = are_chunks_refused
        self._engine, self._node, self._clock, self._link = engine, node, clock, link
        self._event_factory, self._key = event_factory, writers.key_of(node)
        self._overlay = Overlay(engine.overlay)
        self._queue: GroupQueue | None = None  # during a life
        self._hide: Callable[[], None]  # ends `Engine.show`
        self._is_beginning = self._is_ending = False
        self._rests_until_ns = self._earlier_groups = 0
        self._losses: deque[tuple[range, errors.AspenError]] = deque(maxlen=_LOSSES_MAX)
        self._waiters: list[Signal] = []
        self.lease = 0  # of the present life
        self.position = 0  # of the last accepted transaction; it counts on through all lives
        self.settled = 0  # the transactions up to this position are applied locally, or lost
        self.lost_count = 0
        # Both are called synchronously, and must not change the store.
        self.accepted: list[Callable[[Sequence[Event]], object]] = []
        self.ended: list[Callable[[Loss], object]] = []

    @property
    def group_count(self) -> int:
        return self._earlier_groups + (self._queue.group_count if self._queue else 0)

    # --- lives ---

    @property
    def is_alive(self) -> bool:
        """Whether `accept` may be called. Work may still be queued when it may not: see `drain`."""
        return self._queue is not None and self._queue.abandoned is None and not self._is_ending

    @property
    def can_begin(self) -> bool:
        return (
            not (self.lease or self._is_beginning or self._link.alone or self._are_chunks_refused())
            and self._engine.level >= levels.DELEGATIONS
            and self._clock.monotonic_ns() >= self._rests_until_ns
        )

    async def begin(self, origin: object) -> None:
        """Ends this node's last life and begins one, in one commit. Observers get `origin` with its groups.

        Does nothing unless `can_begin`. Another node may end the life at once: test `is_alive`. NoQuorum.
        """
        if not self.can_begin:
            return
        self._link.check(())
        command = self._engine.life_command(self._node, self.position)
        self._is_beginning = True
        try:
            await self._execute(command)
        finally:
            self._is_beginning = False
        writer = writers.find(self._engine.overlay, self._node)
        if writer is not None and writer.lease == command.body[1]:
            self.lease, self._is_ending = writer.lease, False
            self._queue = GroupQueue(
                self._engine, self._node, self.lease, self._clock, self._event_factory, self._link
            )
            self._hide = self._engine.show(self._overlay, self.lease, origin, self._observe)
            self._link.spawn(self._queue.run)

    async def end(self) -> None:
        """Commits the accepted work, then ends this node's life, even one of an earlier process.

        After NoQuorum or a cancellation the life goes on, or ends later.
        """
        self._is_ending = True
        try:
            while self.settled < self.position:  # a concurrent call that gives up lets more work in
                await self.drain()
        finally:
            self._is_ending = False
        self._link.check(())
        if lease := self.lease:
            self.abandon(errors.Lost("this node has ended its delegations"))
            await self._wait_until(lambda: self.lease != lease)
        elif writer := writers.find(self._engine.overlay, self._node):
            with suppress(errors.LeaseNotFound):
                await self._execute(self._engine.revoke_command(writer.lease))

    def abandon(self, cause: errors.AspenError) -> None:
        """Ends the life as soon as possible. The work that is not proposed yet is lost with `cause`."""
        if self._queue is not None:
            self._queue.abandon(cause)
        self._wake()

    async def _execute(self, command: Command) -> None:
        signal, results = self._event_factory(), list[object]()

        def done(result: object) -> None:
            results.append(result)
            signal.set()

        self._link.propose(command, commands.encode(command), done)
        await signal.wait()
        if isinstance(results[0], errors.AspenError):
            raise results[0].with_traceback(None)
        self._link.check(())

    # --- accepting ---

    @property
    def has_room(self) -> bool:
        """Whether the queue is within its bounds. `accept` does not test it."""
        queue = self._queue
        return queue is None or (queue.has_room and self._overlay.bytes < limits.OVERLAY_BYTES_MAX)

    def accept(
        self, compares: Sequence[Compare], then: Sequence[Operation], fences: Sequence[Compare] = ()
    ) -> TxnResult:
        """Evaluates a transaction on rows of f/ without attributes; if it succeeds, shows and queues it.

        `compares` are tested only now. `fences` are tested again at apply, where a failure ends the life.
        NoSpace, TxnTooLarge and all other errors leave no trace.
        """
        queue = self._queue
        assert queue is not None, "no life"
        self._link.check(then)
        size_bytes = commands.check_accepted(fences, then)
        position = self.position + 1
        result, effects, events = txn.run(
            self._overlay, PROVISIONAL + position, [*compares, *fences] if fences else compares, then, ()
        )
        assert type(result) is TxnResult
        if not effects:
            return result
        shown: list[Effect] = []
        counters: list[bytes] = []
        for effect in effects:
            if not effect[0].startswith(_COUNTERS):
                shown.append(effect)
            elif effect[0].startswith(_REFERENCES):
                counters.append(effect[0])
        chunk_bytes = self._link.chunk_bytes(then) if counters else 0
        self._overlay.stage(position, shown)
        self.position = position
        queue.add(_new(Accepted, (position, tuple(then), tuple(fences), counters, max(len(then), len(events)),
                                  size_bytes, chunk_bytes, self._clock.monotonic_ns())))  # fmt: skip
        for callback in self.accepted:
            callback(events)
        return result

    def needs_chunk(self, digest: bytes) -> bool:
        """Whether queued work changes the count of this chunk, which must not be collected meanwhile."""
        return self._queue is not None and _REFERENCES + digest in self._queue.counters

    # --- waiting: each raises NoQuorum after PROPOSAL_TIMEOUT_MS, and the work stays queued ---

    def flush(self, position: int | None = None) -> None:
        """Sends the work up to `position`, by default all, without waiting for more to share its group."""
        if self._queue is not None:
            self._queue.flush(self.position if position is None else position)

    async def wait_for_room(self) -> None:
        """The life may have ended when this returns."""
        if not self.has_room:
            self.flush()
            await self._wait_until(lambda: self.has_room)

    async def drain(self, position: int | None = None) -> None:
        """Waits until the work up to `position`, by default all, is applied locally or lost."""
        last = self.position if position is None else position
        if last > self.settled:
            assert self._queue is not None  # the end of a life settles all of its work
            self._queue.send_now(last)
            await self._wait_until(lambda: self.settled >= last)

    async def wait(self, position: int | None = None) -> None:
        """As `drain`, and raises the error of the loss if that transaction is lost.

        Without `position`, a loss before the call does not count.
        """
        if position is None and self.settled == self.position:
            return
        last = self.position if position is None else position
        await self.drain(last)
        for positions, error in self._losses:
            if last in positions:
                raise error.with_traceback(None)

    async def _wait_until(self, holds: Callable[[], bool]) -> None:
        deadline_ns = self._clock.monotonic_ns() + limits.PROPOSAL_TIMEOUT_MS * _NS_PER_MS
        while not holds():
            self._link.check(())
            left_ns = deadline_ns - self._clock.monotonic_ns()
            if left_ns <= 0:
                cause = (self._queue and self._queue.stall) or "no majority has agreed in time"
                raise errors.NoQuorum(f"this node's last changes are not committed yet: {cause}")
            signal = self._event_factory()
            self._waiters.append(signal)
            try:
                await self._link.wait(signal, left_ns / 1e9)
            finally:
                self._waiters.remove(signal)

    def _wake(self) -> None:
        for signal in self._waiters:
            signal.set()

    # --- following the writer row ---

    def state_replaced(self) -> None:
        """Finds out from a fetched state how much of the queue it includes."""
        if self.lease:
            self._follow(writers.find(self._engine.overlay, self._node), _UNKNOWN)

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        for key, record, previous in events:
            if key == self._key:
                # The previous row is news if this entry directly follows a fetched state.
                self._follow(writers.unpack(previous), _UNKNOWN)
                if self.lease:
                    self._follow(writers.unpack(record), _REVOKED)
                return

    def _follow(self, writer: writers.Writer | None, cause: str) -> None:
        queue = self._queue
        assert queue is not None
        if writer is None or writer.lease != self.lease:
            self._close(queue, queue.abandoned or errors.Lost(cause))
        elif writer.position > self.settled:
            self.settled = writer.position
            self._overlay.evict(writer.position)
            queue.drop_applied(writer.position)
            self._wake()

    def _close(self, queue: GroupQueue, error: errors.AspenError) -> None:
        events: list[Event] = []
        for key, shown in self._overlay.pending(self.position):
            with suppress(errors.Corrupt):  # the quarantine that follows invalidates every cache
                if (record := self._engine.overlay.get(key)) or shown:
                    events.append(Event(key, record, shown))
        loss = Loss(error, events, range(self.settled + 1, self.position + 1))
        queue.close()
        self._hide()
        self._overlay.clear()
        self._queue, self.lease, self.settled = None, 0, self.position
        self._earlier_groups += queue.group_count
        if loss.count:
            self.lost_count += loss.count
            self._losses.append((loss.positions, error))
        if error is queue.stall:  # without a life, each write gets that error itself and nothing is lost
            self._rests_until_ns = self._clock.monotonic_ns() + limits.AHEAD_REST_MS * _NS_PER_MS
        self._wake()
        for callback in self.ended:
            callback(loss)
