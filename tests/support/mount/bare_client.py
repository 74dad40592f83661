"""A client without a kernel, which sends a member whatever a test wants. Its methods block."""

import itertools
import os
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

import msgpack
import trio

from aspenfs import errors
from aspenfs.cluster.peers import frames
from aspenfs.cluster.peers.frames import PeerFrameType
from aspenfs.cluster.peers.tls_stream import Broken, TlsStream
from aspenfs.control.protocol import decode_error
from aspenfs.features.client_mounts.core.credentials import ClientCredentials
from aspenfs.features.client_mounts.core.export import ExportPath
from aspenfs.features.client_mounts.core.protocol import (
    DATA_BYTES_MAX,
    ID_BYTES,
    REQUIRED_ABILITIES,
    Attach,
    Reference,
)
from aspenfs.features.client_mounts.service.client import dial
from aspenfs.limits import PEER_FRAME_BYTES_MAX
from aspenfs.vfs.tree import Attr
from tests.support.waiting import DEADLINE_S, trio_pause

_AUTHORITIES: dict[tuple[bytes, ...], list[bytes]] = {}  # by their fingerprints


class Answer(NamedTuple):
    result: Any
    entries: Sequence[Any]

    @property
    def inode(self) -> Reference:
        return self.entries[0][:2]

    @property
    def attr(self) -> Attr:
        return Attr(self.entries[0][0], *self.entries[0][2])


class Disconnected(Exception):
    """The connection has ended without the answer."""


@contextmanager
def running_loop() -> Iterator[trio.lowlevel.TrioToken]:
    """Runs trio in a thread, for the connections of any number of clients."""
    started, stop, tokens = threading.Event(), trio.Event(), []

    async def main() -> None:
        tokens.append(trio.lowlevel.current_trio_token())
        started.set()
        await stop.wait()

    thread = threading.Thread(target=trio.run, args=(main,), daemon=True)
    thread.start()
    assert started.wait(DEADLINE_S)
    try:
        yield tokens[0]
    finally:
        tokens[0].run_sync_soon(stop.set)
        thread.join(DEADLINE_S)


def top(path: str) -> Reference:
    """Returns the reference to an exported path itself."""
    return 0, ExportPath(path.encode(), False).id


def frame(kind: int, payload: bytes) -> bytes:
    return (len(payload) + 1).to_bytes(4, "big") + bytes([kind]) + payload


class BareClient:
    """One connection. `received` has all bytes that the member has sent, and `end` its refusal or goodbye."""

    def __init__(
        self,
        loop: trio.lowlevel.TrioToken,
        address: str,
        credentials: ClientCredentials,
        *,
        id_: bytes = b"",
        reads: bool = True,
        abilities: tuple[str, ...] = REQUIRED_ABILITIES,
    ) -> None:
        self._abilities, self._user = abilities, ()
        self._loop, self.credentials, self.id = loop, credentials, id_ or os.urandom(ID_BYTES)
        self._numbers, self._outcomes = itertools.count(1), dict[int, Any]()
        self._changed, self._sending, self._scope = threading.Condition(), trio.Lock(), trio.CancelScope()
        self.notices: list[Any] = []
        self.answered: list[int] = []  # the numbers of the calls that have succeeded, in that order
        self.received, self.end, self.is_over, self._stays = bytearray(), None, False, False
        self._stream: TlsStream = trio.from_thread.run(self._attach, address, reads, trio_token=loop)

    async def _attach(self, address: str, reads: bool) -> TlsStream:
        if (known := self.credentials.fingerprints) not in _AUTHORITIES:
            _AUTHORITIES[known] = await dial.fetch_authorities(address, known)
        greeting = Attach(
            self.id, self.credentials.token, self.credentials.export, "bare", "0", abilities=self._abilities
        )
        stream, self.attached, _ = await dial.attach(address, _AUTHORITIES[known], greeting)
        self._stream = stream
        trio.lowlevel.spawn_system_task(self._serve, reads)
        return stream

    async def _serve(self, reads: bool) -> None:
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._ping)
                    with suppress(Broken):
                        while reads:
                            self._take(await self._stream.receive(PEER_FRAME_BYTES_MAX))
                        await trio.sleep_forever()
                    nursery.cancel_scope.cancel()
        finally:
            self._stream.close()
            with self._changed:
                self.is_over = True
                self._changed.notify_all()

    async def _ping(self) -> None:
        while True:
            await trio_pause(0.5)
            await self._send(frames.encode(PeerFrameType.PING, (0, ())))

    async def _send(self, data: bytes) -> None:
        with trio.fail_after(DEADLINE_S), suppress(Broken):
            async with self._sending:
                await self._stream.send([data])

    def _take(self, received: list[memoryview]) -> None:
        with self._changed:
            for kind, payload in map(frames.split, received):
                self.received += payload
                body = msgpack.unpackb(payload, use_list=False)
                if kind == PeerFrameType.ANSWER:
                    self._outcomes[body[0]] = Answer(*body[1])
                    self.answered.append(body[0])
                elif kind == PeerFrameType.FAILURE:
                    self._outcomes[body[0]] = error = decode_error(body[1])
                    error.steps = body[1].get("steps")
                elif kind == PeerFrameType.NOTICE:
                    self.notices.append(body)
                elif kind == PeerFrameType.REFUSED:
                    self.end = decode_error(body)
                elif kind == PeerFrameType.GOODBYE:
                    self.end = body[0]
                    if not self._stays:
                        self._scope.cancel()
            self._changed.notify_all()

    def act_as(self, uid: int, gid: int, *groups: int) -> BareClient:
        """Names this user in all further calls."""
        self._user = ((uid, gid, groups),)
        return self

    def stay_for_goodbye(self) -> None:
        """Keeps the connection open after a goodbye, until the member closes it."""
        self._stays = True

    def close(self) -> None:
        self._loop.run_sync_soon(self._scope.cancel)
        self.wait_over()

    # --- frames ---

    def send(self, data: bytes) -> None:
        trio.from_thread.run(self._send, data, trio_token=self._loop)

    def start_all(self, calls: Iterable[Sequence[Any]], path: Sequence[Any] = ()) -> list[int]:
        """Sends calls, each a name and arguments, in one piece. Returns their numbers."""
        made = [(next(self._numbers), name, arguments, path, *self._user) for name, *arguments in calls]
        self.send(b"".join(frame(PeerFrameType.REQUEST, msgpack.packb(one)) for one in made))
        return [one[0] for one in made]

    def outcome(self, number: int) -> Answer | errors.AspenError:
        with self._changed:
            assert self._changed.wait_for(lambda: number in self._outcomes or self.is_over, DEADLINE_S)
            if number not in self._outcomes:
                raise Disconnected(self.end)
            return self._outcomes.pop(number)

    def wait_over(self) -> Any:
        with self._changed:
            assert self._changed.wait_for(lambda: self.is_over, DEADLINE_S)
        return self.end

    # --- calls ---

    def call(self, *call: Any, path: Sequence[Any] = ()) -> Answer:
        found = self.outcome(*self.start_all([call], path))
        if isinstance(found, errors.AspenError):
            raise found
        return found

    def outcomes(self, calls: Iterable[Sequence[Any]], at_once: int = 64) -> list[Answer | errors.AspenError]:
        found, rest = [], iter(calls)
        while some := list(itertools.islice(rest, at_once)):
            found += map(self.outcome, self.start_all(some))
        return found

    def verdicts(self, calls: Iterable[Sequence[Any]], at_once: int = 64) -> list[str]:
        """Returns "ok" or the name of the error for each call."""
        found = self.outcomes(calls, at_once)
        return ["ok" if isinstance(one, Answer) else type(one).__name__ for one in found]

    def verdict(self, *call: Any) -> str:
        return self.verdicts([call])[0]

    def find(self, exported: str, below: str = "") -> Reference:
        inode = self.call("getattr", top(exported)).inode
        for name in filter(None, below.split("/")):
            inode = self.call("lookup", inode, name.encode()).inode
        return inode

    def open(self, inode: Reference, flags: int = os.O_RDONLY) -> int:
        handle = next(self._numbers)
        self.call("open", inode, handle, flags, False)
        return handle

    def create(self, directory: Reference, name: bytes) -> tuple[int, Reference]:
        handle = next(self._numbers)
        return handle, self.call("create", directory, name, handle, 0o644, os.O_RDWR).inode

    def content(self, inode: Reference) -> bytes:
        handle = self.open(inode)
        data = self.call("read", handle, 0, DATA_BYTES_MAX).result
        self.call("release", handle)
        return data
