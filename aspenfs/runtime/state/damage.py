"""The known damage of this node's state database.

Belongs here: collecting reports from any thread, and notifying listeners in the loop's thread. Not here:
finding damage (`checksums.py`, `check.py`, `scrubbing.py`), naming the affected files (`daemon/damaged.py`),
getting another state (`store/divergence.py`).
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import trio

from aspenfs.errors import Corrupt
from aspenfs.limits import DAMAGED_ROWS_MAX


class Damage:
    def __init__(self, unsound: Callable[[Corrupt], object]) -> None:
        """`unsound` is called, in the loop's thread, with damage that is not a single row's."""
        self._unsound = unsound
        self.rows: dict[bytes, None] = {}  # keys of the store, in the order in which they were found
        self.noticed: list[Callable[[], object]] = []  # called in the loop's thread when `rows` has changed
        self._token: trio.lowlevel.TrioToken | None = None

    @contextmanager
    def notifying(self) -> Iterator[None]:
        """Callbacks run in the current loop within this block. Outside it, rows are only recorded."""
        self._token = trio.lowlevel.current_trio_token()
        try:
            yield
        finally:
            self._token = None

    def note(self, error: Corrupt) -> None:
        """From any thread: records an error that a read of the database raised."""
        if error.key:
            self.note_rows((error.key,))
        elif self._token is not None:
            self._token.run_sync_soon(self._unsound, error)

    def note_rows(self, keys: Iterable[bytes]) -> None:
        """From any thread. Beyond DAMAGED_ROWS_MAX they are not kept."""
        before = len(self.rows)
        for key in keys:
            if len(self.rows) < DAMAGED_ROWS_MAX:
                self.rows.setdefault(key)
        if len(self.rows) > before and self._token is not None:
            self._token.run_sync_soon(self._notify)

    def forget(self) -> None:
        """Another state has taken the place of the damaged one."""
        self.rows.clear()
        self._notify()

    def _notify(self) -> None:
        for callback in self.noticed:
            callback()
