"""Records the known damage of this node's state database.

It collects reports from any thread, and notifies listeners in the loop's thread. Damage is found by
`checksums.py`, `check.py` and `scrubber.py`. `daemon/status/damaged_rows.py` lists the affected files, and
`cluster/store/divergence.py` starts the recovery.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import trio

from aspenfs.errors import Corrupt
from aspenfs.limits import DAMAGED_ROWS_MAX


class StateDamage:
    def __init__(self, unsound: Callable[[Corrupt], object]) -> None:
        """`unsound` is called in the loop's thread for structural damage, which affects more than one row."""
        self._unsound = unsound
        self.rows: dict[bytes, None] = {}  # keys of the store, in the order in which they were found
        self.noticed: list[Callable[[], object]] = []  # called in the loop's thread when `rows` has changed
        self._token: trio.lowlevel.TrioToken | None = None

    @contextmanager
    def notifying(self) -> Iterator[None]:
        """Enables the callbacks, in the current event loop, for this block. Outside it, rows are only
        recorded.
        """
        self._token = trio.lowlevel.current_trio_token()
        try:
            yield
        finally:
            self._token = None

    def note(self, error: Corrupt) -> None:
        """Records an error that a read of the database raised. Any thread may call it."""
        if error.key:
            self.note_rows((error.key,))
        elif self._token is not None:
            self._token.run_sync_soon(self._unsound, error)

    def note_rows(self, keys: Iterable[bytes]) -> None:
        """Records the keys of damaged rows, up to DAMAGED_ROWS_MAX in total. Any thread may call it."""
        before = len(self.rows)
        for key in keys:
            if len(self.rows) < DAMAGED_ROWS_MAX:
                self.rows.setdefault(key)
        if len(self.rows) > before and self._token is not None:
            self._token.run_sync_soon(self._notify)

    def forget(self) -> None:
        """Clears the recorded damage, after the state has been replaced."""
        self.rows.clear()
        self._notify()

    def _notify(self) -> None:
        for callback in self.noticed:
            callback()
