"""The folder on this host's own disk that has the bytes which could not be stored (`vfs/unsaved.py`).

    /var/lib/aspenfs-unsaved/1000/2027-01-09T03:00:00.123456Z-files%2Fjob%2Fledger.append

Each user has a folder that only they can enter, named by their uid. A file's name has the time, the path of
its target, and how the bytes were written: `.append`, `.whole` for a new content, `.from-OFFSET` for a change
in place, or `.incomplete` if some are missing or they do not follow each other. So the folder is also the
list of those files, and outlasts any daemon.

A user may change anything in their folder, so a name there is never trusted. All methods block.
"""

import logging
import os
import re
import stat
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import islice
from pathlib import Path
from typing import Final, Self
from urllib.parse import unquote_to_bytes

from aspenfs import errors
from aspenfs.host.state_directory import paths
from aspenfs.limits import UNSAVED_BYTES_MAX

log = logging.getLogger(__name__)

_PATH_BYTES_MAX: Final = 200  # a name has 255 bytes at most, so a longer path loses its beginning
_LISTED_MAX: Final = 10_000  # of one user's files
_NAME: Final = re.compile(rb"(\d{4}-[-\dT:.]{21}Z-.+)\.(?:append|whole|from-\d+|incomplete)", re.DOTALL)
_OPEN_FLAGS: Final = os.O_WRONLY | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK


def folder_of(state_dir: Path) -> Path:
    """Returns the folder of a mount. It lies beside the state directory, which is closed to other users."""
    uid = os.geteuid()
    if state_dir.parent == paths.runtime_path(uid):  # a client's directory does not outlast a reboot
        with suppress(errors.InvalidArgument):  # this user has no home
            return paths.default_state_path(os.environ, uid).with_name("aspenfs-unsaved") / state_dir.name
    if not os.access(state_dir.parent, os.W_OK):
        return state_dir / "unsaved"
    return state_dir.with_name(f"{state_dir.name}-unsaved")


def target_of(stem: bytes) -> bytes:
    """Returns the path below the mountpoint that a file's stem names."""
    return unquote_to_bytes(stem.partition(b"Z-")[2])


@dataclass(eq=False, slots=True)
class KeptFile:
    owner: int
    stem: bytes  # its name without the ending
    start: int | None  # the offset of its first byte in the target, or None for appends
    is_whole: bool = False  # its bytes replace the target's content
    is_incomplete: bool = False
    name: bytes = b""  # it has this name on the disk, once it is made

    @classmethod
    def new(cls, uid: int, time: datetime, target: bytes, start: int | None, *, is_whole: bool) -> Self:
        quoted = target.replace(b"%", b"%25").replace(b"/", b"%2F")
        if len(quoted) > _PATH_BYTES_MAX:
            quoted = b"..." + quoted[-_PATH_BYTES_MAX:]
        owner = os.geteuid() or uid  # only root can give a file to another user
        return cls(owner, f"{time:%Y-%m-%dT%H:%M:%S.%f}Z-".encode() + quoted, start, is_whole)

    @property
    def due_name(self) -> bytes:
        if self.is_incomplete:
            return self.stem + b".incomplete"
        if self.is_whole:
            return self.stem + b".whole"
        return self.stem + (b".append" if self.start is None else b".from-%d" % self.start)


class UnsavedFolder:
    def __init__(self, path: Path) -> None:
        self.path = path
        self._used_bytes = Counter[int]()  # by owner, as of the last `scan` and the appends since

    def scan(self) -> list[KeptFile]:
        """Returns the files that are there. The fields that their endings stand for are not read."""
        files = []
        self._used_bytes.clear()
        with suppress(OSError):  # it does not exist before the first file
            for owner in map(int, filter(str.isdecimal, os.listdir(self.path))):
                with suppress(OSError), os.scandir(os.fsencode(self.path / str(owner))) as entries:
                    for entry in islice(entries, _LISTED_MAX):
                        if match := _NAME.fullmatch(entry.name):
                            files.append(KeptFile(owner, match[1], None, name=entry.name))
                            with suppress(FileNotFoundError):
                                self._used_bytes[owner] += entry.stat(follow_symlinks=False).st_size
        return files

    def append(self, file: KeptFile, parts: Sequence[bytes]) -> None:
        """Makes a file if need be, and adds as many bytes as the limit and the disk allow.

        After a failure the file is incomplete. If it could not even be made, it has no `name`.
        """
        try:
            with self._directory(file.owner) as directory:
                descriptor = self._open(file, directory)
                try:
                    self._write(file, descriptor, parts)
                finally:
                    os.close(descriptor)
                    if file.name != file.due_name:
                        os.rename(file.name, file.due_name, src_dir_fd=directory, dst_dir_fd=directory)
                        file.name = file.due_name
        except OSError as error:
            if not file.is_incomplete:
                log.error("cannot keep the bytes of a write in %s: %s", self.path, error)
            file.is_incomplete = True

    def _open(self, file: KeptFile, directory: int) -> int:
        if file.name:
            with suppress(OSError):
                descriptor = os.open(file.name, _OPEN_FLAGS, dir_fd=directory)
                status = os.fstat(descriptor)
                if stat.S_ISREG(status.st_mode) and status.st_uid == file.owner:
                    return descriptor
                os.close(descriptor)
            # Its owner has removed it, so the next bytes lack those before them.
            file.name = b""
            file.is_incomplete |= file.start is not None
        descriptor = os.open(file.due_name, _OPEN_FLAGS | os.O_CREAT | os.O_EXCL, 0o600, dir_fd=directory)
        file.name = file.due_name
        with suppress(OSError):  # a user namespace may lack that user, and then root keeps the file
            os.fchown(descriptor, file.owner, -1)
        return descriptor

    def _write(self, file: KeptFile, descriptor: int, parts: Sequence[bytes]) -> None:
        data = b"".join(parts)
        room_bytes = max(0, UNSAVED_BYTES_MAX - self._used_bytes[file.owner])
        written = 0
        with suppress(OSError):  # the disk is full
            written = os.write(descriptor, data[:room_bytes])
        self._used_bytes[file.owner] += written
        file.is_incomplete |= written < len(data)

    def sync(self, file: KeptFile) -> None:
        with suppress(OSError), self._directory(file.owner) as directory:
            descriptor = os.open(file.name, _OPEN_FLAGS, dir_fd=directory)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)
            os.fsync(directory)

    def remove(self, file: KeptFile) -> None:
        with suppress(OSError), self._directory(file.owner) as directory:  # its owner may have done that
            os.unlink(file.name, dir_fd=directory)

    @contextmanager
    def _directory(self, owner: int) -> Iterator[int]:
        """Opens a user's folder, and first makes it if need be."""
        for missing in reversed([path for path in (self.path, *self.path.parents) if not path.exists()]):
            missing.mkdir()
            missing.chmod(0o755)  # whatever the daemon's umask, each user must reach their folder
        if self.path.lstat().st_uid not in (0, os.geteuid()):  # anybody can make it beside a state in /tmp
            raise PermissionError(f"{self.path} belongs to another user")
        path = self.path / str(owner)
        path.mkdir(0o700, exist_ok=True)
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            with suppress(OSError):  # as for a file
                os.fchown(descriptor, owner, -1)
            yield descriptor
        finally:
            os.close(descriptor)
