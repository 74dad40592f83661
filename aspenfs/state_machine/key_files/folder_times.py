"""Records when a name last came or went in each folder of keys or secrets, from feature level 12 on.

Evaluation does this, so it covers every entrance, and the end of a lease. A folder is named by the prefix of
its rows, such as `k/app/`. It exists while a row is below it, or while mkdir(2) has stored it or a folder
below it. The first key of `a/b/` may thus bring the name `b` into `a/`, and the name `a` into the top.

    e/FOLDER    the time of the last change in ns (8), and as `mtime` any time that a user has set since

A folder has this row from its first change until it vanishes, and a rename moves the row along. The rows have
no events. The operation TOUCH reports what the rows cannot show: a time that a user sets, a rename over an
existing name, or a sealed row in which a secret is marked as deleted. From level 13 on, a TOUCH without a
folder gives the time of the entry's new name, in place of the command's.

These rules are part of the log's format.
"""

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from typing import Final, NamedTuple

from aspenfs.state_machine import keys, levels
from aspenfs.state_machine.key_files import folder_renames
from aspenfs.state_machine.key_files.folder_renames import FolderRename
from aspenfs.state_machine.state import Effect, State, internal
from aspenfs.state_machine.types import NO_ATTRIBUTES, Event, Operation, Record, RowLookup, prefix_end, touch

_ROWS: Final = b"e/"
_SET_TIME: Final = "mtime"
_AHEAD_NS_MAX: Final = 3600 * 10**9  # a time that is further ahead came from a wrong clock, and is given up

# This layer may not import the secrets, so it repeats how their rows begin: the id of a mount, and a kind.
_SEALED: Final = b"s/e/"
_KIND_AT: Final = len(_SEALED) + 8
_SECRETS: Final = b"m/"
_SECRET_DIRECTORIES: Final = b"o/"

KEYSPACES: Final = frozenset((keys.KEYS, keys.FOLDERS, _SEALED[:2]))


class FolderTime(NamedTuple):
    mtime_ns: int
    ctime_ns: int


def read(rows: RowLookup, folder: bytes) -> FolderTime | None:
    """Returns the stored times of a folder, or None if it has none."""
    row = rows.get(_ROWS + folder)
    if row is None:
        return None
    changed_ns = int.from_bytes(row.value, "big")
    return FolderTime(int(row.attributes.get(_SET_TIME, changed_ns)), changed_ns)


def dated(time_ns: int) -> Operation:
    """Returns the operation by which a new key's folder gets the time of its creation, from level 13 on."""
    return touch(b"", time_ns)


class _Folder(NamedTuple):
    """A folder's `path`, below the prefixes of its tree's values and of the markers that mkdir(2) stores."""

    values: bytes
    markers: bytes
    path: bytes  # empty for the top, and otherwise with a final slash

    @classmethod
    def around(cls, key: bytes) -> _Folder | None:
        """Returns the folder that has a row as a value or as its own marker; None for rows of other kinds."""
        if key[:2] in (keys.KEYS, keys.FOLDERS):
            values = keys.KEYS
            markers = keys.FOLDERS
        elif key.startswith(_SEALED) and key.startswith((_SECRETS, _SECRET_DIRECTORIES), _KIND_AT):
            values = key[:_KIND_AT] + _SECRETS
            markers = key[:_KIND_AT] + _SECRET_DIRECTORIES
        else:
            return None
        return cls(values, markers, key[len(values) : key.rfind(b"/") + 1])

    @property
    def name(self) -> bytes:
        return self.values + self.path

    @property
    def row(self) -> bytes:
        return _ROWS + self.values + self.path

    @property
    def parent(self) -> _Folder:
        return _Folder(self.values, self.markers, self.path[: self.path.rfind(b"/", 0, -1) + 1])

    def with_ancestors(self) -> Iterator[_Folder]:
        """Yields this folder and those above it, except the top."""
        folder = self
        while folder.path:
            yield folder
            folder = folder.parent


class _Changes:
    """Works out the rows for the events of one entry. `state` is the state before that entry."""

    def __init__(self, state: State, index: int, time_ns: int, dated_ns: int) -> None:
        self._state = state
        self._index = index
        self._time_ns = time_ns
        self._dated_ns = dated_ns  # the time of the change, which is `time_ns` or earlier
        self._deleted = set[bytes]()
        self._written = set[_Folder]()  # the folders below which the entry has written a row
        self._renamed: FolderRename | None = None
        # Maps a folder that may have appeared or vanished to whether one of its names has come or gone.
        self._examined: dict[_Folder, bool] = {}
        # The same folders as a heap, the longest path first, since each may change the names of its parent.
        self._waiting: list[tuple[int, _Folder]] = []
        self._near: dict[_Folder, bytes] = {}  # maps a folder to the key of one of its deleted values
        self.rows: dict[bytes, Record | None] = {}  # the effects

    def note(self, event: Event) -> None:
        key, record, previous = event
        if (folder := _Folder.around(key)) is None:
            if key == folder_renames.ROW and record is not None:
                self._renamed = FolderRename.unpacked(record.value)
            return
        if record is None:
            self._deleted.add(key)
            if key.startswith(folder.values):
                self._near[folder] = key
        elif folder not in self._written:
            self._written.update(folder.with_ancestors())
        if record is not None and previous is not None:
            return
        if key == folder.markers + folder.path:
            self._examine(folder, has_new_names=False)
            return
        if self._state.get(_ROWS + key + b"/") is not None:
            # The value `a` is `a/%value` beside the folder `a/`. A folder of deleted secrets may be hidden.
            self._examine(folder._replace(path=key[len(folder.values) :] + b"/"), has_new_names=True)
            if folder.values == keys.KEYS:
                self._examine(folder, has_new_names=False)
                return
        self._examine(folder, has_new_names=True)

    def _examine(self, folder: _Folder, *, has_new_names: bool) -> None:
        if folder not in self._examined:
            heappush(self._waiting, (-len(folder.path), folder))
        self._examined[folder] = self._examined.get(folder) or has_new_names

    def stamp_folders(self) -> None:
        """Advances the times of the folders whose names have changed, and drops those of vanished ones."""
        while self._waiting:
            _, folder = heappop(self._waiting)
            row = self._state.get(folder.row)
            existed = row is not None or not folder.path or any(self._stored_keys(folder))
            exists = self._exists(folder)
            if exists != existed:
                self._examine(folder.parent, has_new_names=True)
            if exists and (self._examined[folder] or not existed):
                self.rows[folder.row] = self._stamped(row)
            elif not exists and row is not None:
                self.rows[folder.row] = None

    def follow_rename(self) -> None:
        """Gives each renamed folder the row that it had under its former name."""
        if self._renamed is None:
            return
        for folder in sorted(self._written):
            if former := self._renamed.counterpart(folder.name):
                row = self._state.get(_ROWS + former)
                self.rows[folder.row] = row and internal(self._index, row.value, row.attributes)

    def touch(self, name: bytes, mtime_ns: int | None) -> None:
        folder = _Folder.around(name)
        if folder is not None and self._exists(folder):
            self.rows[folder.row] = self._stamped(self._state.get(folder.row), mtime_ns)

    def _exists(self, folder: _Folder) -> bool:
        """Whether a folder exists after the entry."""
        if not folder.path or folder in self._written:
            return True
        return any(key not in self._deleted for key in self._stored_keys(folder))

    def _stored_keys(self, folder: _Folder) -> Iterator[bytes]:
        """Yields the keys of the rows at or below a folder, before the entry.

        Its marker comes first, and then the values after a deleted one. A queue deletes its first key, and a
        search from the start would pass all the recently deleted ones each time.
        """
        marker = folder.markers + folder.path
        if self._state.get(marker) is not None:
            yield marker
        near = self._near.get(folder, folder.name)
        ranges = (near, prefix_end(folder.name)), (folder.name, near), (marker + b"\0", prefix_end(marker))
        for start, end in ranges:
            if start < end:
                yield from (key for key, _ in self._state.items(start, end))

    def _stamped(self, row: Record | None, mtime_ns: int | None = None) -> Record:
        """Returns a row with a later time than `row`, also if this proposer's clock lags behind the last."""
        former_ns = 0 if row is None else int.from_bytes(row.value, "big")
        is_ahead = self._dated_ns <= former_ns < self._time_ns + _AHEAD_NS_MAX
        changed_ns = former_ns + 1 if is_ahead else self._dated_ns
        attributes = NO_ATTRIBUTES if mtime_ns is None else {_SET_TIME: mtime_ns}
        return internal(self._index, keys.pack_u64(changed_ns), attributes)


def recorded(
    state: State, index: int, events: Sequence[Event], time_ns: int, touches: Sequence[Operation] = ()
) -> list[Effect]:
    """Returns the effects on the times of folders of the `events` and `touches` of entry `index`."""
    level = levels.in_force(state)
    if time_ns <= 0 or level < levels.FOLDER_TIMES:
        return []
    dated_ns = time_ns
    for _, name, mtime_ns in touches:
        if not name and mtime_ns is not None and level >= levels.DATED_NAMES:
            dated_ns = min(mtime_ns, time_ns)
    changes = _Changes(state, index, time_ns, dated_ns)
    for event in events:
        changes.note(event)
    changes.stamp_folders()
    changes.follow_rename()
    for _, name, mtime_ns in touches:
        changes.touch(name, mtime_ns)
    return list(changes.rows.items())
