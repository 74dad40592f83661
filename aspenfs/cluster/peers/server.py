"""The accepting end of a link: authenticates peers, receives messages and requests, and sends answers.

Belongs here: the listening sockets, unauthenticated clients, each `IncomingChannel`. Not here: the connecting
end (`links.py`), which nodes are members (`network.py`), join requests (`admission.py`).

A client is unauthenticated (a *stranger*) until its certificate and greeting are checked. Until then it has a
deadline and may send one small frame. The number of strangers is bounded: the oldest one of the busiest host
makes room for a new one. At worst a stranger ends its own connection and causes one log line.
"""

import contextlib
import errno
import logging
import ssl
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import trio
from cryptography import x509

from aspenfs import errors
from aspenfs.cluster.peers import addresses, ca, frames
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.cluster.peers.ca import NodeName
from aspenfs.cluster.peers.channel import FrameGuard, PeerChannel
from aspenfs.cluster.peers.frames import Direction, Parts, PeerFrameType, PeerHello, PeerRequest, PeerWelcome
from aspenfs.cluster.peers.links import UNSENT_BYTES
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream
from aspenfs.cluster.raft.messages import Message
from aspenfs.cluster.tunnel import key as iroh_key
from aspenfs.errors import AspenError, InvalidArgument, ProtocolError
from aspenfs.limits import (
    PEER_FRAME_BYTES_MAX,
    PEER_GREETING_BYTES_MAX,
    PEER_HANDSHAKE_S,
    PEER_IDLE_MS,
    PEER_REQUESTS_BYTES_MAX,
    PEER_REQUESTS_MAX,
    PEER_UNAUTHENTICATED_MAX,
    PROPOSAL_TIMEOUT_MS,
)

log = logging.getLogger(__name__)

Handler = Callable[[int, Any], Awaitable[Any]]
AtOnce = Callable[[int, Any, Callable[[Any], None]], None]  # without a task: see `seams.PeerCallbacks`
# Serves a client mount, by its stream, the type and payload of its greeting, and its host. Returns the
# connection, which has not run, or None if the answer ends it.
ClientHandler = Callable[[TlsStream, int, bytes, str], Awaitable[PeerChannel | None]]
_CLIENT_GREETINGS = (PeerFrameType.ATTACH, PeerFrameType.LOGIN, PeerFrameType.LOGOUT)

SIGN_OF_LIFE = frames.encode(PeerFrameType.PONG, (0,))

_LINES_MAX = 20  # the log gets at most so many lines about refused clients in _LINES_S
_LINES_S = 10


class ServerOwner(Protocol):
    """What the accepting end needs from its node; `PeerNetwork` implements it."""

    @property
    def handlers(self) -> Mapping[str, Handler]: ...

    @property
    def handlers_at_once(self) -> Mapping[str, AtOnce]: ...

    @property
    def clients(self) -> ClientHandler | None: ...

    def server_context(self) -> ssl.SSLContext: ...

    def certificate_of(self, stream: TlsStream) -> x509.Certificate | None:
        """Returns the client's certificate, if any. Raises PeerRefused if it has expired."""

    async def check_client(self, name: NodeName, hello: PeerHello, host: str) -> None:
        """Raises PeerRefused unless the certified node `name` may connect from `host` with this greeting."""

    def welcome(self) -> PeerWelcome: ...

    def incoming_opened(self, channel: IncomingChannel) -> None:
        """Called when a member has connected; `incoming_closed` follows when that connection ends."""

    def incoming_closed(self, channel: IncomingChannel) -> None: ...

    def needs_connection(self, hello: PeerHello) -> bool:
        """Whether this node's link to the sender of `hello`, of the same kind, needs a connection."""

    def adopt(self, stream: TlsStream, hello: PeerHello) -> bool:
        """Hands a reversed connection to that link. Returns False if it does not need one."""

    def decode(self, peer: int, values: Sequence[Any]) -> Sequence[Message]:
        """Validates and builds the Raft messages of `peer` from decoded msgpack. Raises ProtocolError."""

    @property
    def deliver(self) -> Callable[[int, Sequence[Message]], object]:
        """The callback for a peer's Raft messages. An exception from it stops the network."""

    async def answer_unauthenticated(self, kind: int, payload: bytes, host: str) -> bytes:
        """Returns the frame that answers a client without a certificate, or raises an AspenError."""


class IncomingChannel(PeerChannel):
    """A connection on which another member sends Raft messages and requests, and this node answers."""

    def __init__(
        self, stream: TlsStream, hello: PeerHello, owner: ServerOwner, name: NodeName, issuer: x509.Name
    ) -> None:
        super().__init__(stream)
        self.hello = hello
        self.peer = name.node_id
        self.log_id = name.log_id
        self.incarnation = hello.incarnation
        self.issuer = issuer  # the CA of its certificate
        self._owner = owner
        self._running: dict[int, trio.CancelScope] = {}  # by number, until a request is answered or cancelled

    async def _read(self) -> None:
        guard = FrameGuard(self.peer)

        def take(received: list[memoryview]) -> bool:
            for frame in received:
                with guard:
                    messages = self._take_in(*frames.split(frame))
                if messages:
                    self._owner.deliver(self.peer, messages)
            return self.queued_bytes > PEER_REQUESTS_BYTES_MAX

        while True:
            await self.stream.serve(PEER_FRAME_BYTES_MAX, take)
            # A peer that does not read its answers may not send more requests.
            await self.drained_to(PEER_REQUESTS_BYTES_MAX)

    def _take_in(self, kind: int, payload: memoryview) -> Sequence[Message]:
        """Handles one frame. Returns the Raft messages in it, which the caller delivers."""
        if kind == PeerFrameType.MESSAGES:
            return self._owner.decode(self.peer, frames.decode_messages(payload))
        if kind == PeerFrameType.REQUEST:
            self._start(frames.decode_request(payload))
        elif kind == PeerFrameType.PING:
            (sent,) = frames.decode_numbers(payload, 1)
            self.push(frames.encode(PeerFrameType.PONG, (sent,)))
        elif kind == PeerFrameType.CANCEL:
            (number,) = frames.decode_numbers(payload, 1)
            # Its slot is free at once: the peer's next request may be in the same read.
            if scope := self._running.pop(number, None):
                scope.cancel()
        else:
            raise ProtocolError(f"unexpected frame of type {kind} on an incoming connection")
        return ()

    def _on_ping_interval(self) -> None:
        # This answers no ping: on a slow line, the other end's ping may be stuck behind a long frame.
        self.push(SIGN_OF_LIFE)
        self.ask_to_dial_back()

    def ask_to_dial_back(self) -> None:
        """Asks the peer for a reversed connection, if this node's link to it needs one."""
        if self.hello.direction is Direction.OFFERS_REVERSAL and self._owner.needs_connection(self.hello):
            self.push(frames.encode(PeerFrameType.DIAL_BACK, ()))

    def _start(self, request: PeerRequest) -> None:
        """Passes a request to its handler: in a new task, or directly if the handler needs none."""
        if request.number in self._running:
            raise ProtocolError(f"request {request.number} is already in progress")
        if len(self._running) >= PEER_REQUESTS_MAX:
            raise ProtocolError(f"too many requests in progress (limit {PEER_REQUESTS_MAX})")
        self._running[request.number] = scope = trio.CancelScope()
        if handler := self._owner.handlers.get(request.kind):
            assert self.nursery is not None
            self.nursery.start_soon(self._run_request, handler, request, scope)
            return
        done = partial(self._reply, request, scope)
        try:
            at_once = self._owner.handlers_at_once.get(request.kind)
            if at_once is None:
                raise errors.NotSupported(f"this node does not support requests of kind {request.kind!r}")
            at_once(self.peer, request.body, done)
        except Exception as error:
            done(error)

    async def _run_request(self, handler: Handler, request: PeerRequest, scope: trio.CancelScope) -> None:
        with scope:
            try:
                answer = await handler(self.peer, request.body)
            except Exception as error:
                self._reply(request, scope, error)
            else:
                self._reply(request, scope, answer)

    def _reply(self, request: PeerRequest, scope: trio.CancelScope, outcome: Any) -> None:
        """Sends an answer or an exception, unless the request was cancelled or the connection has ended."""
        if self._running.get(request.number) is scope and not self.over.is_set():
            del self._running[request.number]
            self.push_now(*self._frame(request, outcome))

    def _frame(self, request: PeerRequest, outcome: Any) -> Parts:
        """Encodes an answer or a failure. An exception that is no AspenError is logged as a bug."""
        number, kind, _ = request
        if not isinstance(outcome, Exception):
            try:
                return frames.encode_answer(number, kind, outcome)
            except AspenError as error:
                outcome = error
        if isinstance(outcome, errors.TooLarge | InvalidArgument):
            log.info("peers: node=%d request=%s refused: %s", self.peer, kind, outcome)
        elif not isinstance(outcome, AspenError):
            log.error("peers: node=%d request=%s failed", self.peer, kind, exc_info=outcome)
            outcome = errors.RemoteFailure(f"the node failed to handle {kind}; its log has the cause")
        return frames.encode_failure(number, outcome)


class _UnauthenticatedClient:
    """A client whose certificate and greeting have not been checked yet."""

    __slots__ = ("crowded_out", "host", "scope")

    def __init__(self, host: str) -> None:
        self.host = host
        self.crowded_out = False
        self.scope = trio.CancelScope(deadline=trio.current_time() + PEER_HANDSHAKE_S)


class PeerServer:
    """Accepts connections on all listeners until cancelled; the listeners are closed then."""

    def __init__(self, owner: ServerOwner) -> None:
        self._owner = owner
        self._strangers: dict[_UnauthenticatedClient, None] = {}  # oldest first
        self._written_at: deque[float] = deque(maxlen=_LINES_MAX)  # the times of the last logged refusals
        self._untold = 0  # refusals that were not logged since then

    @property
    def strangers(self) -> int:
        return len(self._strangers)

    async def serve(self, listeners: Sequence[trio.abc.Listener[Any]]) -> None:
        await trio.serve_listeners(self._accepted, list(listeners))

    async def _accepted(self, accepted: addresses.Accepted) -> None:
        """Authenticates a new connection, and then serves it until it ends."""
        host, address = _remote(accepted)
        sock = addresses.detach_socket(accepted.socket)
        stream = TlsStream(sock, self._owner.server_context(), server=True)
        self._make_room()
        stranger = _UnauthenticatedClient(host)
        self._strangers[stranger] = None
        channel = None
        cause = "the greeting timed out"
        try:
            with stranger.scope:
                channel, cause = await self._meet(stream, stranger)
        finally:
            del self._strangers[stranger]
            if channel is None:
                stream.close()
        if isinstance(channel, IncomingChannel):
            addresses.tune(sock, unsent_bytes=UNSENT_BYTES[channel.hello.link], silence_ms=PEER_IDLE_MS)
            if channel.hello.direction is not Direction.REVERSED:
                await self.serve_member(channel, address)
            elif not self._owner.adopt(stream, channel.hello):
                stream.close()
        elif channel is not None:  # a client mount
            await channel.run()
        elif cause:
            self._tell(
                address,
                "it was dropped to make room for newer connections" if stranger.crowded_out else cause,
            )

    async def serve_member(self, channel: IncomingChannel, address: str) -> None:
        """Runs a member's connection until it ends."""
        where = f"node={channel.peer} link={channel.hello.link.name.lower()} address={address}"
        log.info("peers: %s connected", where)
        self._owner.incoming_opened(channel)
        try:
            await channel.run()
        finally:
            self._owner.incoming_closed(channel)
            log.info("peers: %s disconnected: %s", where, channel.cause)

    # --- strangers ---

    async def _meet(
        self, stream: TlsStream, stranger: _UnauthenticatedClient
    ) -> tuple[PeerChannel | None, str]:
        """Runs the handshake and greeting. Returns the connection, or None and the cause of failure.

        The cause is "" for a client without a certificate that got its answer.
        """
        try:
            await stream.handshake()
        except Broken as error:
            return None, str(error)
        try:
            return await self._greeted(stream, stranger), ""
        except Broken as error:
            return None, str(error)
        except AspenError as error:
            refusal = error
        except Exception:
            log.exception("peers: a greeting failed")
            refusal = errors.RemoteFailure("the node failed to handle the greeting; its log has the cause")
        with contextlib.suppress(Broken):
            await stream.send([frames.encode_refusal(refusal)])
        return None, str(refusal)

    async def _greeted(self, stream: TlsStream, stranger: _UnauthenticatedClient) -> PeerChannel | None:
        """Answers a client's first frame. Returns its connection, or None if the answer ends it."""
        received = await stream.receive(PEER_GREETING_BYTES_MAX)
        kind, payload = frames.split(received[0])
        if len(received) > 1:
            raise ProtocolError("the peer sent more data before its greeting was answered")
        certificate = self._owner.certificate_of(stream)
        if certificate is None:
            # A join or a login may need the leader and a commit.
            stranger.scope.deadline += 2 * PROPOSAL_TIMEOUT_MS / 1000
            if kind in _CLIENT_GREETINGS and self._owner.clients is not None:
                return await self._owner.clients(stream, kind, bytes(payload), stranger.host)
            answer = await self._owner.answer_unauthenticated(kind, bytes(payload), stranger.host)
            await stream.send([answer])
            return None
        name = ca.name_of(certificate)
        if name is None or kind != PeerFrameType.HELLO:
            raise ProtocolError("the peer must present a node certificate and begin with a greeting")
        hello = frames.decode_hello(payload)
        await self._owner.check_client(name, hello, stranger.host)
        await stream.send([frames.encode_welcome(self._owner.welcome())])
        if hello.direction is Direction.REVERSED:
            # Wait for the peer's sign of life: it accepts this node, and has read the welcome before
            # any further frame is sent.
            await stream.receive(PEER_GREETING_BYTES_MAX)
        return IncomingChannel(stream, hello, self._owner, name, certificate.issuer)

    def _make_room(self) -> None:
        """At the bound on strangers, ends the oldest one of the host that has the most."""
        staying = [stranger for stranger in self._strangers if not stranger.crowded_out]
        if len(staying) >= PEER_UNAUTHENTICATED_MAX:
            counts = Counter(stranger.host for stranger in staying)
            [(busiest, _)] = counts.most_common(1)
            oldest = next(stranger for stranger in staying if stranger.host == busiest)
            oldest.crowded_out = True
            oldest.scope.cancel()

    def _tell(self, address: str, cause: str) -> None:
        """Logs a refused client, rate-limited so that many connections cannot flood the log."""
        now = trio.current_time()
        if len(self._written_at) == _LINES_MAX and now - self._written_at[0] < _LINES_S:
            self._untold += 1
            return
        self._written_at.append(now)
        more = f" ({self._untold} earlier ones were not logged)" if self._untold else ""
        self._untold = 0
        log.info("peers: address=%s refused: %s%s", address, cause, more)


def _remote(accepted: addresses.Accepted) -> tuple[str, str]:
    """Returns the remote end's host, and its address for the log."""
    if not isinstance(accepted, trio.SocketStream):
        return accepted.host, f"iroh:{accepted.host}"
    try:
        host, port = accepted.socket.getpeername()[:2]
    except OSError:
        return "?", "?"  # it has gone already
    return host, str(addresses.PeerAddress(host, port))


async def open_listeners(wanted: Sequence[PeerAddress], directory: Path) -> list[addresses.Listener]:
    """Listens on all of the addresses or on none. Raises Busy if a port is in use, else InvalidArgument."""
    listeners: list[addresses.Listener] = []
    try:
        for address in wanted:
            listeners += await addresses.listen(address, directory / iroh_key.MEMBER_FILE)
    except (OSError, AspenError) as error:
        for listener in listeners:
            listener.socket.close()
        cause = f"cannot listen on {address}: {getattr(error, 'strerror', None) or error}"
        if error.errno == errno.EADDRINUSE:
            raise errors.Busy(f"{cause}: another daemon is using that port; choose another port") from None
        if error.errno == errno.EADDRNOTAVAIL:
            cause += (
                ": this host does not have that address (any more); mount with -o listen=HOST:PORT, or "
                "correct peer.json in the state directory"
            )
        raise InvalidArgument(cause) from None
    return listeners
