"""Bounds the written bytes that are on their way by the speed of the line, so that other calls pass them."""

from collections.abc import Callable
from typing import Final

from aspenfs.features.client_mounts.core.protocol import CALL_BYTES_MAX, DATA_BYTES_MAX
from aspenfs.limits import KIB
from aspenfs.state_machine.watch import Signal

DELAY_S: Final = 0.25  # that an upload should add to another call
_FIRST_BYTES, _BYTES_MIN = 256 * KIB, 64 * KIB


class UploadWindow:
    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s, self._limit_bytes, self._bytes = now_s, _FIRST_BYTES, 0
        self._round_trip_s = float("inf")  # the shortest
        # By order: the end of the call, its bytes, all bytes on their way with it, and its start.
        self._writes: dict[int, tuple[Signal, int, int, float]] = {}

    @property
    def piece_bytes(self) -> int:
        """The largest write to send. It is a power of two, since the member makes a chunk of each."""
        return min(DATA_BYTES_MAX, 1 << self._limit_bytes.bit_length() - 1)

    def connected(self, round_trip_s: float) -> None:
        self._round_trip_s, self._limit_bytes = round_trip_s, _FIRST_BYTES

    async def wait_for_room(self) -> None:
        while self._bytes >= self._limit_bytes:
            await next(iter(self._writes.values()))[0].wait()

    def started(self, order: int, size: int, over: Signal) -> None:
        self._bytes += size
        self._writes[order] = over, size, self._bytes, self._now_s()

    def ended(self, order: int) -> None:
        if order not in self._writes:
            return
        _, size, ahead, since_s = self._writes.pop(order)
        self._bytes -= size
        took_s = max(self._now_s() - since_s, 1e-6)
        self._round_trip_s = min(self._round_trip_s, took_s)
        fitting = int(ahead / took_s * (DELAY_S + 2 * self._round_trip_s))
        if fitting < ahead or fitting > self._limit_bytes:  # a small write that is fast shows no limit
            self._limit_bytes = max(_BYTES_MIN, min(fitting, CALL_BYTES_MAX))
