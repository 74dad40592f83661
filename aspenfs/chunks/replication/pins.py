"""Pins: they protect a chunk from garbage collection for CHUNK_PIN_S, while a node is about to reference it.

A node first has a majority store and pin a chunk; the log entry that references it may follow seconds later.
Pins are kept in a few generations, so each costs one set entry and many expire at once. They are not
persisted: instead, a node collects nothing for CHUNK_PIN_S after its start.
"""

from collections.abc import Callable, Iterator, Set
from contextlib import contextmanager
from typing import Final

from aspenfs.limits import CHUNK_PIN_S, CHUNK_PINS_MAX

_PARTS: Final = 4  # a pin lasts one to one and a quarter times as long as was promised
_NS: Final = 10**9


class ChunkPins:
    """The set of pinned digests. `now_ns` is CLOCK_BOOTTIME, so time during a suspend counts."""

    def __init__(
        self, now_ns: Callable[[], int], *, pin_s: float = CHUNK_PIN_S, most: int = CHUNK_PINS_MAX
    ) -> None:
        self._now = now_ns
        self._most = most
        self._part_ns = int(pin_s * _NS) // _PARTS
        self._began = now_ns()  # of the newest generation
        self._generations: list[set[bytes]] = [set() for _ in range(_PARTS + 1)]  # the newest first
        self._ended: set[bytes] = set()
        self._recorded: set[bytes] | None = None

    def add(self, digest: bytes) -> bool:
        """Pins a chunk, or renews its pin. Returns False, without pinning, if there are too many pins."""
        self._turn()
        newest = self._generations[0]
        if digest not in newest and len(self) >= self._most:
            return False
        newest.add(digest)
        if self._recorded is not None:
            self._recorded.add(digest)
        return True

    @contextmanager
    def recording(self) -> Iterator[Set[bytes]]:
        """Yields a set that collects the digests pinned during the block. Only one caller may use it at a
        time.
        """
        self._recorded = set()
        try:
            yield self._recorded
        finally:
            self._recorded = None

    def __contains__(self, digest: bytes) -> bool:
        self._turn()
        return any(digest in generation for generation in self._generations)

    def __len__(self) -> int:
        """Returns the number of pins. A renewed pin may count more than once."""
        return sum(map(len, self._generations))

    def ended(self) -> set[bytes]:
        """Returns the digests whose pins have expired since the last call. Some may have been
        pinned again.
        """
        self._turn()
        ended, self._ended = self._ended, set()
        return ended

    def _turn(self) -> None:
        """Starts a generation for each part of the time that has passed, and expires as many old ones."""
        parts = (self._now() - self._began) // self._part_ns
        if parts > 0:
            self._began += parts * self._part_ns
            for _ in range(min(parts, _PARTS + 1)):
                self._generations.insert(0, set())
                self._ended |= self._generations.pop()
