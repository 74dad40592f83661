"""Lists a directory of a backup, or copies one path out of it, in one pass and without a cluster.

The rows come first, and go into a temporary database. From them, `_Copy` makes all names and notes where each
chunk belongs; the chunks are written there as they pass. Attributes come last, and then the copy gets its
name. `entries.py` reads the rows.

A name must be a single component other than `.` and `..`, and is created exclusively, in a directory that
this copy has made. So no write follows a link of the backup. Memory grows only with the number of files that
have several names, and with the refs, packs and loose objects of one repository. `--list` ends at the first
chunk.
"""

import errno
import os
import shutil
import sqlite3
import stat
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.backup.entries import PREFIXES, BackupEntries
from aspenfs.backup.format import BackupHeader, BackupTrailer
from aspenfs.backup.verification import BackupProgress, BackupVerifier, NullBackupSink, Readable, read
from aspenfs.chunks.core.locations import location_in
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.cluster.state.database import StateDb
from aspenfs.features.files.api import units
from aspenfs.limits import MIB
from aspenfs.state_machine.rows import Row
from aspenfs.stored.reader import Entry, RepositoryAdvice

_DEPTH_MAX: Final = 400  # directories in each other; Python's stack has room for that many

Progress = Callable[[BackupProgress], object]


@dataclass
class Extracted:
    """What was copied to `path`. `left_out` has the cause for each missing name, by its path in the backup.
    `unset` counts the attributes that could not be set, by their names.
    """

    path: Path
    entries: int = 0
    file_bytes: int = 0
    left_out: dict[bytes, str] = field(default_factory=dict)
    unset: dict[bytes, int] = field(default_factory=dict)
    lost: tuple[tuple[bytes, str], ...] = ()  # chunks that the whole backup lacks, and why
    repositories: list[RepositoryAdvice] = field(default_factory=list)


def split_path(path: str) -> list[bytes]:
    """Returns the names of a path from the top of the mount. Raises InvalidArgument for another tree."""
    names = [name for name in os.fsencode(path).split(b"/") if name not in (b"", b".")]
    if names and names[0] not in PREFIXES:
        way = "restore the backup as a cluster (`aspen restore FILE --state-dir DIR`), mount that"
        if names[0] == b"secrets":
            raise errors.InvalidArgument(
                f"secrets are sealed in a backup, and only a node opens them; {way}, and unseal it with the "
                "shares or an opener of the backup's time"
            )
        raise errors.InvalidArgument(
            f"{path} does not begin with files/, kv/ or forge/: leave out the mountpoint; for another tree "
            f"or a snapshot, {way}, and look there"
        )
    return names


class _Rows(NullBackupSink):
    """Keeps the rows that the path `names` is read from."""

    def __init__(self, state: StateDb, names: Sequence[bytes]) -> None:
        self.state = state
        self.names = names
        self._prefixes = PREFIXES[names[0]] if names else ()
        self._time_ns = 0
        self.is_thin = False

    def header(self, header: BackupHeader) -> None:
        self._time_ns, self.is_thin = header.created_ns, bool(header.kept_until_ns)

    def rows(self, block: list[Row]) -> None:
        self.state.load(row for row in block if row[0].startswith(self._prefixes))

    def entry(self) -> Entry:
        """Returns the entry at the path, once all rows have come. Raises NotFound."""
        self.state.refresh()
        return BackupEntries(self.state, self._time_ns).find(self.names)


@contextmanager
def _temporary_state() -> Iterator[StateDb]:
    """Provides an empty database whose files have no names, so that even a killed process leaves no row."""
    with tempfile.TemporaryDirectory(prefix="aspen-restore-") as directory:
        above = os.path.dirname(directory)
        state = StateDb(directory, syncing=False, free_bytes=lambda: shutil.disk_usage(above).free)
    try:
        with closing(state):
            yield state
    except (errors.NoSpace, sqlite3.OperationalError) as error:
        advice = "set TMPDIR to a directory with more space"
        raise OSError(errno.ENOSPC, f"no space for temporary files ({error}); {advice}") from error


def list_path(file: Readable, name: str, names: Sequence[bytes], progress: Progress) -> Iterator[Entry]:
    """Yields the entries of the directory `names`, or the entry itself if it is none. Reads only the rows.

    Raises NotFound, or Corrupt if the rows are damaged.
    """
    with _temporary_state() as state:
        verifier = BackupVerifier(name, rows := _Rows(state, names))
        while data := file.read(MIB):
            verifier.feed(data)
            if (seen := verifier.progress) is not None:
                if seen.chunk_count:
                    break
                progress(seen)
        else:
            verifier.finish()
        entry = rows.entry()
        yield from entry.children() if stat.S_ISDIR(entry.attr.mode) else (entry,)


def extract(
    file: Readable, name: str, names: Sequence[bytes], directory: Path, progress: Progress
) -> tuple[Extracted, BackupHeader, BackupTrailer]:
    """Copies the path `names` into `directory`, which is made if it is missing. Verifies the whole backup.

    Raises NotFound, AlreadyExists if its name is taken, Unavailable if its bytes are in an object store, and
    Corrupt if the backup is damaged. An error leaves nothing behind.
    """
    with _temporary_state() as state, closing(sqlite3.connect("")) as plan, ExitStack() as on_failure:
        for missing in reversed([each for each in (directory, *directory.parents) if not each.exists()]):
            missing.mkdir()
            on_failure.callback(_remove_if_empty, missing)
        copy = _Copy(state, names, directory, plan)
        on_failure.callback(copy.discard)

        def note(seen: BackupProgress) -> None:
            copy.result.lost = seen.lost
            progress(seen)

        header, end = read(file, name, copy, note)
        copy.finish()
        on_failure.pop_all()
    return copy.result, header, end


def _remove_if_empty(directory: Path) -> None:
    with suppress(OSError):
        directory.rmdir()


class _Copy(_Rows):
    """Makes the copy under a temporary name, closed to other users until it is complete.

    Each name is checked to be one component, and is created exclusively in a directory that was just made. So
    no path leads through a link of the backup, or out of the copy. `plan` is an empty database on disk.
    """

    def __init__(self, state: StateDb, names: Sequence[bytes], directory: Path, plan: sqlite3.Connection):
        super().__init__(state, names)
        self.result = Extracted(directory)  # `_begin` adds the name, to which the forge may add .git
        self._draft = os.fsencode(directory / f".aspen-{os.urandom(8).hex()}.partial")
        self._top: Entry | None = None
        self._is_root = os.geteuid() == 0
        self._linked: dict[int, bytes] = {}  # the first path of each file that has several names
        self._plan = plan
        plan.execute("CREATE TABLE extents (digest, path, offset, start, length)")

    def _require_absent(self) -> None:
        if os.path.lexists(self.result.path):
            advice = "move it away, or name another directory with --to"
            raise errors.AlreadyExists(f"{self.result.path} is there already: nothing was written; {advice}")

    def _begin(self) -> Entry:
        if self._top is None:
            self._top = self.entry()
            self.result.path /= os.fsdecode(self._top.name)
            self._require_absent()
            self._make(self._top, self._draft, 0)
            self._plan.execute("CREATE INDEX by_digest ON extents (digest)")
        return self._top

    def _make(self, entry: Entry, path: bytes, depth: int) -> None:
        attr = entry.attr
        if entry.name in (b"", b".", b"..") or b"/" in entry.name or b"\0" in entry.name:
            raise errors.InvalidArgument(f"the backup has the name {entry.name!r}, which no file can have")
        if stat.S_ISDIR(attr.mode):
            if depth == _DEPTH_MAX:
                raise errors.LoopDetected(f"directories lie over {_DEPTH_MAX} deep; name a longer path")
            os.mkdir(path, 0o700)
            for child in entry.children():
                self._make(child, path + b"/" + child.name, depth + 1)
        elif attr.ino in self._linked:
            os.link(self._linked[attr.ino], path, follow_symlinks=False)
        elif stat.S_ISREG(attr.mode):
            self._make_file(entry, path)
        elif cause := _make_special(entry, path):
            self.result.left_out[self._in_backup(path)] = cause
            return
        if attr.nlink > 1 and not stat.S_ISDIR(attr.mode):
            self._linked.setdefault(attr.ino, path)

    def _make_file(self, entry: Entry, path: bytes) -> None:
        with open(path, "xb", opener=partial(os.open, mode=0o600)) as file:
            file.truncate(entry.attr.size)
            for offset, length, data, start, digest in entry.extents():
                if data is not None:
                    file.seek(offset)
                    file.write(data)
                elif self.is_thin and location_in(self.state.get(CHUNK_PREFIX + digest)):
                    raise errors.Unavailable(
                        f"the bytes of {os.fsdecode(self._in_backup(path))} are in the object store, not in "
                        "this backup (it was made with --keep-objects); restore it as a cluster "
                        "(`aspen restore FILE --state-dir DIR`), mount that, and copy them from there"
                    )
                else:
                    row = digest, path, offset, start, length
                    self._plan.execute("INSERT INTO extents VALUES (?, ?, ?, ?, ?)", row)

    def _in_backup(self, path: bytes) -> bytes:
        return b"/".join(self.names) + path[len(self._draft) :]

    def chunk(self, digest: bytes, data: bytes) -> None:
        self._begin()
        wanted = "FROM extents WHERE digest = ?"
        for _, path, offset, start, length in self._plan.execute(f"SELECT * {wanted}", (digest,)):
            with open(path, "r+b", opener=lambda path, flags: os.open(path, flags | os.O_NOFOLLOW)) as file:
                file.seek(offset)
                file.write(memoryview(data)[start : start + length])
        self._plan.execute(f"DELETE {wanted}", (digest,))

    def finish(self) -> None:
        """Removes the files for which a chunk has not come, sets the attributes, and names the copy."""
        top = self._begin()
        incomplete = {path for (path,) in self._plan.execute("SELECT DISTINCT path FROM extents")}
        if stat.S_ISREG(top.attr.mode):
            self._refuse_part_of_database(top.name)
        self._complete(top, self._draft, incomplete)
        if self.result.entries:
            self._require_absent()
            os.rename(self._draft, self.result.path)

    def _refuse_part_of_database(self, name: bytes) -> None:
        """Raises InvalidArgument if a database would leave its journal, or get one of another time."""
        with open(self._draft, "rb") as file:
            if not units.HEADER.match(file.read(units.HEADER_BYTES)):
                return
        journals = [name + suffix for suffix in units.JOURNALS]
        above = self.names[:-1]
        for entry in BackupEntries(self.state, self._time_ns).find(above).children():
            if entry.name in journals and entry.attr.size and not entry.name.endswith(b"-shm"):  # an index
                raise errors.InvalidArgument(
                    f"{os.fsdecode(name)} is incomplete without its journal {os.fsdecode(entry.name)}: "
                    f"take both out with --path {os.fsdecode(b'/'.join(above))}"
                )
        for other in (*journals, units.database_of(name)):
            if os.path.lexists(path := self.result.path.parent / os.fsdecode(other)):
                advice = "name another directory with --to"
                raise errors.InvalidArgument(f"{path} belongs to a database of another time: {advice}")

    def _complete(self, entry: Entry, path: bytes, incomplete: set[bytes]) -> None:
        attr = entry.attr
        result = self.result
        if self._linked.get(attr.ino, path) in incomplete:
            os.unlink(path)
            result.left_out[self._in_backup(path)] = "the backup lacks a part of its bytes"
        if self._in_backup(path) in result.left_out:
            return
        if stat.S_ISDIR(attr.mode):
            for child in entry.children():
                self._complete(child, path + b"/" + child.name, incomplete)
        if entry.advise is not None:
            copy = os.fsencode(result.path.absolute()) + path[len(self._draft) :]
            result.repositories.append(entry.advise(os.fsdecode(copy)))
        result.entries += 1
        result.file_bytes += attr.size if stat.S_ISREG(attr.mode) else 0
        if not stat.S_ISDIR(attr.mode) and self._linked.get(attr.ino, path) != path:
            return
        # The owner comes first, since chown(2) clears set-ID bits and capabilities.
        chown = partial(os.chown, path, attr.uid, attr.gid, follow_symlinks=False)
        is_owned = self._is_root and self._set(b"owner", chown)
        for key, value in reversed(entry.xattrs):  # user.* before an ACL, which may forbid writing them
            self._set(key, partial(os.setxattr, path, key, value, follow_symlinks=False))
        if not stat.S_ISLNK(attr.mode):
            kept = 0o7777 if is_owned or stat.S_ISDIR(attr.mode) else 0o1777  # no set-ID for another owner
            self._set(b"mode", partial(os.chmod, path, attr.mode & kept, follow_symlinks=not is_owned))
        times = attr.atime_ns, attr.mtime_ns
        self._set(b"times", partial(os.utime, path, ns=times, follow_symlinks=False))

    def _set(self, what: bytes, change: Callable[[], object]) -> bool:
        if cause := _refusal_of(change):
            self.result.unset[what] = self.result.unset.get(what, 0) + 1
        return not cause

    def discard(self) -> None:
        if os.path.islink(self._draft) or not os.path.isdir(self._draft):
            with suppress(OSError):
                os.unlink(self._draft)
            return
        with suppress(OSError):
            os.chmod(self._draft, 0o700)
            for above, directories, _ in os.walk(self._draft):
                for path in (os.path.join(above, name) for name in directories):
                    if not os.path.islink(path):
                        os.chmod(path, 0o700)
        shutil.rmtree(self._draft, ignore_errors=True)


def _make_special(entry: Entry, path: bytes) -> str:
    """Makes a link, pipe, socket or device. Returns the cause if that is refused."""
    if not stat.S_ISLNK(entry.attr.mode):
        return _refusal_of(partial(os.mknod, path, stat.S_IFMT(entry.attr.mode) | 0o600, entry.attr.rdev))
    return _refusal_of(partial(os.symlink, entry.target, path))


def _refusal_of(change: Callable[[], object]) -> str:
    """Makes a change, and returns "" or the cause for which it was refused."""
    try:
        change()
    except (ValueError, OverflowError, NotImplementedError) as error:
        return str(error)
    except OSError as error:  # file systems and users without root have many ways to refuse
        return error.strerror or "refused"
    return ""
