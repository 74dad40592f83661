"""The member's end of one client's connection: takes calls within their limits, and runs them in turn.

One call of a connection begins in each turn of the loop, so a client with many waiting calls slows the others
no more than one with a single call. When the connection breaks, calls run to their end, unless the client may
have repeated them at another member by then. Reads that overtake writes (`backlog.py`) have a second queue.
"""

import logging
import os
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from enum import Enum, auto
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.cluster.peers import frames
from aspenfs.cluster.peers.channel import FrameGuard, PeerChannel
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.cluster.peers.tls_stream import TlsStream
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.export import FILES, SECRETS
from aspenfs.features.client_mounts.core.protocol import Attach, Goodbye, Notice, WireCall
from aspenfs.features.client_mounts.service.member import admission, observing, older_clients
from aspenfs.features.client_mounts.service.member.backlog import WriteBacklog
from aspenfs.features.client_mounts.service.member.calls import ChangedSteps, ClientCall, Cursors
from aspenfs.features.client_mounts.service.member.client_cache import ClientCache
from aspenfs.features.client_mounts.service.member.handlers import dispatch
from aspenfs.features.client_mounts.service.member.session import Session
from aspenfs.features.client_mounts.service.member.throttle import Throttle
from aspenfs.features.client_mounts.service.member.watched import WatchedInodes
from aspenfs.features.client_mounts.service.member.write_marks import WriteMarks
from aspenfs.features.client_mounts.tree import portable
from aspenfs.features.client_mounts.tree.changes import WITH_INODE, is_change
from aspenfs.limits import MIB, PEER_IDLE_MS, PEER_PING_MS, PROPOSAL_TIMEOUT_MS
from aspenfs.state_machine.history.attribution import WritingAs
from aspenfs.state_machine.slots import CURRENT, Slot

log = logging.getLogger(__name__)

_UNREAD_BYTES_MAX: Final = 4 * MIB  # no call begins while the client leaves more answers unread
# A client that leaves more answers and notices unread is cut off.
_QUEUED_BYTES_MAX: Final = _UNREAD_BYTES_MAX + 3 * protocol.CALL_BYTES_MAX
# A client may send this many pings and cancellations in a second.
_SIGNALS_MAX: Final = 4 * protocol.LOCK_WAITS_MAX
# After this silence of the member its client may have gone elsewhere, and repeated its calls there.
_STALL_S: Final = (PEER_IDLE_MS - PEER_PING_MS / 2) / 1000
_LAST_CALLS_S: Final = PROPOSAL_TIMEOUT_MS / 1000 + 1
_LAST_SLOW_CALLS_S: Final = 0.5
_LAST_WORD_S: Final = 1.0
_LOGIN_S: Final = 5.0  # calls wait this long for a client to replace its token
_LOGIN_POLL_S: Final = 0.05
# These calls are not throttled, since their bytes bound their cost.
_DATA_CALLS: Final = frozenset({"read", "write", "write_behind", "flush", "fsync"})


class _Phase(Enum):
    """What a connection does with calls. It leaves SERVING once, and then begins no further call."""

    SERVING = auto()
    LEAVING = auto()  # after `leave` or `end`: running calls are answered while the connection lasts
    GIVEN_UP = auto()  # after `give_up`: they are cancelled, and get no answers


class _Keeping(Enum):
    """The state of the task that records the open files without a name."""

    IDLE = auto()
    RUNNING = auto()
    BARRED = auto()  # a recovery has failed, and the task would free the kept files that the next one needs


class ClientChannel(PeerChannel):
    """A connection from a client. Its calls run in `tasks`, which outlasts it. `ended` is called, and
    `is_idle` is set, when the connection and all its calls have ended.

    There are three ways to end it: `leave` finishes the running calls and says goodbye, `give_up` cancels
    them and says goodbye, and `end` closes the connection without a goodbye. The first two finish with `end`.
    """

    def __init__(
        self,
        stream: TlsStream,
        session: Session,
        attach: Attach,
        address: str,
        tasks: trio.Nursery,
        ended: Callable[[ClientChannel], None],
        marks: WriteMarks,
    ) -> None:
        super().__init__(stream)
        self.session = session
        self.attach = attach
        self.address = address
        self.since_ns = session.member.clock.time_ns()
        self.cache = ClientCache(session, self.notify)
        self._cursors = Cursors()
        self._watched = WatchedInodes(session.member.changes, self.cache, self.notify)
        self._marks = marks
        self._tasks = tasks
        self._keeping = _Keeping.IDLE

        # A call is in flight from its arrival until its answer. Its number is then in one of these two.
        self._lock_waits: set[int] = set()
        self._weights: dict[int, int] = {}  # this has the `protocol.weight` of each other call
        self._weight_sum = 0

        # A call waits in one of two queues, and then runs.
        self._queue: deque[WireCall] = deque()
        # These calls wait to overtake writes. Each has the inodes of those writes.
        self._overtaking: deque[tuple[WireCall, set[int]]] = deque()
        self._backlog = WriteBacklog(session, self.cache)
        self._throttle = Throttle()
        # Maps a call's number to its cancel scope, while it runs. A wait for a lock that is cancelled in the
        # queue gets its entry early.
        self._running: dict[int, trio.CancelScope] = {}
        # These running calls are cut short when the connection ends (`_is_slow`).
        self._slow: set[trio.CancelScope] = set()
        self._changed = trio.Event()  # it wakes the dispatcher when the queue or the running calls change
        self.call_count = 0

        # Each ping interval sets these anew.
        self._alive_at = trio.current_time()  # the timer for pings has last run then, so the loop was running
        self._signals = 0  # this many pings and cancellations have come
        self._is_confirmed = False  # a confirmation was sent

        # The client's clock is ahead by at least this much. It is None until a ping has brought that clock.
        self.clock_ahead_s: float | None = None
        self._invalid_token: str | None = None  # the client must replace it
        self._login_due_at = 0.0  # calls then stop waiting for that
        self._too_old = older_clients.refusal(attach)  # if set, the client may only finish its open files
        self._write_refusal = ""  # this cause was last sent to the client

        self._phase = _Phase.SERVING
        self.has_detached = False  # the session ends with this connection, instead of waiting for the next
        self._ended = ended
        self.is_idle = trio.Event()
        session.slots = None  # the recovery of this connection takes the table over

    @property
    def is_busy(self) -> bool:
        return bool(self._running)

    @property
    def is_leaving(self) -> bool:
        return self._phase is not _Phase.SERVING

    async def run(self) -> None:
        self._tasks.start_soon(self._dispatch)
        await super().run()

    def notify(self, notice: tuple[Any, ...]) -> None:
        if not self.cause:
            self.push(frames.encode(PeerFrameType.NOTICE, notice))
            self._check_unread()

    def report_write_refusal(self, cause: str) -> None:
        """Tells the client why this member refuses writes, or with "" that it takes them."""
        cause = self._too_old or cause  # an older client's status has no other place for the remedy
        if cause != self._write_refusal:
            self._write_refusal = cause
            self.notify((Notice.UNWRITABLE, cause))

    def confirm(self, *fields: Any) -> None:
        """Sends a confirmation, which also serves as a ping."""
        if not (self.cause or self.is_leaving):
            self.push_now(frames.encode(PeerFrameType.NOTICE, (Notice.CONFIRMED, *fields)))
            self._is_confirmed = True

    async def wait_for_login(self, token: str | None) -> bool:
        """Asks the client to replace a token that is no longer valid. Returns whether it has in time."""
        while self.attach.token == token:
            if self._invalid_token != token:
                self._invalid_token = token
                self._login_due_at = trio.current_time() + _LOGIN_S
            if self.cause or trio.current_time() > self._login_due_at:
                return False
            # The notice is repeated, since it can overtake the answer to a login.
            self.notify((Notice.EXPIRY, 0))
            await trio.sleep(_LOGIN_POLL_S)
        return True

    def _check_unread(self) -> None:
        if self.queued_bytes > _QUEUED_BYTES_MAX:
            self.end("the client does not read the member's messages")

    def _check_memory(self) -> None:
        self._check_unread()
        if not self.cache.trim_removed():
            self.has_detached = True
            self.end("it keeps too many removed keys open")

    # --- receiving ---

    async def _read(self) -> None:
        guard = FrameGuard(0)

        def take(received: list[memoryview]) -> None:
            self._check_stall()
            for frame in received:
                with guard:
                    self._take_frame(*frames.split(frame))

        await self.stream.serve(protocol.FRAME_BYTES_MAX, take)

    def _take_frame(self, kind: int, payload: memoryview) -> None:
        if kind == PeerFrameType.REQUEST:
            self._take_call(protocol.check_call(frames.unpack(payload, protocol.ITEMS_MAX)), len(payload))
            return
        self._signals += 1
        if self._signals > _SIGNALS_MAX or kind not in (PeerFrameType.PING, PeerFrameType.CANCEL):
            raise errors.ProtocolError("the client has sent an unexpected frame, or too many frames")
        if kind == PeerFrameType.PING:
            self._take_ping(*protocol.check_ping(frames.unpack_greeting(payload)))
            return
        (number,) = frames.decode_numbers(payload, 1)
        if number in self._lock_waits and not self.is_leaving:  # no other call can be cancelled
            self._running.setdefault(number, trio.CancelScope()).cancel()

    def _take_ping(self, clock_s: float, closed: tuple[int, ...]) -> None:
        self.clock_ahead_s = clock_s - trio.current_time()
        self.cache.drop_unwanted()
        if closed and not self.is_leaving:
            self._tasks.start_soon(self.session.close, self.session.take_readers(closed))

    def _take_call(self, call: WireCall, frame_bytes: int) -> None:
        """Queues a call. Raises ProtocolError if it exceeds the limits that a client must keep."""
        is_lock_wait = call.name == protocol.LOCK_WAIT
        if is_lock_wait:
            has_room = len(self._lock_waits) < protocol.LOCK_WAITS_MAX
        else:
            has_room = len(self._weights) < protocol.CALLS_MAX and self._weight_sum < protocol.CALL_BYTES_MAX
        if not has_room or call.number in self._weights or call.number in self._lock_waits:
            raise errors.ProtocolError("the client has too many calls in flight")
        if is_lock_wait:
            self._lock_waits.add(call.number)
        else:
            weight = self._weights[call.number] = protocol.weight(call.name, call.arguments, frame_bytes)
            self._weight_sum += weight
        arguments = portable.decode(
            call.name, call.arguments, self.session.member.clock.time_ns, portable.HOST
        )
        if arguments is not call.arguments:
            call = call._replace(arguments=arguments)
        if ahead := self._backlog.add(call):
            self._overtaking.append((call, ahead))
            if len(self._overtaking) == 1:
                self._tasks.start_soon(self._dispatch_overtaking)
        else:
            self._enqueue(call)

    def _enqueue(self, call: WireCall) -> None:
        if self._phase is _Phase.SERVING:
            self._queue.append(call)
            self._changed.set()

    def _on_ping_interval(self) -> None:
        self._check_stall()
        self._check_memory()
        self._alive_at = trio.current_time()
        self._signals = 0
        if not self._is_confirmed:
            self.push_now(frames.encode(PeerFrameType.PONG, (0,)))
        self._is_confirmed = False

    def _check_stall(self) -> None:
        """Gives the connection up if this member's loop has not run for _STALL_S."""
        if trio.current_time() - self._alive_at > _STALL_S:
            self.give_up("the member has stalled", returns=True)

    def keep_unnamed(self) -> None:
        """Begins to record the open files that have lost their last name, if there are any. Call it often."""
        if self._keeping is _Keeping.IDLE and not self.is_leaving and self.cache.must_keep_unnamed:
            self._keeping = _Keeping.RUNNING
            self._tasks.start_soon(self._keep_unnamed)

    async def _keep_unnamed(self) -> None:
        with suppress(errors.AspenError):  # the next round tries again
            await self.cache.keep_unnamed()
        if self._keeping is _Keeping.RUNNING:  # else a recovery has failed meanwhile
            self._keeping = _Keeping.IDLE

    # --- running ---

    async def _dispatch(self) -> None:
        """Begins the queued calls in their order, until the connection and all its calls have ended."""
        while self._phase is _Phase.SERVING or self._running or not self.over.is_set():
            if not self._queue or self.queued_bytes > _UNREAD_BYTES_MAX:
                await self._wait()
                continue
            if self._throttle.rest_s:
                await self._rest()
                continue
            if self.session.has_sealed_draft:  # a call would fail here, and end that draft
                self.notify((Notice.SEALED,))
                self.has_detached = True
                await self.leave("the member is sealed", returns=False, syncs=True)
                continue
            call = self._queue.popleft()
            scope = self._running.setdefault(call.number, trio.CancelScope())
            written = self._marks.begin(self.session, self.notify, call)
            slot = self.session.slot_for(call)
            if call.name in protocol.ORDERED or (slot is not None and slot.is_of_handle):
                await self._run(call, scope, written, slot)  # no later call may begin before it has ended
            else:
                self._tasks.start_soon(self._run, call, scope, written, slot)
            if self._queue:
                await trio.lowlevel.checkpoint()
        self._watched.close()
        self.cache.close()
        self._marks.forget(self.session)
        self._ended(self)
        self.is_idle.set()

    async def _dispatch_overtaking(self) -> None:
        """Begins the reads that need not wait for the writes before them, until none is left."""
        while True:
            await self._rest()
            call, ahead = self._overtaking.popleft()
            if self.is_leaving or self.queued_bytes > _UNREAD_BYTES_MAX or self.session.has_sealed_draft:
                self._enqueue(call)
            else:
                scope = self._running[call.number] = trio.CancelScope()
                self._tasks.start_soon(self._run, call, scope, 0, None, ahead)
            if not self._overtaking:
                return
            await trio.lowlevel.checkpoint()

    async def _rest(self) -> None:
        """Pauses for as long as the throttle demands, or until the connection ends."""
        if rest_s := self._throttle.rest_s:
            with trio.move_on_after(rest_s):
                await self.over.wait()
            self._throttle.rest_s = max(0.0, self._throttle.rest_s - rest_s)

    async def _wait(self) -> None:
        """Waits until the dispatcher may have something to do."""
        if self._phase is not _Phase.SERVING and not self._running:
            await self.over.wait()
        elif self._queue:
            with trio.move_on_after(_LAST_WORD_S):  # a connection that has ended drains no more
                await self.drained_to(_UNREAD_BYTES_MAX)
        else:
            self._changed = trio.Event()
            await self._changed.wait()

    async def _run(
        self,
        wire: WireCall,
        scope: trio.CancelScope,
        written: int,
        slot: Slot | None,
        ahead: set[int] | None = None,
    ) -> None:
        """Runs one call, records its outcome for a recovery, and answers it.

        The connection may end at any time, so the records are made even if no answer can be sent. `written`
        is the result of `WriteMarks.begin`, and `ahead` has the inodes of the writes that the call overtakes.
        """
        call = ClientCall(self.session, self.cache, self._cursors, self._watched, wire)
        # The outcome is the encoded answer or an error. This error stays if `scope` is cancelled.
        outcome: Any = errors.WouldBlock("the wait was cancelled")
        result = None
        self.cache.answered()  # the client must hear of each change during the call
        if self._is_slow(wire):
            self._slow.add(scope)
        request = observing.begin(self.session, self.address, wire)
        table = self.session.slots
        token = CURRENT.set(slot)
        try:
            with scope, WritingAs(self.session.writer_of(wire)):
                if self._too_old and wire.name in older_clients.OPENING_CALLS:
                    raise errors.UpgradeNeeded(self._too_old)
                _, tree, _ = request.key
                await admission.admit(self.session, wire, tree)
                running = dispatch.run(call)
                result = await (running if wire.name in _DATA_CALLS else self._throttle.run(running))
                outcome = frames.encode_answer(wire.number, "", (result, call.wire_entries()))
        except errors.AspenError as error:
            # An open file may keep the error, whose frames would keep the bytes of the call.
            outcome = error.with_traceback(None)
            error.__context__ = None
        except Exception:
            log.exception("clients: client=%s call=%s failed", self.session.grant.client, wire.name)
            outcome = errors.Lost("the call failed on the member; see its log for the cause")
        CURRENT.reset(token)
        observing.end(
            self.session, request, wire, call, outcome if isinstance(outcome, Exception) else result
        )
        if written:
            self._marks.end(written)
        if table is None and wire.name == "reopen" and isinstance(outcome, errors.ClusterError):
            self._keeping = _Keeping.BARRED
        if table is not None and slot is not None:
            table.free(slot)
            if isinstance(outcome, errors.AspenError):
                self._note_failure(wire, slot)
        if self.session.writes_files and self.session.tag:
            self.session.member.reserve.report(self.session.key, self.notify)
        if is_change(wire.name, wire.arguments):
            self._note_outcome(call, slot, scope, outcome, result)
        self._finish(call, scope, outcome, ahead)

    def _finish(
        self, call: ClientCall, scope: trio.CancelScope, outcome: Any, ahead: set[int] | None
    ) -> None:
        """Frees what a call has held. Then it answers the call, queues it again, or leaves it unanswered."""
        wire = call.wire
        if unused := call.end():
            self._tasks.start_soon(self.session.close, unused)
        del self._running[wire.number]
        self._backlog.written.pop(wire.number, None)
        self._slow.discard(scope)
        self.call_count += 1
        self.has_detached |= wire.name == "detach"
        is_leaving = self._phase is not _Phase.SERVING
        if is_leaving:
            self._changed.set()
        if ahead and any(known.number in ahead for known, *_ in call.entries):
            # A lookup or listing has found a file whose writes it has overtaken, and would show its old size.
            self._enqueue(wire)
            return
        # The client repeats a call that the end of the connection has cancelled, such as a wait for a lock.
        is_cut_short = is_leaving and (scope.cancelled_caught or self._phase is _Phase.GIVEN_UP)
        if not (self.cause or is_cut_short):
            self._answer(wire.number, call, outcome)
            self._check_memory()

    def _note_failure(self, wire: WireCall, slot: Slot) -> None:
        if slot.is_of_handle and (opened := self.session.handles.get(wire.arguments.handle)) is not None:
            opened.failed_write = slot.number
        with suppress(errors.AspenError):  # this node's state is bad, so its clients are sent away anyway
            if not slot.head.is_current:
                self.give_up("its table of slots was taken over, or has expired", returns=True)

    def _note_outcome(
        self, call: ClientCall, slot: Slot | None, scope: trio.CancelScope, outcome: Any, result: Any
    ) -> None:
        """Records the outcome of a change in the session, unless its slot has that or it has not run."""
        wire = call.wire
        is_in_slot = slot is not None and (wire.name in WITH_INODE or slot.is_of_handle)
        if is_in_slot or isinstance(outcome, ChangedSteps):
            return
        if scope.cancelled_caught:  # its transaction may still commit
            outcome = errors.OutcomeUnknown()
        if wire.name in WITH_INODE:  # a receipt is not sealed, and a secret's ticket has its path
            tickets = (known.ticket for known, *_ in call.entries if known.path.tree != SECRETS)
            result = next(tickets, None)
        failure = _class_of(outcome) if isinstance(outcome, errors.AspenError) else ""
        self.session.note_outcome(wire.number, failure, result)

    def _is_slow(self, wire: WireCall) -> bool:
        """Whether a call may wait for long, and can be cut short when the connection ends."""
        if wire.name == "lock":  # a grant waits for this member's kernel, and for ever after the unmount
            return True
        if wire.name in ("flush", "fsync"):
            opened = self.session.handles.get(wire.arguments.handle)
            return opened is not None and opened.target.is_sync_repeatable
        if wire.name in ("allocate", "copy"):
            opened = self.session.handles.get(wire.arguments.handle)
            return opened is not None and bool(opened.flags & os.O_DSYNC)
        return wire.name in protocol.SLOW and not (wire.name == "open" and wire.arguments.flags & os.O_TRUNC)

    def _answer(self, number: int, call: ClientCall, outcome: Any) -> None:
        if number in self._lock_waits:
            self._lock_waits.remove(number)
        else:
            self._weight_sum -= self._weights.pop(number)
        self.cache.answered()
        if isinstance(outcome, errors.AspenError):
            self.push_now(frames.encode(PeerFrameType.FAILURE, (number, _failure(outcome))))
            return
        self.push_now(*outcome)
        for known, changes, _ in call.entries:  # the client has got their notices too early
            if known.number not in self.cache.known:
                self.notify((Notice.UNBOUND, known.number))
            elif known.changes != changes:
                self.cache.changed(known, True)

    # --- ending ---

    async def leave(self, cause: str, *, returns: bool, syncs: bool) -> None:
        """Ends the connection in order: answers the calls that have begun, and with `syncs` commits the
        client's changes. `returns` is as in `Goodbye`.
        """
        if self.is_leaving:
            return
        self._stop_serving()
        synced: list[int] = []
        with trio.move_on_after(_LAST_CALLS_S):
            while self._running:  # noqa: ASYNC110 – `_changed` belongs to the dispatcher
                await trio.sleep(0.002)
            if syncs:
                await self.session.commit(self.session.handles, synced, uploads=not returns)
            if not (returns or self.session.may_reclaim):
                # The locks must go before the client can ask another member.
                await self.session.leave_locks(self.session.handles.values())
            elif not returns:
                await self.cache.park_removed()
        goodbye = Goodbye(cause, returns, tuple(self._running), tuple(synced) if syncs else None)
        await self._say_goodbye(goodbye)

    def give_up(self, cause: str, *, returns: bool) -> None:
        """Cancels all calls and says goodbye."""
        if not self.is_leaving:
            self._stop_serving()
            self._phase = _Phase.GIVEN_UP
            self._tasks.start_soon(self._say_goodbye, Goodbye(cause, returns, tuple(self._running), None))
        self._cancel_calls()

    def end(self, cause: str, farewell: errors.AspenError | None = None) -> None:
        self._stop_serving()
        silent_s = trio.current_time() - min(self.heard_at, self._alive_at)
        if silent_s > _STALL_S:
            self._cancel_calls()
        super().end(cause, farewell)

    def _stop_serving(self) -> None:
        """Begins no more calls, and ends the waits for locks and for an object store."""
        if self._phase is _Phase.SERVING:
            self._phase = _Phase.LEAVING
        for call in self._queue:
            self._running.pop(call.number, None)  # it was cancelled before it began
        self._queue.clear()
        for number, scope in self._running.items():
            if number in self._lock_waits:
                scope.cancel()
        for scope in self._slow:
            scope.deadline = min(scope.deadline, trio.current_time() + _LAST_SLOW_CALLS_S)
        self._changed.set()

    def _cancel_calls(self) -> None:
        """Cancels the calls. The client may repeat them elsewhere, and late writes would undo newer ones."""
        for scope in self._running.values():
            scope.cancel()
        if self.session.kept is not None:  # its slots fence its buffered writes
            return
        for opened in self.session.handles.values():
            if opened.is_changed and opened.path.tree == FILES:  # its buffered writes must not land either
                self.session.member.files.tree.gate.abandon(opened.ino)

    async def _say_goodbye(self, goodbye: Goodbye) -> None:
        """Sends the goodbye, waits briefly for the client to close, and ends the connection."""
        self.push(frames.encode(PeerFrameType.GOODBYE, goodbye))
        self.cause = self.cause or goodbye.cause
        with trio.move_on_after(_LAST_WORD_S):  # a reset could take the frame from the client
            await self.over.wait()
        self.end(goodbye.cause)


def _failure(error: errors.AspenError) -> dict[str, Any]:
    """Returns an error for the client. Its text may name things outside the export, so it stays here."""
    if isinstance(error, ChangedSteps):
        return {"name": "Stale", "message": "", "steps": error.indexes}
    if isinstance(error, errors.StorageError | errors.Diverged) and not isinstance(error, errors.Lost):
        log.error("clients: a call has failed: %s", error)
    return {"name": _class_of(error), "message": f"the member reports {_class_of(error)}"}


def _class_of(error: errors.AspenError) -> str:
    """Returns the name of the error's nearest class in `errors.py`, which a client can decode."""
    return next(kind for kind in type(error).__mro__ if kind.__module__ == errors.__name__).__name__
