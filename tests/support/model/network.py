"""Connections between model hosts, in memory and in virtual time."""

import socket
from collections import deque
from collections.abc import Callable, Iterable
from typing import Any

import trio

from aspenfs.cluster.peers.tls_stream import Broken
from tests.support.model.world import World


class _NoSocket:
    family = socket.AF_UNIX

    def setsockopt(self, *_: Any) -> None:
        pass


class Stream:
    """Stands for one end of a `TlsStream`. What it sends arrives in order, each part after a delay."""

    socket, flushing, bytes_sent, bytes_received = _NoSocket(), False, 0, 0
    other: Stream
    is_mute = False  # what it sends is lost

    def __init__(self, world: World) -> None:
        self._world, self.received_at, self._is_closed = world, trio.current_time(), False
        self._coming: deque[tuple[float, bytes | None]] = deque()  # None is the end
        self._readers, self._data = trio.lowlevel.ParkingLot(), b""

    @classmethod
    def pair(cls, world: World) -> tuple[Stream, Stream]:
        near, far = cls(world), cls(world)
        near.other, far.other = far, near
        return near, far

    def peer_expires_s(self) -> float:
        return float("inf")

    def _put(self, data: bytes | None) -> None:
        self.other._coming.append((trio.current_time() + self._world.delay(self._world.plan.network_s), data))
        self.other._readers.unpark_all()

    def send_now(self, data: bytes) -> bool:
        if self._is_closed:
            raise Broken("closed")
        if not self.is_mute:
            self._put(data)
        return True

    async def send(self, parts: Iterable[bytes]) -> None:
        self.send_now(b"".join(parts))

    async def receive(self, frame_bytes_max: int) -> list[memoryview]:
        while len(self._data) < (end := 4 + int.from_bytes(self._data[:4])):
            while not self._coming:
                await self._readers.park()
            await trio.sleep_until(self._coming[0][0])
            if self._coming[0][1] is None:
                raise Broken("it closed the connection")
            self._data, self.received_at = self._data + self._coming.popleft()[1], trio.current_time()
        frame, self._data = self._data[4:end], self._data[end:]
        return [memoryview(frame)]

    async def serve(self, frame_bytes_max: int, take: Callable[[list[memoryview]], object]) -> None:
        while not take(await self.receive(frame_bytes_max)):
            pass

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._put(None)

    def reset(self) -> None:
        """Breaks the connection, and loses what is on its way."""
        for end in (self, self.other):
            end._coming.clear()
            end._is_closed = True
            end.other._coming.clear()
        for end in (self, self.other):
            end._put(None)
