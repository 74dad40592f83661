"""A client's link to the cluster: one connection at a time, to any member that admits it.

Calls wait in a queue while there is no connection or too many are under way. When a connection ends, its
unanswered calls go back to the front of the queue. The next one begins with a recovery (`tree/recovery.py`),
which finds out which of them have run.
"""

import contextlib
import logging
import random
import socket
import struct
import time
from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import msgpack
import trio

from aspenfs import errors
from aspenfs.cluster.peers import frames
from aspenfs.cluster.peers.channel import FrameGuard, PeerChannel
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.cluster.peers.tls_stream import TlsStream
from aspenfs.control.protocol import decode_error
from aspenfs.features.client_mounts.core import protocol
from aspenfs.features.client_mounts.core.export import Export
from aspenfs.features.client_mounts.core.protocol import LOCK_WAIT, Attach, Attached, Goodbye, Notice
from aspenfs.features.client_mounts.service.client import credentials_file, dial
from aspenfs.features.client_mounts.service.client.login import ClientToken, log_out
from aspenfs.features.client_mounts.service.client.saved_token import SavedToken
from aspenfs.features.client_mounts.tree import portable
from aspenfs.features.client_mounts.tree.changes import is_change
from aspenfs.features.client_mounts.tree.inodes import RemoteInode
from aspenfs.features.client_mounts.tree.link import CallEvent, RemoteCall
from aspenfs.host.accounts import user_name
from aspenfs.host.installation import installed
from aspenfs.limits import PEER_FRAME_BYTES_MAX, PEER_PING_MS
from aspenfs.state_machine.history.attribution import Writer, storable

log = logging.getLogger(__name__)

_NAMES_KEPT_S: Final = 60  # a writer's accounts are looked up again after this time
# Calls fail after this time without a member. A restart or an election takes less.
WAIT_S: Final = 30.0
_RETURN_S: Final = 12.0  # a client with open files waits this long for a member that keeps its session
# When another member admits the client, the one that has its session gets a last attempt of this length. A
# failed recovery pauses as long.
_AGAIN_S: Final = 1.0
# These bound the pause between two rounds of attempts, half of which is random.
_PAUSE_S_MIN = 0.05
_PAUSE_S_MAX = 2.0
_RECONNECT_S: Final = 3.0  # for this long after the end of a connection, an unmount waits for the next one
_REFUSED_S: Final = 5.0  # a refused token is tried again after this pause
_PING_LATE_S: Final = 1.25 * PEER_PING_MS / 1000
_RESPONSIVE_S: Final = 2.5 * PEER_PING_MS / 1000
_CANCEL_S: Final = 5.0  # the member gets this long to confirm that a wait for a lock has ended
_REPLACED_S: Final = 2.0  # the calls under way get this long to end when their token is replaced
# These bound the calls that may wait for an object store, and the bytes that they read.
_SLOW_CALLS_MAX = protocol.CALLS_MAX * 3 // 4
_SLOW_BYTES_MAX = protocol.CALL_BYTES_MAX * 3 // 4
_NO_MEMBER: Final = "no member answers; `aspen status` has the causes"
_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER: unsent calls must not arrive after their repetition


class Listener(Protocol):
    """What the link passes the member's frames to. `RemoteExport` implements and describes it."""

    def accept(self, call: RemoteCall, entries: Sequence[Any]) -> None: ...
    def notice(self, kind: int, number: int = 0, value: Any = None, *later: Any) -> None: ...
    def connected(self, export: Export, kept: Collection[int], queued: Collection[int]) -> None: ...
    async def recover(self, mount_id: bytes, former: tuple[int, bytes]) -> tuple[int, bytes]: ...
    def synced(self, numbers: Collection[int]) -> None: ...
    def drop_caches(self) -> None: ...
    def ping_fields(self) -> tuple[Any, ...]: ...


class _Connection(PeerChannel):
    """One connection to a member. It passes each frame to `take`, and `ping` returns a ping's fields."""

    def __init__(
        self,
        stream: TlsStream,
        early: Sequence[bytes],
        take: Callable[[int, memoryview], None],
        ping: Callable[[], object],
    ) -> None:
        super().__init__(stream)
        self._early = early
        self._take_frame = take
        self._ping = ping
        self.goodbye: Goodbye | None = None

    async def _read(self) -> None:
        guard = FrameGuard(0)

        def take(received: Sequence[memoryview]) -> None:
            for frame in received:
                with guard:
                    if not self.cause:
                        self._take_frame(*frames.split(frame))

        self.ping()
        take([memoryview(frame) for frame in self._early])
        await self.stream.serve(PEER_FRAME_BYTES_MAX, take)

    def _on_ping_interval(self) -> None:
        self.ping()

    def ping(self) -> None:
        self.push_now(frames.encode(PeerFrameType.PING, self._ping()))


class _Admission(NamedTuple):
    """A member's consent to a session with the id `id`."""

    address: str
    id: bytes
    stream: TlsStream
    attached: Attached
    early: Sequence[bytes]  # these frames were read together with the answer


class _Pending:
    """A call that has no outcome yet."""

    __slots__ = ("call", "over", "sent", "weight")

    def __init__(self, call: RemoteCall) -> None:
        self.call = call
        self.over = trio.Event()  # it is set with the outcome
        self.weight = 0  # the call counts this much against CALL_BYTES_MAX once it is sent
        self.sent: trio.Event | None = None  # `wait_sent` makes it


def _unknown_outcome(call: RemoteCall) -> errors.AspenError | None:
    """Returns the error for a call that may have run and must not be repeated, and otherwise None."""
    if call.is_in_doubt and not call.is_repeatable:
        return errors.OutcomeUnknown(f"the member was lost during {call.name}, which may have happened")
    return None


class MemberLink:
    """Sends a client's calls to a member, and finds another member when that is gone (`tree.link.Link`).

    It also stands for the store in `Coherence`: the member runs all barriers. With `is_hard`, calls wait for
    a member without a limit. Otherwise only those do that have patience (`patience.py`). `facts` is a table
    that the daemon's successor inherits:

        "acl"       whether the mount's kernel enforces ACLs; the daemon sets it
        "export"    the export as it was last shown; the daemon sets it too
        "learned"   the file's line, and the addresses and fingerprints that members have sent since
        "daemons"   the number of this mount's earlier daemons
        "mount"     `mount_id`
        "session"   the last member's address, and the id with which its session is resumed
        "named"     the last recovery's result: that member's node id, and its name for the session
        "usage"     the last member's figures for df(1)
    """

    alone = False
    revision = 0
    leaderless = False

    def __init__(self, path: Path, facts: dict[str, Any], *, is_hard: bool = False) -> None:
        lacking = () if facts.get("acl") else (protocol.ALL_ACLS,)
        self._abilities = tuple(name for name in protocol.ABILITIES if name not in lacking)
        self._path = path
        self._facts = facts
        self.is_hard = is_hard
        self._saved = credentials_file.read(path)  # this is what the file has
        self.credentials = self._saved  # these also have what was learned from members, but not saved
        word, addresses, fingerprints = facts.get("learned", ("", (), ()))
        if word == self._saved.encode():  # the file is as the previous daemon knew it
            self.credentials = self._saved._replace(addresses=addresses, fingerprints=fingerprints)
        self.login = ClientToken(facts)
        login = self._saved.login
        self._saved_token = SavedToken(login) if login and self._saved.uses_saved_login else None
        self._saved_ns = self._modified_ns()
        self._logging_in = trio.Lock()
        self._token_ended = trio.lowlevel.ParkingLot()
        self._authorities: Sequence[bytes] = ()
        self._connection: _Connection | None = None
        self._listener: Listener | None = None
        self._queue: deque[_Pending] = deque()
        # Maps a call's order, which is its number too, to the call. An entry lasts from its sending until its
        # answer or the end of the connection.
        self._sent: dict[int, _Pending] = {}
        self._weight = 0  # this is the sum of the weights in `_sent`
        self._lock_waits = 0  # this many of `_sent` wait for a lock
        # Maps the order of a call of `protocol.SLOW` to the bytes that it reads, from its start until its
        # outcome.
        self._slow: dict[int, int] = {}
        self._slow_ended = trio.lowlevel.ParkingLot()
        # These keep the reads that wait for room in their order, and the other slow calls in theirs.
        self._read_turn = trio.Lock()
        self._slow_turn = trio.Lock()
        self._first: deque[_Pending] = deque()  # only these calls are sent during a recovery
        self._is_recovering = False
        # A successor's files count their inherited changes as the first call. No number is used twice.
        facts["daemons"] = facts.get("daemons", -1) + 1
        self._order: int = facts["daemons"] << 40 | 1
        self.mount_id: bytes = facts.setdefault("mount", random.SystemRandom().randbytes(protocol.ID_BYTES))
        self._pack = msgpack.Packer(default=self._reference).pack
        self.now_s: Callable[[], float] = trio.lowlevel.current_clock().current_time
        # These three describe the last connection. `since_s` is when it began, or when it ended.
        self.attached: Attached | None = None
        self.address: str = facts.get("session", ("",))[0]
        self.since_s = self.now_s()
        self.refusal: errors.AspenError | None = None  # the cluster has refused the token with this error
        self.was_refused = False  # a refusal has followed the last connection that has ended
        # Maps an address to the cause of its last failure. Each new connection empties it.
        self.failures: dict[str, errors.AspenError] = {}
        self.write_refusal = ""  # the present member takes no writes for this reason
        self.call_count = self.connection_count = 0
        self._is_shut = False  # the caches were dropped for the present `refusal`
        self._arrived: _Connection  # `connect` leaves its connection here for `run`

    async def barrier(self) -> int:
        return 0

    @property
    def is_connected(self) -> bool:
        return self._connection is not None and not self._connection.cause

    @property
    def is_reconnecting(self) -> bool:
        """Whether a connection has only just ended, as at a new login or at a restart of the member."""
        if self._connection is not None:
            return bool(self._connection.cause)
        return self.refusal is None and self.now_s() - self.since_s < _RECONNECT_S

    @property
    def is_refused(self) -> bool:
        return self.refusal is not None

    @property
    def usage(self) -> tuple[int, ...]:
        return tuple(self._facts.get("usage", ()))

    def knows(self, ability: str) -> bool:
        return self.attached is None or ability in self.attached.abilities

    @property
    def is_responsive(self) -> bool:
        connection = self._connection
        return (
            connection is not None
            and not connection.cause
            and self.now_s() - connection.heard_at < _RESPONSIVE_S
        )

    @property
    def has_missed_ping(self) -> bool:
        """Whether the member has been silent for longer than usual, which is the first sign of an outage."""
        return self._connection is None or self.now_s() - self._connection.heard_at > _PING_LATE_S

    @property
    def state_since_s(self) -> float:
        """The time since which `is_responsive` has had its present value."""
        if self._connection is not None and not self.is_responsive:
            return self._connection.heard_at
        return self.since_s

    @property
    def is_busy(self) -> bool:
        """Whether any call is under way, except waits for locks."""
        if len(self._sent) > self._lock_waits:
            return True
        return any(pending.call.name != LOCK_WAIT for pending in self._queue)

    @property
    def has_changes(self) -> bool:
        """Whether a call is under way that a successor would not repeat."""
        names = {pending.call.name for pending in (*self._sent.values(), *self._queue)}
        return not names <= {LOCK_WAIT, *protocol.SLOW}

    # --- calls ---

    def start(self, call: RemoteCall, *, is_first: bool = False) -> trio.Event:
        call.order = self._order = self._order + 1
        pending = _Pending(call)
        if (error := self._error_without_member(call)) is not None:
            self._finish(pending, error)
        elif is_first:
            self._first.append(pending)
            self._send()
        else:
            if call.name in protocol.SLOW:
                self._slow[call.order] = call.arguments.size if call.name == "read" else 0
            self._queue.append(pending)
            self._send()
        return pending.over

    def event(self) -> trio.Event:
        return trio.Event()

    def waiting(self) -> list[RemoteCall]:
        return [pending.call for pending in self._queue]

    def conclude(self, call: RemoteCall, error: errors.AspenError | None) -> None:
        pending = next(queued for queued in self._queue if queued.call is call)
        self._queue.remove(pending)
        self._finish(pending, error)

    def repeat(self, call: RemoteCall) -> None:
        self._queue.append(_Pending(call))

    def _is_patient(self, call: RemoteCall) -> bool:
        return self.is_hard or call.patience.lasts()

    def _error_without_member(self, call: RemoteCall) -> errors.AspenError | None:
        """Returns the error for a call that cannot wait for the next connection, and otherwise None."""
        if self._connection is not None:
            return None
        if self.refusal is not None:
            return errors.AccessDenied(str(self.refusal))
        if self._is_overdue and call.name != LOCK_WAIT and not self._is_patient(call):
            return errors.NoQuorum(_NO_MEMBER)
        return None

    @property
    def _is_overdue(self) -> bool:
        """Whether there has been no member for so long that calls without patience fail."""
        return self._connection is None and self.now_s() - self.since_s > WAIT_S

    async def check_member(self) -> None:
        """Raises NoQuorum if a call without patience would fail now."""
        if self._is_overdue and not self.is_hard:
            raise errors.NoQuorum(_NO_MEMBER)

    async def run_call(self, call: RemoteCall) -> RemoteCall:
        over = self.start(call)
        try:
            # A lock that the member grants after a cancellation would be held without its process knowing.
            with trio.CancelScope(shield=call.name == "lock"):
                await over.wait()
        except trio.Cancelled:
            if call.name != LOCK_WAIT or not await self._cancel(call, over):
                raise
        if call.error is not None:
            raise call.error
        return call

    async def _cancel(self, call: RemoteCall, over: trio.Event) -> bool:
        """Withdraws a request for a lock. Returns whether the member has granted it meanwhile: the call then
        succeeds, as it would if the signal had come a moment later.
        """
        call.is_repeatable = False
        for pending in [pending for pending in self._queue if pending.call is call]:
            self._queue.remove(pending)
        if call.order in self._sent and self._connection is not None:
            self._connection.push_now(frames.encode(PeerFrameType.CANCEL, (call.order,)))
            with trio.move_on_after(_CANCEL_S, shield=True):
                await over.wait()
        return over.is_set() and call.error is None

    async def wait_for_slow_room(self, *, reads: bool = False) -> None:
        slow = self._slow
        turn = self._read_turn if reads else self._slow_turn

        def is_full() -> bool:
            if self._is_overdue:  # waiting closes may have all the room, and a read must still time out
                return False
            return len(slow) >= _SLOW_CALLS_MAX or (reads and sum(slow.values()) >= _SLOW_BYTES_MAX)

        if turn.locked() or is_full():
            async with turn:
                while is_full():
                    await self._slow_ended.park()

    async def wait_sent(self, call: RemoteCall) -> None:
        if self._queue and (pending := self._queue[-1]).call is call:
            pending.sent = trio.Event()
            await pending.sent.wait()

    def _send(self) -> None:
        """Sends the queued calls in their order, as far as the member's limits allow."""
        connection = self._connection
        queue = self._first if self._is_recovering else self._queue
        while queue and connection is not None and not connection.cause:
            call = queue[0].call
            if call.name == LOCK_WAIT:
                if self._lock_waits >= protocol.LOCK_WAITS_MAX:
                    self._finish(queue.popleft(), errors.NoLocks("too many processes wait for locks"))
                    continue
            elif (
                len(self._sent) - self._lock_waits >= protocol.CALLS_MAX
                or self._weight >= protocol.CALL_BYTES_MAX
            ):
                return
            pending = self._sent[call.order] = queue.popleft()
            payload = self._encode(call)
            if call.name == LOCK_WAIT:
                self._lock_waits += 1
            else:
                pending.weight = protocol.weight(call.name, call.arguments, len(payload))
                self._weight += pending.weight
            # A frame begins with its length and its type.
            header = b"%b%c" % ((len(payload) + 1).to_bytes(4, "big"), PeerFrameType.REQUEST)
            connection.push_now(header, payload)
            self.call_count += 1
            if pending.sent is not None:
                pending.sent.set()

    def _encode(self, call: RemoteCall) -> bytes:
        """Returns a `WireCall` without the optional fields that it leaves empty."""
        path = [
            (above if isinstance(above, int) else above.number, name, below.number)
            for above, name, below in call.path
        ]
        fields = [call.order, call.name, portable.encode(call.name, call.arguments), path]
        user = self._user_of(call)
        if call.writer:
            claim = _claim(call.writer, self.now_s() // _NAMES_KEPT_S)
            fields += user, call.notices, call.remover, claim
        elif call.remover:
            fields += user, call.notices, call.remover
        elif user or call.notices is not None:
            fields += user, call.notices
        return bytes(self._pack(fields))

    def _user_of(self, call: RemoteCall) -> tuple[Any, ...] | None:
        """Returns a call's user, with the bits of its umask if the present member takes them."""
        if call.masked and call.user:
            return protocol.CallUser(*call.user, call.masked)
        if call.masked and self.knows(protocol.ALL_ACLS):
            return protocol.CallUser(0, 0, (), call.masked)
        return call.user

    def _reference(self, inode: RemoteInode) -> protocol.Reference:
        """Returns an inode as it is sent among the arguments of a call."""
        return inode.number, inode.ticket

    def _finish(self, pending: _Pending, error: errors.AspenError | None) -> None:
        call = pending.call
        call.error = error
        if self._slow.pop(call.order, None) is not None and self._slow_ended:
            self._slow_ended.unpark_all()
        try:
            if call.done is not None:
                call.done(call)
        finally:
            pending.over.set()
            if pending.sent is not None:
                pending.sent.set()

    def _fail_queued(self) -> None:
        """Ends the queued calls that cannot wait any longer for a connection."""
        waiting, self._queue = self._queue, deque()
        for pending in waiting:
            if (error := self._error_without_member(pending.call)) is None:
                self._queue.append(pending)
            else:
                self._finish(pending, _unknown_outcome(pending.call) or error)

    # --- frames ---

    def ping(self) -> None:
        if self._connection is not None and not self._connection.cause:
            self._connection.ping()

    def _ping_fields(self) -> object:
        return self._listener.ping_fields() if self._listener else (0,)

    def _take(self, kind: int, payload: memoryview) -> None:
        """Handles one frame from the member."""
        connection = self._connection
        listener = self._listener
        assert connection is not None
        assert listener is not None
        if kind in (PeerFrameType.ANSWER, PeerFrameType.FAILURE):
            number, body = msgpack.unpackb(payload, use_list=False)
            pending = self._sent[number]
            error = None
            if kind == PeerFrameType.ANSWER:
                pending.call.result, entries, *_ = body
                listener.accept(pending.call, entries)
            else:
                error = decode_error(body)
                pending.call.changed_steps = body.get("steps")
            if self._waits_for_quorum(pending.call, error):
                connection.end("the member cannot reach a quorum")
                return
            del self._sent[number]
            self._weight -= pending.weight
            if pending.call.name == LOCK_WAIT:
                self._lock_waits -= 1
            self._finish(pending, error)
            self._send()
        elif kind == PeerFrameType.NOTICE:
            match frames.unpack(payload):
                case Notice.CONTACT, addresses, authorities, *_:
                    self._learn(addresses, authorities)
                case Notice.UNWRITABLE, cause, *_:
                    self.write_refusal = cause
                case Notice.EXPIRY, left_s, *_:
                    self.login.renewed(left_s)
                    if not left_s:
                        self._token_ended.unpark_all()
                case notice:
                    listener.notice(*notice)
        elif kind == PeerFrameType.GOODBYE:
            connection.goodbye = Goodbye(*frames.unpack(payload)[: len(Goodbye._fields)])
            connection.end(connection.goodbye.cause)
        elif kind == PeerFrameType.REFUSED:
            refusal = frames.decode_refusal(payload)
            self.refusal = refusal if isinstance(refusal, errors.AccessDenied) else None
            connection.refused(refusal)

    def _waits_for_quorum(self, call: RemoteCall, error: errors.AspenError | None) -> bool:
        """Whether a call that has failed for want of a quorum stays unanswered, for the next connection."""
        lacks_quorum = isinstance(error, errors.NoQuorum | errors.OutcomeUnknown)
        return lacks_quorum and self._is_patient(call) and not self._is_recovering and call.name != "statfs"

    def _learn(self, addresses: tuple[str, ...], authorities: tuple[bytes, ...]) -> None:
        """Adopts and saves the members' addresses and the CAs that a member has sent. The present address
        stays, since it may be one that only this host uses.
        """
        known = self.credentials
        self._authorities = authorities
        learned = known.with_contact([*addresses, self.address], authorities)
        if learned != known:
            self.credentials = learned
            if credentials_file.update(self._path, learned):
                self._saved = learned
        self._facts["learned"] = self._saved.encode(), learned.addresses, learned.fingerprints

    @property
    def is_file_outdated(self) -> bool:
        """Whether the file names none of the present CAs."""
        return set(self._saved.fingerprints).isdisjoint(self.credentials.fingerprints)

    # --- connections ---

    async def connect(self, first: str = "", *, only: bool = False) -> bool:
        """Tries each address once, `first` before the others or `only` that. Returns whether it has a
        connection, for `run` to serve.
        """
        for address in self._addresses_to_try(first, only=only):
            try:
                admission = await self._attach(address)
                self._check_same_kind(admission)
            except errors.AspenError as error:
                self.failures[address] = error
                if isinstance(error, errors.AccessDenied):
                    self.refusal = error
                    return False
                continue
            if first and address != first and self.now_s() - self.since_s < protocol.SESSION_S:
                # This host's own network may have been down, and have come back after the first attempt.
                with trio.move_on_after(_AGAIN_S), contextlib.suppress(errors.AspenError):
                    other, admission = admission, await self._attach(first)
                    other.stream.close()
            self._facts["session"] = admission.address, admission.id
            self._facts["usage"] = admission.attached.usage
            self.address = admission.address
            self.attached = admission.attached
            self._arrived = _Connection(admission.stream, admission.early, self._take, self._ping_fields)
            return True
        return False

    def _check_same_kind(self, admission: _Admission) -> None:
        """Raises AccessDenied if the export was made anew, and `is_personal` has changed.

        That decides who checks permissions and who may use the mount, which its kernel was told only once.
        """
        mounted = Export.from_fields(self._facts.get("export", admission.attached.export))
        if mounted.is_personal != Export.from_fields(admission.attached.export).is_personal:
            admission.stream.close()
            raise errors.AccessDenied(
                "the export was made anew with another --trust, or as a share: unmount, and attach again"
            )

    def _addresses_to_try(self, first: str, *, only: bool) -> list[str]:
        others = list(self.credentials.addresses)
        if not self.credentials.is_pinned:
            others = random.sample(others, len(others))
        others.sort(key=lambda address: address == self.address)  # the last one has just failed
        if only:
            return [first]
        return list(dict.fromkeys(filter(None, [first, *others])))

    async def _attach(self, address: str) -> _Admission:
        """Asks a member for a session, after a login if the client has no valid token.

        Only the last session can be resumed, since an earlier one lacks the writes and locks of the time
        between. After WAIT_S even the last cannot, because calls such as an unlock have been given up.
        """
        known = self.credentials
        token, certificate = self._saved_token.take() if self._saved_token else (known.token, ())
        last_address, id_ = self._facts.get("session", ("", b""))
        if address != last_address or self.now_s() - self.since_s > WAIT_S:
            id_ = random.SystemRandom().randbytes(protocol.ID_BYTES)
        self._authorities = self._authorities or await dial.fetch_authorities(address, known.fingerprints)
        greeting = Attach(id_, token, known.export, socket.gethostname(), installed.release())
        greeting = greeting._replace(abilities=self._abilities)
        if known.login is None or self._saved_token:
            answer = await dial.attach(address, self._authorities, greeting, certificate)
            return _Admission(address, id_, *answer)
        async with self._logging_in:
            # If the token of an earlier login is refused, the second round logs in anew.
            has_logged_in = False
            while True:
                if not self.login.token:
                    has_logged_in = True
                    await self._log_in(address, id_)
                greeting = greeting._replace(token=self.login.token, method=known.login.method)
                try:
                    answer = await dial.attach(address, self._authorities, greeting, known.login.certificate)
                except errors.InvalidArgument as error:
                    raise self.login.failed(str(error), error.reason) from None
                except errors.AccessDenied as error:
                    await self.log_out(address)
                    if has_logged_in:
                        raise self.login.failed(str(error), error.reason) from None
                else:
                    self.login.accepted()
                    return _Admission(address, id_, *answer)

    # --- logins ---

    async def _log_in(self, address: str, id_: bytes) -> bool:
        """Gets a new token. Returns whether the present connection goes on with it."""
        self._read_credentials()
        known = self.credentials
        assert known.login is not None
        self._authorities = self._authorities or await dial.fetch_authorities(address, known.fingerprints)
        return await self.login.log_in(known.login, address, self._authorities, id_, known.export)

    async def _replace_tokens(self) -> None:
        """Logs in before the token ends. The connection goes on, unless the new token has another holder."""
        while True:
            with trio.move_on_after(0.5):
                await self._token_ended.park()
            async with self._logging_in:
                connection = self._connection
                former_token = self.login.token
                if connection is None or not self.login.is_due:
                    continue
                try:
                    is_in_use = await self._log_in(*self._facts["session"])
                except errors.AspenError as error:
                    if not isinstance(error, errors.AccessDenied):
                        self.login.failed(str(error), error.reason)
                    continue
                self.login.accepted()
            try:
                with trio.move_on_after(_REPLACED_S):
                    await self._token_ended.park()
            finally:
                await log_out(former_token, [self.address], self.credentials.fingerprints)
            if not is_in_use:  # the member finds the revocation, and ends the connection in order
                await connection.over.wait()

    async def _follow_saved_token(self, saved_token: SavedToken) -> None:
        """Ends the connection at a login or a logout, so that the next one has the new token or none."""
        while True:
            await saved_token.wait_replaced()
            if self._connection is not None:
                self._connection.end("the saved login has changed")

    async def log_out(self, address: str = "") -> None:
        """Revokes the token if a login has made it, at `address` or at any member."""
        token = self.login.token
        others = dict.fromkeys([self.address, *self.credentials.addresses])
        self.login.drop()
        addresses = [address] if address else list(filter(None, others))
        await log_out(token, addresses, self.credentials.fingerprints)

    # --- running ---

    async def run(self, listener: Listener, has_files: Callable[[], bool]) -> None:
        """Keeps a connection until cancelled. It begins with that of `connect`, if there is one. `has_files`
        returns whether files are open.
        """
        self._listener = listener
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._expire_calls)
            if self._saved_token is not None:
                nursery.start_soon(self._follow_saved_token, self._saved_token)
            elif self.credentials.login is not None:
                nursery.start_soon(self._replace_tokens)
            else:
                nursery.start_soon(self._follow_file)
            if self.attached is None:
                await self._reconnect(None, has_files)
            while True:
                goodbye = await self._serve(self._arrived, listener)
                await self._reconnect(goodbye, has_files)

    async def _expire_calls(self) -> None:
        while True:
            await trio.sleep(1)
            if self._connection is None:
                self._fail_queued()
                self._slow_ended.unpark_all()

    async def _serve(self, connection: _Connection, listener: Listener) -> Goodbye | None:
        """Runs a connection until it ends, and queues its unanswered calls again. Returns the member's
        goodbye, if it has sent one.
        """
        attached = self.attached
        assert attached is not None
        self.refusal = None
        self.failures = {}
        self.since_s = self.now_s()
        self.connection_count += 1
        self._is_shut = False
        log.info("connected member=%s address=%s", attached.member, self.address)
        self._learn(attached.addresses, attached.authorities)
        with contextlib.suppress(OSError):
            connection.stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
        # The waiting calls will open or release these handles themselves, so the recovery must leave them.
        handle_calls = (call for call in self.waiting() if call.name in ("open", "create", "release"))
        queued = {call.arguments.handle for call in handle_calls}
        self._is_recovering = True
        listener.connected(Export.from_fields(attached.export), set(attached.handles), queued)
        self._connection = connection
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._recover, connection, listener)
            await connection.run()
            nursery.cancel_scope.cancel()
        self._connection = None
        self.since_s = self.now_s()
        self.write_refusal = ""
        self.was_refused = False
        log.info("disconnected member=%s: %s", attached.member, connection.cause)
        self.failures[self.address] = errors.PeerUnreachable(connection.cause)
        self._take_back(connection.goodbye, listener)
        for call in self.waiting():
            if call.name == "statfs":  # umount(8) and df(1) must not wait for the next member
                self.conclude(call, errors.NoQuorum("the member is gone"))
        return connection.goodbye

    async def _recover(self, connection: _Connection, listener: Listener) -> None:
        """Runs the recovery, and then sends the calls that have waited."""
        facts = self._facts
        try:
            facts["named"] = await listener.recover(self.mount_id, facts.get("named", (0, b"")))
        except errors.AspenError as error:
            await trio.sleep(_AGAIN_S)
            connection.end(f"the session was not recovered: {error}")
            return
        # The recovery has appended the writes that it repeats. Its own unsent calls stay in front.
        waiting = sorted(self._queue, key=lambda pending: pending.call.order)
        self._queue = self._first
        self._first = deque()
        for pending in waiting:
            try:
                if unknown := _unknown_outcome(pending.call):
                    raise unknown
                if pending.call.check is not None and not pending.call.is_done:
                    pending.call.check()
                pending.call.move(CallEvent.CLEARED)
                self._queue.append(pending)
            except errors.AspenError as error:
                self._finish(pending, error)
        self._is_recovering = False
        self._send()

    def _take_back(self, goodbye: Goodbye | None, listener: Listener) -> None:
        """Queues the unanswered calls of an ended connection again."""
        sent = self._sent
        self._sent = {}
        self._weight = 0
        self._lock_waits = 0
        self._first.clear()
        if self._is_recovering:  # this member has seen none of the programs' calls
            return
        if goodbye is not None and goodbye.synced is not None:
            listener.synced(set(goodbye.synced))
        for order, pending in sent.items():
            may_have_run = goodbye is None or order in goodbye.begun
            if may_have_run or pending.call.name in ("lock", LOCK_WAIT):
                pending.call.move(CallEvent.LOST)
        # The next connection reopens all files anyway.
        unanswered = *sent.values(), *self._queue
        self._queue = deque(pending for pending in unanswered if pending.call.name != "reopen")
        # A recovery finds out only whether changes have run, so other calls need not wait for their error.
        for call in self.waiting():
            if not is_change(call.name, call.arguments) and (error := _unknown_outcome(call)):
                self.conclude(call, error)

    async def _reconnect(self, goodbye: Goodbye | None, has_files: Callable[[], bool]) -> None:
        """Tries until a member admits this client. Its session at the last member is worth waiting for."""
        assert self._listener is not None
        returns = goodbye is not None and goodbye.returns
        pause_s = _PAUSE_S_MIN
        while True:
            if self.refusal is not None:
                await self._wait_refused(self._listener)
            # The last member has the open files, unless it has said that their session ends.
            prefers_last = has_files() and (returns or goodbye is None)
            waits_for_last = prefers_last and returns and self.now_s() - self.since_s < _RETURN_S
            if await self.connect(self.address if prefers_last else "", only=waits_for_last):
                return
            await trio.sleep(random.uniform(pause_s / 2, pause_s))
            self._authorities = ()  # it may have missed a rotation
            if self.now_s() - self.since_s > _RETURN_S:
                self._read_credentials()
            pause_s = min(1.5 * pause_s, _PAUSE_S_MAX / 8 if waits_for_last else _PAUSE_S_MAX)

    async def _wait_refused(self, listener: Listener) -> None:
        """Shuts the mount for its programs, and waits a while for other credentials in the file."""
        if not self._is_shut:
            self._is_shut = True
            self.was_refused = True
            log.warning("refused: %s", self.refusal)
            listener.drop_caches()
        self._fail_queued()
        if self._saved_token is not None:
            with trio.move_on_after(_REFUSED_S):
                await self._saved_token.wait_replaced()
            self._read_credentials()
        elif self.credentials.login is None:
            await trio.sleep(_REFUSED_S)
            self._read_credentials()
        while time.time() < self.login.retries_at_s:
            await trio.sleep(1)
            self._read_credentials()

    def _read_credentials(self) -> None:
        """Adopts the credentials of a new line for the same export, if the file has them. Saving the file
        again ends the pause after a failed login.

        It adopts no other login, since another job may have saved its own in this file.
        """
        if (modified_ns := self._modified_ns()) != self._saved_ns:
            self._saved_ns = modified_ns
            self.login.reset()
        with contextlib.suppress(errors.InvalidArgument):
            on_disk = credentials_file.read(self._path)
            known = self.credentials
            is_same_export = (on_disk.cluster, on_disk.export) == (known.cluster, known.export)
            if not is_same_export or on_disk.login != known.login:
                return
            if on_disk != self._saved:
                self.credentials = on_disk
                self._saved = on_disk
                self._authorities = ()

    def begin_again(self) -> None:
        """Prepares another `connect` of a client that has never had a connection."""
        self.refusal = None
        self._authorities = ()
        self.since_s = self.now_s()
        self._read_credentials()

    async def _follow_file(self) -> None:
        """Adopts a new line of the same client while it is connected, if the member admits its token."""
        refused_token = ""
        settled = None  # these bytes of the file, with this `_saved`, are known to have nothing new
        while True:
            await trio.sleep(1)
            connection = self._connection
            known = self.credentials
            with contextlib.suppress(errors.AspenError, OSError):  # the next round tries again
                with self._path.open("rb") as file:
                    seen = file.read(credentials_file.FILE_BYTES_MAX), self._saved
                if seen == settled:  # parsing the certificates takes far longer
                    continue
                on_disk = credentials_file.read(self._path)
                settled = seen if on_disk == self._saved else None
                if connection is None or on_disk == self._saved:
                    continue
                if not on_disk.is_same_client(known) or on_disk.token == refused_token:
                    continue
                try:
                    await dial.check(known._replace(token=on_disk.token, addresses=(self.address,)))
                except errors.AccessDenied as error:
                    refused_token = on_disk.token
                    log.warning(
                        "the token in %s was refused, so the previous one stays in use: %s", self._path, error
                    )
                    continue
                with trio.move_on_after(_REPLACED_S):
                    while self.is_busy:  # noqa: ASYNC110 – it only saves repetitions
                        await trio.sleep(0.01)
                if connection is self._connection:
                    self.credentials = self._saved = on_disk
                    self._learn(known.addresses, tuple(self._authorities))  # the line may name an older CA
                    if on_disk.token != known.token:
                        connection.end("the client has a new token")

    def _modified_ns(self) -> int:
        try:
            return self._path.stat().st_mtime_ns
        except OSError:
            return 0

    async def detach(self) -> None:
        """Ends the session at the member, after the calls that are under way."""
        while self.is_busy if self.is_connected else self.is_reconnecting:  # noqa: ASYNC110
            await trio.sleep(0.01)
        if self.is_connected:
            with contextlib.suppress(errors.AspenError):
                await self.run_call(RemoteCall("detach", (), is_repeatable=False))


@lru_cache(256)
def _claim(writer: Writer, period: float) -> tuple[object, ...]:
    """Returns `WireCall.writer`, with this host's names. A new `period` outdates the cached ones."""
    uids = writer.uid, writer.login_uid
    return *uids, *("" if uid is None else storable(user_name(uid)) for uid in uids)
