"""Tracks the chunks that have lost a reference and are therefore candidates for garbage collection.

`ChunkCollector.collect` decides later whether a candidate is really unreferenced.
"""

from collections.abc import Callable, Iterable
from typing import Final

from aspenfs.state_machine.store import Store

CANDIDATES_MAX: Final = 50_000  # digests in memory, some 150 bytes each


class GarbageCandidates:
    """The chunks that may have become unreferenced.

    `candidates` maps a digest to the revision at which it lost a reference, oldest first. `overlooked` is set
    when there were more than `most`; `ChunkCollector.find_garbage` then finds the rest by a scan.
    """

    def __init__(self, store: Store, most: int = CANDIDATES_MAX) -> None:
        self._store = store
        self.most = most
        self.candidates: dict[bytes, int] = {}
        self.overlooked = False
        self._protections: list[Callable[[bytes], bool]] = []

    def add(self, digests: Iterable[bytes]) -> None:
        candidates = self.candidates
        revision = self._store.revision
        for digest in digests:
            if len(candidates) < self.most:
                candidates[digest] = revision
            elif digest not in candidates:
                self.overlooked = True

    def request_search(self) -> None:
        """Requests a full scan, because unreferenced chunks may be missing from the candidates."""
        self.overlooked = True

    def begin_search(self) -> None:
        """Clears the request for a full scan, when one begins."""
        self.overlooked = False

    def protect(self, is_needed: Callable[[bytes], bool]) -> None:
        """Registers a predicate that keeps an unreferenced chunk for as long as it returns True for its
        digest.
        """
        self._protections.append(is_needed)

    def is_protected(self, digest: bytes) -> bool:
        return any(is_needed(digest) for is_needed in self._protections)
