"""The empty and the removed directories of secrets that one session shows.

They must last as long as the client's mount, and so outlast any session. The client therefore gets a notice
of each change, and gives its copy to the next connection. They are part of nobody else's view.
"""

from collections.abc import Callable, Iterable
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import Notice
from aspenfs.vfs.ledger import LoggedTable

_RESTORED_MAX: Final = 16_000  # this lets one session fill eight engines


class SessionDirectories:
    """The tables of those directories. `notify` sends notices to the client, if that keeps a copy."""

    def __init__(self) -> None:
        self.notify: Callable[[tuple[Any, ...]], None] | None = None
        # Maps a table's name to its entries by path. A table comes at its first use, and lasts as long as the
        # session.
        self._tables: dict[str, dict[str, Any]] = {}

    def table(self, name: str, decode: object = None) -> dict[Any, Any]:
        """Implements `Tables` for the session's tree of secrets."""
        return self._tables.setdefault(name, LoggedTable(name, self._changed))

    def _changed(self, record: tuple[Any, ...]) -> None:
        if self.notify is not None:
            self.notify((Notice.DIRECTORY, 0, record[1:3], *record[3:]))

    def restore(self, items: Iterable[tuple[str, str, bool | None]]) -> None:
        """Takes a part of the client's copy. Raises NoSpace."""
        count = sum(map(len, self._tables.values()))
        for name, path, value in items:
            if path not in self._tables.get(name, ()):
                count += 1
            if count > _RESTORED_MAX:
                raise errors.NoSpace(
                    f"this client has too many empty directories in secrets/ (limit {_RESTORED_MAX})"
                )
            dict.__setitem__(self.table(name), path, value)  # this bypasses the notice
