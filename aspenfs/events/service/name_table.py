"""The table of `NameIndex`. Each row, a *link*, records that a name led to an id during a range of revisions.

It is a scratch database of SQLite with a fixed cache, so its memory does not grow with the number of names.
Its file has no name and is never synced: nothing is left of it after a crash.
"""

import sqlite3
import tempfile
import weakref
from pathlib import Path
from typing import Final

_CACHE_KIB: Final = 2_048
_NEVER: Final = 2**63 - 1
_SCHEMA: Final = f"""
    PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; PRAGMA temp_store = MEMORY;
    PRAGMA cache_size = -{_CACHE_KIB}; PRAGMA locking_mode = EXCLUSIVE;
    BEGIN EXCLUSIVE;
    CREATE TABLE links (id, until, since, name, PRIMARY KEY (id, until, since, name)) WITHOUT ROWID;
    CREATE INDEX ended ON links (until) WHERE until < {_NEVER};
"""


class NameTable:
    """A table of links, in a nameless file in `directory`, or in memory if that is None.

    It is unusable after a method has raised sqlite3.Error or OSError.
    """

    def __init__(self, directory: Path | None) -> None:
        if directory is None:
            self._open(":memory:")
        else:
            with tempfile.NamedTemporaryFile(prefix="names-", dir=directory) as file:
                self._open(file.name)

    def _open(self, path: str) -> None:
        self._database = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self._database.close)
        self._database.executescript(_SCHEMA)

    def at(self, identity: bytes, revision: int) -> list[bytes]:
        query = "SELECT name FROM links WHERE id = ? AND until > ? AND since <= ?"
        return sorted(name for (name,) in self._database.execute(query, (identity[::-1], revision, revision)))

    def add(self, identity: bytes, name: bytes, since: int, until: int = _NEVER) -> None:
        # Inode numbers are little-endian. Reversed, those that were made together share a page.
        row = identity[::-1], until, since, name
        self._database.execute("INSERT OR IGNORE INTO links VALUES (?, ?, ?, ?)", row)

    def end(self, identity: bytes, name: bytes, since: int, until: int) -> None:
        """Records that a link ended at the revision `until`. The link need not have been added before."""
        row = identity[::-1], _NEVER, since, name
        self._database.execute("DELETE FROM links WHERE (id, until, since, name) = (?, ?, ?, ?)", row)
        self.add(identity, name, since, until)

    def flush(self) -> None:
        """Writes the changed pages to the file. Otherwise `at` may have to write one, and would fail on a
        full disk.
        """
        self._database.execute("COMMIT")
        self._database.execute("BEGIN")

    def trim(self, revision: int, limit: int) -> None:
        """Deletes up to `limit` links that ended before `revision`."""
        self._database.execute(
            "DELETE FROM links WHERE (id, until, since, name) IN "
            f"(SELECT * FROM links WHERE until < ? AND until < {_NEVER} LIMIT ?)",
            (revision, limit),
        )
