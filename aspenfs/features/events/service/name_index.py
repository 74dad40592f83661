"""Finds the names that an inode or a repository had at any revision of the journal.

The store maps names to ids only. This is the reverse map, built when the first event needs it. A name holds
from the mod revision of its row until the revision at which the journal records its end. So the result does
not depend on when, or on which node, the map was built.
"""

import logging
import sqlite3
import tempfile
import weakref
from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.features.events.core import journal_reader
from aspenfs.state_machine.journal import Change
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end

log = logging.getLogger(__name__)

ID_BYTES: Final = 8
_STEP: Final = 500  # rows between two yields to the loop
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
    """The table of `NameIndex`. A row, a *link*, records that a name led to an id in a range of revisions.

    It is a scratch database of SQLite with a fixed cache, so its memory does not grow with the number of
    names. Its file has no name and is never synced: nothing is left of it after a crash. The file is in
    `directory`; if that is None, the table is in memory.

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


class NameIndex:
    """A map from ids to names, for the rows whose key is `prefix` and a name, and whose value begins with an
    id.

    The map is in a file in `directory`, or in memory if that is None. If the file fails, the map moves to
    memory until `forget`: a full disk must not stop watchers and hooks.
    """

    def __init__(
        self,
        store: Store,
        prefix: bytes,
        yield_to_loop: Callable[[], Awaitable[None]],
        lock: AbstractAsyncContextManager[object],
        directory: Path | None = None,
    ) -> None:
        self._store = store
        self._prefix = prefix
        self._yield_to_loop = yield_to_loop
        self._lock = lock
        self._directory = directory
        self.forget()

    def forget(self) -> None:
        """Drops the map, which the next `reach` rebuilds. It must not be called while `reach` runs."""
        self._reset(self._directory)

    def _reset(self, directory: Path | None) -> None:
        self._directory_in_use = directory
        self._links: NameTable | None = None
        self._scanned = range(0)  # the revisions that passed during the scan
        self._next = 0  # the first revision that was not replayed

    def at(self, identity: bytes, revision: int) -> list[bytes]:
        """Returns the sorted names that `identity` had just after `revision`. Call `reach` first.

        Raises Unavailable if the map's file cannot be read.
        """
        try:
            return self._links.at(identity, revision) if self._links else []
        except sqlite3.Error as error:
            self._give_up_file(error)
            raise errors.Unavailable(f"cannot read the index of names for events: {error}") from error

    async def reach(self, revision: int) -> None:
        """Updates the map until `at` is correct from just before the journal's oldest revision up to
        `revision`, which must be committed.
        """
        if self._has(revision):
            return
        async with self._lock:
            while not self._has(revision):
                committed = await self._store.committed(max(revision, self._scanned.stop - 1))
                oldest = journal_reader.oldest(self._store)
                if oldest > revision:
                    return  # trimmed meanwhile: the stream notices that too
                try:
                    if self._links is None or oldest > max(self._next, self._scanned.start):
                        await self._scan()
                    else:
                        self._replay(self._links, oldest, committed)
                        await self._yield_to_loop()
                except (sqlite3.Error, OSError) as error:
                    self._give_up_file(error)

    def _give_up_file(self, error: Exception) -> None:
        """Drops the map, so that it is rebuilt in memory. Raises `error` if it was in memory already."""
        directory = self._directory_in_use
        self._reset(None)
        if directory is None:
            raise error
        # As text: a handler that keeps the record would keep the file open through the traceback.
        log.warning(
            "events: directory=%s cannot keep the index of names on disk, moving it to memory: %s",
            directory,
            str(error),
        )

    def _has(self, revision: int) -> bool:
        """Whether the journal is replayed past `revision`, and past all changes during the scan."""
        return self._next > revision and self._next >= self._scanned.stop

    async def _scan(self) -> None:
        """Builds the map from the current rows. Rows may change during the scan; replaying the journal
        corrects that.
        """
        self._reset(self._directory_in_use)
        links = NameTable(self._directory_in_use)
        began = self._store.revision
        start = self._prefix
        end = prefix_end(self._prefix)
        # Naming the revision leaves out the work that is accepted ahead of the log.
        while rows := self._store.range(start, end, limit=_STEP, revision=self._store.revision):
            for key, record in rows:
                links.add(record.value[:ID_BYTES], key.removeprefix(self._prefix), record.mod_revision)
            last_key, _ = rows[-1]
            start = last_key + b"\0"  # the smallest key after it
            await self._yield_to_loop()
        self._links, self._scanned = links, range(began + 1, self._store.revision + 1)

    def _replay(self, links: NameTable, oldest: int, committed: int) -> None:
        page = journal_reader.page(self._store, max(self._next, oldest), committed)
        for entry in page:
            for change in entry.changes:
                if change.key.startswith(self._prefix):
                    self._apply(links, entry.revision, change)
        self._next = (page[-1].revision if page else committed) + 1
        links.trim(oldest, _STEP)
        links.flush()

    def _apply(self, links: NameTable, revision: int, change: Change) -> None:
        name = change.key.removeprefix(self._prefix)
        if change.old is not None:
            links.end(change.old[:ID_BYTES], name, change.old_revision, revision)
        if change.new is not None:
            links.add(change.new[:ID_BYTES], name, revision)
