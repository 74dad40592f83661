"""The end of a link that connects: finding the peer, proving who both are, sending, asking, trying again.

Belongs here: one `Link` for each peer and kind, and the `Outgoing` connection that it has now. Not
here: the end that accepts (`server.py`), which links there are (`network.py`).

A link has at most one connection that is used. A renewal makes the next one first; the old one is
*retired*: nothing new goes over it, and it ends when what was asked over it has been answered.
"""

import math
import random
import ssl
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol

import trio
from cryptography import x509

from aspenfs import errors
from aspenfs.errors import AspenError, PeerRefused, PeerUnreachable, ProtocolError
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
    PEER_REQUESTS_BYTES_MAX,
    PEER_REQUESTS_MAX,
)
from aspenfs.runtime.machine.identity import Incarnation
from aspenfs.runtime.peers import addresses, ca, frames
from aspenfs.runtime.peers.addresses import Address
from aspenfs.runtime.peers.ca import NodeName
from aspenfs.runtime.peers.channel import Channel, FrameGuard
from aspenfs.runtime.peers.frames import Hello, LinkKind, Parts, Type, Welcome
from aspenfs.runtime.peers.stream import Broken, TlsStream

UNSENT_BYTES: Final = {LinkKind.MESSAGES: 128 * KIB, LinkKind.BULK: 1 * MIB}


_chance = random.Random()  # own: nobody else's seed makes peers collide


class LinkOwner(Protocol):
    """What a link needs to know of its node, at each attempt anew; `network.PeerNetwork`."""

    def hello(self, kind: LinkKind) -> Hello: ...

    def client_context(self) -> ssl.SSLContext: ...

    def addresses(self, peer: int) -> tuple[Address, ...]: ...

    def certificate_of(self, stream: TlsStream) -> x509.Certificate | None:
        """What the other end shows. PeerRefused if it has expired."""

    def check_server(self, peer: int, name: NodeName | None) -> None:
        """PeerRefused unless a certificate of that name may answer where `peer` was called."""

    def check_level(self, peer: int, level: int) -> None:
        """PeerRefused if the release of the peer, which knows that feature level, is too old."""

    async def check_incarnation(self, peer: int, incarnation: Incarnation) -> None:
        """PeerRefused unless this start follows the latest known one: see `incarnations.py`."""

    def link_up(self, peer: int, kind: LinkKind) -> None: ...

    def link_down(self, peer: int, kind: LinkKind, error: AspenError) -> None:
        """An attempt failed, or a connection was lost."""


class _Asked(NamedTuple):
    """One request on its way."""

    size: int
    done: Callable[[Any], object]  # gets the answer or an AspenError, in the loop; must not raise
    deadline: float = math.inf  # by the loop's clock


class Outgoing(Channel):
    """A connection that this node made. Requests over it; nothing comes in but answers."""

    def __init__(self, stream: TlsStream, peer: int, incarnation: int, clock: Callable[[], int]) -> None:
        """`incarnation`: the start of the peer that answered."""
        super().__init__(stream)
        self.peer, self.incarnation = peer, incarnation
        self.due = trio.Event()  # the link should get another connection: this one is over, or old
        self.round_trip_ns = 0  # of the last ping; 0: none yet
        self._clock = clock
        self._asked: dict[int, _Asked] = {}
        self._asked_bytes = 0
        self._waiting = trio.lowlevel.ParkingLot()
        self._waiting_count = 0  # includes requests that are woken and have not run yet
        self._retired = False
        self._renew_at = trio.current_time() + PEER_LINK_S_MAX * _chance.uniform(0.9, 1.0)

    async def run(self) -> None:
        try:
            await super().run()
        finally:
            self.due.set()
            cause = f"node {self.peer} went away before it answered: {self.cause}"
            for number in list(self._asked):
                self._answered(number, self.failure(cause))
            self._waiting.unpark_all()

    # --- requests ---

    async def ask(self, number: int, frame: Parts) -> Any:
        """Sends a request, waits for its answer, returns it or raises the error that it is.

        Waits its turn while too many are under way. The caller brings the timeout: when this is
        cancelled, the other end is told that nobody waits any more.
        """
        size = sum(map(len, frame))
        await self._await_turn(size)
        answered, outcomes = trio.Event(), []

        def done(outcome: Any) -> None:
            outcomes.append(outcome)
            answered.set()

        self._send(number, frame, _Asked(size, done))
        try:
            await answered.wait()
        finally:
            self._give_up(number)
        if isinstance(outcomes[0], AspenError):
            raise outcomes.pop()
        return outcomes[0]

    def start(self, number: int, frame: Parts, done: Callable[[Any], object], timeout_s: float) -> bool:
        """As `ask`, with a callback. False if it would wait its turn. Each ping looks for timeouts."""
        size = sum(map(len, frame))
        if self._waiting_count or not self._has_room(size) or self.over.is_set():
            return False
        self._send(number, frame, _Asked(size, done, trio.current_time() + timeout_s))
        return True

    def _send(self, number: int, frame: Parts, asked: _Asked) -> None:
        self._asked[number] = asked
        self._asked_bytes += asked.size
        self.push_now(*frame)

    def _give_up(self, number: int) -> None:
        """Ends a request that has no answer yet, and cancels it at the other end."""
        if number in self._asked:
            self.push(frames.encode(Type.CANCEL, (number,)))
            self._answered(number, PeerUnreachable(f"node {self.peer} did not answer in time"))

    def _answered(self, number: int, outcome: Any) -> None:
        asked = self._asked.pop(number, None)  # None: nobody waits any more
        if asked is not None:
            self._asked_bytes -= asked.size
            asked.done(outcome)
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
        """Ends when all that was asked has been answered and all that waits has been sent."""
        self._retired = True
        self._end_if_retired()

    def _end_if_retired(self) -> None:
        if self._retired and not self._asked and not self._waiting_count and not self.queued_bytes:
            self.end("replaced by a newer connection")

    def _emptied(self) -> None:
        self._end_if_retired()

    def _on_ping_interval(self) -> None:
        self.push(frames.encode(Type.PING, (self._clock(),)))
        now, used = trio.current_time(), self.stream.bytes_sent + self.stream.bytes_received
        if used > PEER_LINK_BYTES_MAX or now > self._renew_at:
            self.due.set()
        for number in [number for number, asked in self._asked.items() if asked.deadline <= now]:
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
        if kind == Type.ANSWER:
            self._answered(*frames.decode_answer(payload))
        elif kind == Type.FAILURE:
            self._answered(*frames.decode_failure(payload))
        elif kind == Type.PONG:
            (sent,) = frames.decode_numbers(payload, 1)
            if sent:  # else it only says that it lives
                self.round_trip_ns = max(1, self._clock() - sent)
        elif kind == Type.REFUSED:
            self.refused(frames.decode_refusal(payload))
        else:
            raise ProtocolError(f"a frame of type {kind} is not for the end that connected")


class Link:
    """Keeps a connection of one kind to one peer, as long as `run` runs."""

    def __init__(self, owner: LinkOwner, peer: int, kind: LinkKind, clock: Callable[[], int]) -> None:
        self.peer, self.kind = peer, kind
        self.channel: Outgoing | None = None  # the one that is used
        self.up = trio.Event()  # while there is one
        self._owner, self._clock = owner, clock
        self._hurry = trio.Event()
        self.good: Address | None = None  # the address that worked last
        self.scope = trio.CancelScope()

    def hurry(self) -> None:
        """Something has changed: an attempt is worth while now."""
        self._hurry.set()

    def renew(self) -> None:
        """What the connection was made with is outdated: make another one."""
        if self.channel is not None:
            self.channel.due.set()
        self.hurry()

    async def run(self) -> None:
        """Until cancelled (`scope`)."""
        with self.scope:
            async with trio.open_nursery() as nursery:
                pause_ms = float(PEER_BACKOFF_MS_MIN)
                while True:
                    try:
                        channel = await self._connect()
                    except AspenError as error:
                        if self.channel is None:
                            self._owner.link_down(self.peer, self.kind, error)
                        await self._pause(pause_ms)
                        pause_ms = min(2 * pause_ms, PEER_BACKOFF_MS_MAX)
                        continue
                    began = trio.current_time()
                    self._use(channel, nursery)
                    await channel.due.wait()
                    if trio.current_time() - began > PEER_BACKOFF_MS_MAX / 1000:
                        pause_ms = PEER_BACKOFF_MS_MIN
                    if channel.over.is_set():
                        await self._pause(pause_ms)
                        pause_ms = min(2 * pause_ms, PEER_BACKOFF_MS_MAX)

    def _use(self, channel: Outgoing, nursery: trio.Nursery) -> None:
        former, self.channel = self.channel, channel
        self.up.set()
        nursery.start_soon(self._run_channel, channel)
        if former is not None:
            former.retire()
        self._owner.link_up(self.peer, self.kind)

    async def _run_channel(self, channel: Outgoing) -> None:
        await channel.run()
        if self.channel is channel:
            self.channel, self.up = None, trio.Event()
            self._owner.link_down(self.peer, self.kind, channel.failure(channel.cause))

    async def _pause(self, pause_ms: float) -> None:
        """Half of it is random: peers that lost each other at the same time do not collide for ever."""
        self._hurry = trio.Event()
        with trio.move_on_after(pause_ms * _chance.uniform(0.5, 1.0) / 1000):
            await self._hurry.wait()

    # --- one attempt ---

    async def _connect(self) -> Outgoing:
        """PeerUnreachable, PeerRefused, or what else the peer answers."""
        known = self._owner.addresses(self.peer)
        failures: list[AspenError] = []
        for address in sorted(known, key=lambda each: each != self.good):
            try:
                channel = await self._connect_to(address)
            except AspenError as error:
                failures.append(error)
                continue
            self.good = address
            return channel
        # What somebody answered is worth more than that nobody did.
        answered = [error for error in failures if not isinstance(error, PeerUnreachable)]
        raise (answered or failures or [PeerUnreachable(f"node {self.peer} has no known address")])[0]

    async def _connect_to(self, address: Address) -> Outgoing:
        sock = await addresses.connect(address)
        addresses.tune(sock, unsent_bytes=UNSENT_BYTES[self.kind], silence_ms=PEER_IDLE_MS)
        stream = TlsStream(sock, self._owner.client_context(), server=False)
        try:
            with trio.move_on_after(PEER_HANDSHAKE_S):
                welcome = await self._greet(stream)
                self._owner.check_level(self.peer, welcome.level)
                await self._owner.check_incarnation(
                    self.peer, Incarnation(welcome.incarnation, welcome.process, welcome.former)
                )
                return Outgoing(stream, self.peer, welcome.incarnation, self._clock)
        except Broken as error:
            stream.close()
            raise PeerUnreachable(f"{address}: {error}") from None
        except BaseException:
            stream.close()
            raise
        stream.close()
        raise PeerUnreachable(f"{address}: no greeting in {PEER_HANDSHAKE_S} s")

    async def _greet(self, stream: TlsStream) -> Welcome:
        await stream.handshake()
        certificate = self._owner.certificate_of(stream)
        self._owner.check_server(self.peer, ca.name_of(certificate) if certificate else None)
        await stream.send([frames.encode_hello(self._owner.hello(self.kind))])
        kind, payload = frames.split((await stream.receive(PEER_GREETING_BYTES_MAX))[0])
        if kind == Type.REFUSED:
            refusal = frames.decode_refusal(payload)
            raise refusal if isinstance(refusal, errors.ClusterError) else PeerRefused(str(refusal))
        if kind != Type.WELCOME:
            raise ProtocolError(f"node {self.peer} answers a greeting with a frame of type {kind}")
        return frames.decode_welcome(payload)
