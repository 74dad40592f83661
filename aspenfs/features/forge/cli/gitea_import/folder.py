"""The folder of `--save-to`: only the caller can read it, and no name from a server leads out of it.

Each part of a path passes `file_name`, and is opened from its parent's descriptor without following a
symbolic link. A file gets its name only when it is whole and on the disk.
"""

import errno
import fcntl
import os
import stat
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import Final

from aspenfs.console.output import Failure, escape_bytes
from aspenfs.stored.undo_commands import command_line

_NAME_BYTES_MAX: Final = 255  # NAME_MAX of Linux
_END_BYTES: Final = 40  # that a cut name keeps of its end, where the extension is
_PARTIAL: Final = ".partial"  # the file that is being written; no result of `file_name` begins with a dot
_OPEN_FOLDER: Final = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW

Parts = Sequence[str]  # of a path below a folder


def file_name(text: str) -> str:
    """Returns any text as the name of one visible file. Such a name is returned as it is."""
    name = "".join(char if char.isprintable() and char not in "/\\" else "_" for char in text)
    if not name or name.startswith("."):
        name = "_" + name[1:]
    encoded = name.encode()
    if len(encoded) > _NAME_BYTES_MAX:
        encoded = encoded[: _NAME_BYTES_MAX - _END_BYTES - 1] + b"~" + encoded[-_END_BYTES:]
    return encoded.decode(errors="ignore")  # a cut may have split a character


@contextmanager
def private_folder(path: str) -> Iterator[Folder]:
    """Opens a folder, and creates it if it is missing. Raises Failure if others have access to it.

    The mode of an existing folder is not changed, since it may be a home directory or /tmp.
    """
    path = path.rstrip("/") or path  # with a slash at its end, a link would be followed
    with _failures(path):
        with suppress(FileExistsError):
            os.makedirs(path, 0o700)
        descriptor = _open_own(path, None, path)
    try:
        if os.fstat(descriptor).st_mode & 0o077:
            raise Failure(
                f"{_shown(path)} is accessible to other users, and releases and attachments may be private",
                advice=f"name a new folder, or run `{command_line('chmod 700', os.fsencode(path))}`",
            )
        yield Folder(descriptor, os.path.abspath(path))
    finally:
        os.close(descriptor)


class Folder:
    """An open folder. Its methods raise Failure, and no OSError. Change only one that `locked` returns."""

    def __init__(self, descriptor: int, path: str) -> None:
        self._descriptor = descriptor
        self.path = path

    @contextmanager
    def locked(self, parts: Parts) -> Iterator[Folder]:
        """Opens or creates a folder below this one, and keeps other imports out of it."""
        path = self._path_of(parts)
        with ExitStack() as stack:
            with _failures(path):
                descriptor = stack.enter_context(self._opened(parts, create=True))
                try:
                    fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
                except BlockingIOError:
                    raise Failure(
                        f"another import is saving to {_shown(path)}", advice="wait for that import to finish"
                    ) from None
                _remove_partial(descriptor)  # of an import that was killed
            yield Folder(descriptor, path)

    def sizes(self, parts: Parts) -> dict[str, int]:
        """Returns the size of each regular file in a folder by its name. A missing folder has none."""
        with _failures(self._path_of(parts)), suppress(FileNotFoundError), self._opened(parts) as folder:
            statuses = {name: os.lstat(name, dir_fd=folder) for name in sorted(os.listdir(folder))}
            return {name: status.st_size for name, status in statuses.items() if stat.S_ISREG(status.st_mode)}
        return {}

    def read(self, parts: Parts) -> bytes | None:
        """Returns a file's content, or None if no regular file has this path."""
        name = file_name(parts[-1])
        if name not in self.sizes(parts[:-1]):
            return None
        with _failures(self._path_of(parts)), self._opened(parts[:-1]) as folder:
            descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW, dir_fd=folder)
            with open(descriptor, "rb") as file:
                return file.read()

    def write(self, parts: Parts, blocks: Iterable[bytes]) -> None:
        """Creates or replaces a file. If that fails, or `blocks` raises an error, the path is unchanged."""
        with self._partial_becomes(parts):
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            with open(os.open(_PARTIAL, flags, 0o600, dir_fd=self._descriptor), "wb") as file:
                file.writelines(blocks)
                file.flush()
                os.fsync(file.fileno())

    def update(self, parts: Parts, content: bytes) -> None:
        """Writes a file, unless it has this content already."""
        if self.read(parts) != content:
            self.write(parts, [content])

    def link(self, existing: Parts, parts: Parts) -> None:
        """Makes `parts` a hard link to the file `existing`, unless it is one already."""
        name = file_name(existing[-1])
        with _failures(self._path_of(parts)), self._opened(existing[:-1]) as origin:
            with suppress(FileNotFoundError), self._opened(parts[:-1]) as folder:
                present = os.lstat(file_name(parts[-1]), dir_fd=folder)
                if os.path.samestat(present, os.lstat(name, dir_fd=origin)):
                    return
            with self._partial_becomes(parts):
                os.link(name, _PARTIAL, src_dir_fd=origin, dst_dir_fd=self._descriptor, follow_symlinks=False)

    @contextmanager
    def _partial_becomes(self, parts: Parts) -> Iterator[None]:
        """Renames the file `_PARTIAL`, which the block creates, to `parts`. Removes it after an error."""
        with _failures(self._path_of(parts)):
            try:
                yield
                with self._opened(parts[:-1], create=True) as folder:
                    os.rename(_PARTIAL, file_name(parts[-1]), src_dir_fd=self._descriptor, dst_dir_fd=folder)
                    os.fsync(folder)
            finally:
                _remove_partial(self._descriptor)

    @contextmanager
    def _opened(self, parts: Parts, *, create: bool = False) -> Iterator[int]:
        """Yields the descriptor of a folder below this one. Raises OSError or Failure."""
        descriptor = self._descriptor
        with ExitStack() as stack:
            for depth, name in enumerate(map(file_name, parts), 1):
                if create:
                    with suppress(FileExistsError):
                        os.mkdir(name, 0o700, dir_fd=descriptor)
                        os.fsync(descriptor)
                descriptor = _open_own(name, descriptor, self._path_of(parts[:depth]))
                stack.callback(os.close, descriptor)
            yield descriptor

    def _path_of(self, parts: Parts) -> str:
        return os.path.join(self.path, *map(file_name, parts))


def _open_own(name: str, parent: int | None, path: str) -> int:
    """Returns the descriptor of a folder that belongs to the caller. `path` names it in a Failure."""
    advice = "move it away, or name another folder"
    try:
        descriptor = os.open(name, _OPEN_FOLDER, dir_fd=parent)
    except NotADirectoryError:
        raise Failure(f"{_shown(path)} is a symbolic link or a file, not a folder", advice=advice) from None
    if os.fstat(descriptor).st_uid != os.geteuid():
        os.close(descriptor)
        raise Failure(f"{_shown(path)} belongs to another user", advice=advice)
    return descriptor


def _remove_partial(folder: int) -> None:
    with suppress(FileNotFoundError):
        os.unlink(_PARTIAL, dir_fd=folder)


@contextmanager
def _failures(path: str) -> Iterator[None]:
    """Converts an OSError into a Failure that names the whole path."""
    try:
        yield
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        remedy = "free some space there" if is_full else "correct that, or name another folder"
        raise Failure(
            f"cannot save to {_shown(path)}: {error.strerror}",
            advice=f"{remedy}, then run the same command again to resume",
            name=type(error).__name__,
        ) from error


def _shown(path: str) -> str:
    return escape_bytes(os.fsencode(path))
