"""Damage: what is known to be wrong with this node's state database, from whoever came upon it.

Belongs here: keeping it, and passing the news on in the loop's thread. Not here: finding damage
(`checksums.py`, `check.py`, `scrubbing.py`), naming files (`daemon/damaged.py`), getting another state
(`divergence.py`). """

from collections.abc import Callable, Iterable

import trio

from aspenfs.errors import Corrupt
from aspenfs.limits import DAMAGED_ROWS_MAX


class Damage:
    def __init__(self, unsound: Callable[[Corrupt], object]) -> None:
        """`unsound` is called, in the loop's thread, with damage that is not a single row's."""
        self._unsound = unsound
        self.rows: dict[bytes, None] = {}  # keys of the store, in the order in which they were found
        self.noticed: list[Callable[[], object]] = []  # called in the loop's thread when `rows` has changed
        self.token: trio.lowlevel.TrioToken | None = None  # while a loop runs

    def note(self, error: Corrupt) -> None:
        """From any thread: what reading the database has raised."""
        if error.key:
            self.note_rows((error.key,))
        elif self.token is not None:
            self.token.run_sync_soon(self._unsound, error)

    def note_rows(self, keys: Iterable[bytes]) -> None:
        """From any thread. Beyond DAMAGED_ROWS_MAX they are not kept."""
        before = len(self.rows)
        for key in keys:
            if len(self.rows) < DAMAGED_ROWS_MAX:
                self.rows.setdefault(key)
        if len(self.rows) > before and self.token is not None:
            self.token.run_sync_soon(self._tell)

    def forget(self) -> None:
        """Another state has taken the place of the damaged one."""
        self.rows.clear()
        self._tell()

    def _tell(self) -> None:
        for tell in self.noticed:
            tell()
