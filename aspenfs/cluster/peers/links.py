"""The connecting end of a link: connects to a peer, authenticates it, sends requests, and reconnects.

Belongs here: one `PeerLink` for each peer and kind, and its current `OutgoingChannel`. Not here: the
accepting end (`server.py`), which links exist (`network.py`).

A link uses one connection at a time. A renewal makes the next one first. The old one is *retired*: it takes
no new requests, and ends when its pending ones are answered.

If the peer cannot be dialled, it dials back, and the link uses that *reversed* connection as its own
(docs/dev/design/peers.md, "Reversed connections").
"""

import logging
import math
import random
import ssl
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

import trio
from cryptography import x509

from aspenfs import errors
from aspenfs.cluster.peers import addresses, ca, frames
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.cluster.peers.ca import NodeName
from aspenfs.cluster.peers.channel import FrameGuard, PeerChannel
from aspenfs.cluster.peers.frames import Direction, LinkKind, Parts, PeerFrameType, PeerHello, PeerWelcome
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream
from aspenfs.errors import AspenError, PeerRefused, PeerUnreachable, ProtocolError
from aspenfs.host.state_directory.identity import Incarnation
from aspenfs.limits import (
    KIB,
    MIB,
    PEER_BACKOFF_MS_MAX,
    PEER_BACKOFF_MS_MIN,
    PEER_FRAME_BYTES_MAX,
    PEER_GREETING_BYTES_MAX,
    PEER_HANDSHAKE_S,
    PEER_IDLE_MS,
    PEER_LINK_BYTES_MAX,
    PEER_LINK_S_MAX,
    PEER_REDIAL_S,
    PEER_REQUESTS_BYTES_MAX,
    PEER_REQUESTS_MAX,
)

log = logging.getLogger(__name__)

UNSENT_BYTES: Final = {LinkKind.MESSAGES: 128 * KIB, LinkKind.BULK: 1 * MIB}


_chance = random.Random()  # a private generator, so that a global seed cannot make peers retry in step


class Greeted(NamedTuple):
    """A connection that this node has made, after its peer has been checked."""

    stream: TlsStream
    certificate: x509.Certificate
    welcome: PeerWelcome


class LinkOwner(Protocol):
    """What a link needs from its node at each connection attempt; `PeerNetwork` implements it."""

    def hello(self, kind: LinkKind) -> PeerHello: ...

    def client_context(self) -> ssl.SSLContext: ...

    def addresses(self, peer: int) -> tuple[PeerAddress, ...]: ...

    def certificate_of(self, stream: TlsStream) -> x509.Certificate | None:
        """Returns the peer's certificate, if any. Raises PeerRefused if it has expired."""

    def check_server(self, peer: int, name: NodeName | None, address: PeerAddress) -> None:
        """Raises PeerRefused unless the certificate's `name` is that of the member `peer`.

        If it is that of another member, that one is sought at `address` from now on.
        """

    def check_level(self, peer: int, level: int) -> None:
        """Raises PeerRefused if `level`, the peer's highest feature level, is below the cluster's."""

    async def check_incarnation(self, peer: int, incarnation: Incarnation) -> None:
        """Raises PeerRefused if this incarnation is that of a copy: see `incarnations.py`."""

    def link_up(self, peer: int, kind: LinkKind) -> None: ...

    def link_down(self, peer: int, kind: LinkKind, error: AspenError) -> None:
        """Called when a connection attempt has failed or a connection was lost."""

    async def serve_reversed(self, greeted: Greeted, kind: LinkKind, address: PeerAddress) -> None:
        """Receives the peer's messages and requests on a connection that this node made, until it ends."""


class _PendingRequest(NamedTuple):
    """A request that waits for its answer."""

    size: int
    done: Callable[[Any], object]  # gets the answer or an AspenError, in the loop; must not raise
    deadline: float = math.inf  # by the loop's clock


class OutgoingChannel(PeerChannel):
    """A connection on which this node sends Raft messages and requests, and receives their answers."""

    def __init__(self, stream: TlsStream, peer: int, incarnation: int, clock: Callable[[], int]) -> None:
        """`incarnation` is the peer's, from its greeting."""
        super().__init__(stream)
        self.peer = peer
        self.incarnation = incarnation
        self.due = trio.Event()  # the link should get another connection: this one is over, or old
        self.round_trip_ns = 0  # of the last ping; 0: none yet
        self.dial_back: Callable[[], None] | None = None  # answers DIAL_BACK; None if the peer made it
        self._clock = clock
        self._asked: dict[int, _PendingRequest] = {}  # by number, until answered or given up
        self._asked_bytes = 0
        self._waiting = trio.lowlevel.ParkingLot()  # the requests that wait for room
        self._waiting_count = 0  # includes requests that are woken and have not run yet
        self._retired = False
        self._renew_at = trio.current_time() + PEER_LINK_S_MAX * _chance.uniform(0.9, 1.0)

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            self.due.set()
            cause = f"node {self.peer} disconnected before it answered: {self.cause}"
            for number in list(self._asked):
                self._answered(number, self.failure(cause))
            self._waiting.unpark_all()

    # --- requests ---

    async def ask(self, number: int, frame: Parts) -> Any:
        """Sends a request and returns its answer, or raises the peer's error.

        Waits while too many requests are in flight. The caller sets the timeout; a cancellation is sent to
        the peer.
        """
        size = sum(map(len, frame))
        await self._await_turn(size)
        answered = trio.Event()
        outcomes = []

        def done(outcome: Any) -> None:
            outcomes.append(outcome)
            answered.set()

        self._send(number, frame, _PendingRequest(size, done))
        try:
            await answered.wait()
        finally:
            self._give_up(number)
        if isinstance(outcomes[0], AspenError):
            raise outcomes.pop()
        return outcomes[0]

    def start(self, number: int, frame: Parts, done: Callable[[Any], object], timeout_s: float) -> bool:
        """Sends a request whose answer goes to `done`.

        Returns False, without sending, if it would have to wait. The timeout is checked at each ping.
        """
        size = sum(map(len, frame))
        if self._waiting_count or not self._has_room(size) or self.over.is_set():
            return False
        self._send(number, frame, _PendingRequest(size, done, trio.current_time() + timeout_s))
        return True

    def _send(self, number: int, frame: Parts, asked: _PendingRequest) -> None:
        self._asked[number] = asked
        self._asked_bytes += asked.size
        self.push_now(*frame)

    def _give_up(self, number: int) -> None:
        """Ends a request that has no answer yet, and cancels it at the other end."""
        if number in self._asked:
            self.push(frames.encode(PeerFrameType.CANCEL, (number,)))
            self._answered(number, PeerUnreachable(f"node {self.peer} did not answer in time"))

    def _answered(self, number: int, outcome: Any) -> None:
        request = self._asked.pop(number, None)  # None: nobody waits any more
        if request is not None:
            self._asked_bytes -= request.size
            request.done(outcome)
            if self._waiting_count:
                self._waiting.unpark()
            self._end_if_retired()

    def _has_room(self, size: int) -> bool:
        return not self._asked or (
            len(self._asked) < PEER_REQUESTS_MAX and self._asked_bytes + size <= PEER_REQUESTS_BYTES_MAX
        )

    async def _await_turn(self, size: int) -> None:
        while not self._has_room(size) and not self.over.is_set():
            self._waiting_count += 1
            try:
                await self._waiting.park()
            finally:
                self._waiting_count -= 1
        if self.over.is_set():
            raise self.failure(f"node {self.peer}: {self.cause}")
        self._waiting.unpark()  # there may be room for a further one

    # --- retirement ---

    def retire(self) -> None:
        """Closes the connection once all requests are answered and the send queue is empty."""
        self._retired = True
        self._end_if_retired()

    def _end_if_retired(self) -> None:
        if self._retired and not self._asked and not self._waiting_count and not self.queued_bytes:
            self.end("replaced by a newer connection")

    def _emptied(self) -> None:
        self._end_if_retired()

    def _on_ping_interval(self) -> None:
        """Pings, asks for a renewal if the connection is old or much used, and ends overdue requests."""
        self.push(frames.encode(PeerFrameType.PING, (self._clock(),)))
        now = trio.current_time()
        used = self.stream.bytes_sent + self.stream.bytes_received
        if used > PEER_LINK_BYTES_MAX or now > self._renew_at:
            self.due.set()
        for number in [number for number, request in self._asked.items() if request.deadline <= now]:
            self._give_up(number)

    # --- what comes in ---

    async def _read(self) -> None:
        guard = FrameGuard(self.peer)

        def take(received: list[memoryview]) -> None:
            for frame in received:
                with guard:
                    self._take_in(*frames.split(frame))

        await self.stream.serve(PEER_FRAME_BYTES_MAX, take)

    def _take_in(self, kind: int, payload: memoryview) -> None:
        if kind == PeerFrameType.ANSWER:
            self._answered(*frames.decode_answer(payload))
        elif kind == PeerFrameType.FAILURE:
            self._answered(*frames.decode_failure(payload))
        elif kind == PeerFrameType.PONG:
            (sent,) = frames.decode_numbers(payload, 1)
            if sent:  # 0 is only a sign of life
                self.round_trip_ns = max(1, self._clock() - sent)
        elif kind == PeerFrameType.REFUSED:
            self.refused(frames.decode_refusal(payload))
        elif kind == PeerFrameType.DIAL_BACK and self.dial_back is not None:
            self.dial_back()
        else:
            raise ProtocolError(f"unexpected frame of type {kind} on an outgoing connection")


class PeerLink:
    """Keeps a connection of one kind to one peer, as long as `run` runs."""

    def __init__(self, owner: LinkOwner, peer: int, kind: LinkKind, clock: Callable[[], int]) -> None:
        self.peer = peer
        self.kind = kind
        self.channel: OutgoingChannel | None = None  # the one that is used
        self.up = trio.Event()  # while there is one
        self._owner = owner
        self._clock = clock
        self._hurry = trio.Event()
        self.good: PeerAddress | None = None  # the address that worked last
        self.scope = trio.CancelScope()
        self.is_reversed = False  # the peer made the latest connection
        self.is_hidden = False  # the peer has dialled back, and dialling it has failed since
        self._is_dialling_back = False
        self._nursery: trio.Nursery | None = None

    @property
    def needs_connection(self) -> bool:
        """Whether the link has no connection, or one that is due for renewal."""
        return self.channel is None or self.channel.due.is_set()

    def hurry(self) -> None:
        """Cuts the backoff short, so that the next connection attempt starts now."""
        self._hurry.set()

    def renew(self) -> None:
        """Replaces the connection with a new one, for example after the credentials have changed."""
        if self.channel is not None:
            self.channel.due.set()
        self.hurry()

    async def run(self) -> None:
        """Keeps the link connected until `scope` is cancelled."""
        try:
            with self.scope:
                async with trio.open_nursery() as self._nursery:
                    await self._keep_dialling()
        finally:
            self._nursery = None

    async def _keep_dialling(self) -> None:
        """Connects, and reconnects with exponential backoff. A reversed connection only slows it down."""
        pause_ms = float(PEER_BACKOFF_MS_MIN)
        while True:
            before = self.channel
            try:
                channel = await self._connect()
            except AspenError as error:
                if self.channel is None:
                    self._owner.link_down(self.peer, self.kind, error)
                elif self.is_reversed and self.channel is before:
                    # The peer's connection lasted the whole attempt, so the peer runs but cannot be dialled.
                    if not self.is_hidden and self.kind == LinkKind.MESSAGES:
                        log.info("peers: node=%d dials back, since dialling it fails: %s", self.peer, error)
                    self.is_hidden = True
                is_served = self.is_hidden and self.channel is not None
                await self._pause(1000 * PEER_REDIAL_S if is_served else pause_ms)
                pause_ms = min(2 * pause_ms, PEER_BACKOFF_MS_MAX)
                continue
            began = trio.current_time()
            self.is_reversed = self.is_hidden = False
            channel.dial_back = self._dial_back
            self._use(channel)
            await channel.due.wait()
            if trio.current_time() - began > PEER_BACKOFF_MS_MAX / 1000:
                pause_ms = PEER_BACKOFF_MS_MIN  # only a connection that has lasted resets the backoff
            if channel.over.is_set():
                await self._pause(pause_ms)
                pause_ms = min(2 * pause_ms, PEER_BACKOFF_MS_MAX)

    def _use(self, channel: OutgoingChannel) -> None:
        assert self._nursery is not None
        former, self.channel = self.channel, channel
        self.up.set()
        self._nursery.start_soon(self._run_channel, channel)
        if former is not None:
            former.retire()
        self._owner.link_up(self.peer, self.kind)

    async def _run_channel(self, channel: OutgoingChannel) -> None:
        await channel.run()
        if self.channel is channel:
            self.channel = None
            self.up = trio.Event()
            self._owner.link_down(self.peer, self.kind, channel.failure(channel.cause))
            if self.is_reversed:
                self.hurry()

    async def _pause(self, pause_ms: float) -> None:
        """Sleeps until `hurry`, or for a random 50-100 % of `pause_ms` so that peers do not retry in step."""
        self._hurry = trio.Event()
        with trio.move_on_after(pause_ms * _chance.uniform(0.5, 1.0) / 1000):
            await self._hurry.wait()

    # --- one attempt ---

    async def _connect(self) -> OutgoingChannel:
        """Tries the peer's addresses in turn, beginning with the one that worked last.

        Raises PeerUnreachable, PeerRefused or the peer's error.
        """
        known = self._owner.addresses(self.peer)
        failures: list[AspenError] = []
        for address in sorted(known, key=lambda candidate: candidate != self.good):
            try:
                channel = await self._connect_to(address)
            except AspenError as error:
                failures.append(error)
                continue
            self.good = address
            return channel
        # An error that a node sent is more useful than a failure to connect.
        for failure in failures:
            if not isinstance(failure, PeerUnreachable):
                raise failure
        raise failures[0] if failures else PeerUnreachable(f"node {self.peer} has no known address")

    async def _connect_to(self, address: PeerAddress) -> OutgoingChannel:
        stream, _, welcome = await self._open(address, Direction.OFFERS_REVERSAL)
        return OutgoingChannel(stream, self.peer, welcome.incarnation, self._clock)

    async def _open(self, address: PeerAddress, direction: Direction) -> Greeted:
        sock = await addresses.connect(address)
        addresses.tune(sock, unsent_bytes=UNSENT_BYTES[self.kind], silence_ms=PEER_IDLE_MS)
        stream = TlsStream(sock, self._owner.client_context(), server=False)
        try:
            with trio.move_on_after(PEER_HANDSHAKE_S):
                certificate, welcome = await self._greet(stream, direction, address)
                self._owner.check_level(self.peer, welcome.level)
                await self._owner.check_incarnation(
                    self.peer, Incarnation(welcome.incarnation, welcome.process, welcome.former)
                )
                return Greeted(stream, certificate, welcome)
        except Broken as error:
            stream.close()
            raise PeerUnreachable(f"{address}: {error}") from None
        except BaseException:
            stream.close()
            raise
        stream.close()
        raise PeerUnreachable(f"{address}: no greeting received within {PEER_HANDSHAKE_S} s")

    async def _greet(
        self, stream: TlsStream, direction: Direction, address: PeerAddress
    ) -> tuple[x509.Certificate, PeerWelcome]:
        await stream.handshake()
        certificate = self._owner.certificate_of(stream)
        self._owner.check_server(self.peer, ca.name_of(certificate) if certificate else None, address)
        assert certificate is not None
        hello = self._owner.hello(self.kind)._replace(direction=direction)
        await stream.send([frames.encode_hello(hello)])
        received = await stream.receive(PEER_GREETING_BYTES_MAX)
        kind, payload = frames.split(received[0])
        if kind == PeerFrameType.REFUSED:
            refusal = frames.decode_refusal(payload)
            raise refusal if isinstance(refusal, errors.ClusterError) else PeerRefused(str(refusal))
        if kind != PeerFrameType.WELCOME:
            raise ProtocolError(
                f"node {self.peer} answered the greeting with an unexpected frame of type {kind}"
            )
        return certificate, frames.decode_welcome(payload)

    # --- reversed connections ---

    def adopt(self, stream: TlsStream, incarnation: int) -> bool:
        """Uses a connection that the peer has made for this link. Returns False if it needs none any more."""
        if self._nursery is None or not self.needs_connection:
            return False
        self.is_reversed = True
        self._use(OutgoingChannel(stream, self.peer, incarnation, self._clock))
        return True

    def _dial_back(self) -> None:
        """Starts to make a connection for the peer's link to this node, unless one is being made."""
        assert self._nursery is not None
        assert self.good is not None
        if not self._is_dialling_back:
            self._is_dialling_back = True
            self._nursery.start_soon(self._serve_reversed, self.good)

    async def _serve_reversed(self, address: PeerAddress) -> None:
        try:
            greeted = await self._open(address, Direction.REVERSED)
        except AspenError as error:
            log.debug("peers: node=%d not dialled back: %s", self.peer, error)  # it asks again
            return
        finally:
            self._is_dialling_back = False
        await self._owner.serve_reversed(greeted, self.kind, address)
