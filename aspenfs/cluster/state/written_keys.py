"""Remembers which keys the applier has written, so that a continuous backup reads only the changed rows.

The revisions in the rows cannot tell that: a deleted row has none, and a snapshot keeps rows with old ones.
"""

import threading
from collections.abc import Iterable
from typing import Final

KEYS_MAX: Final = 100_000  # some 15 MB; after so many changes, reading all rows costs little more


class WrittenKeys:
    """The keys that were written after the index of the last `take`. It remembers none before the first."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # For each key, the index of the last batch that wrote it. A key stays until a `take` has reached that
        # index. None while no keys are remembered.
        self._indexes: dict[bytes, int] | None = None
        self._noted_index = 0  # of the last batch
        self._missed_index = 0  # of the last batch whose keys are not remembered
        self._taken_index = -1

    def note(self, keys: Iterable[bytes], index: int) -> None:
        """Notes a batch, in the applier's thread, before any read view can see it."""
        with self._lock:
            self._noted_index = index
            if self._indexes is not None:
                self._indexes.update(dict.fromkeys(keys, index))
                if len(self._indexes) > KEYS_MAX:
                    self._indexes = None
            if self._indexes is None:
                self._missed_index = index

    def take(self, index: int) -> list[bytes] | None:
        """Returns at least the keys in which the read view at `index` differs from that of the last call.

        None means that any row may differ.
        """
        with self._lock:
            indexes = self._indexes or {}
            is_known = self._indexes is not None and self._missed_index <= self._taken_index
            # A batch that was under way when the view was opened belongs to the next call.
            self._indexes = {key: written for key, written in indexes.items() if written > index}
            self._taken_index = index
        return list(indexes) if is_known else None

    def forget(self) -> None:
        """Stops remembering until the next `take`, which returns None."""
        with self._lock:
            self._indexes = None
            self._missed_index = self._noted_index
