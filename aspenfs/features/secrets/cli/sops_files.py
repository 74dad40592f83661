"""File handling for `aspen secrets sops`: atomic replacement, and editing plaintext in a directory
in memory.
"""

import contextlib
import os
import shlex
import shutil
import signal
import stat
import subprocess
import tempfile
from collections.abc import Generator, Mapping, Sequence
from pathlib import Path
from types import FrameType

from aspenfs import errors
from aspenfs.host.disk import sync_directory

_IN_MEMORY = ("tmpfs", "ramfs")
_EDITORS = ("vim", "nano", "vi")


def write_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Atomically and durably replaces `path`, or the target of that symlink.

    An existing file keeps its mode and owner; a new one gets `mode`.
    """
    if path.exists() and not path.is_file():  # /dev/stdout, a pipe
        path.write_bytes(data)
        return
    path = Path(os.path.realpath(path))
    descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as draft:
            _take_over(path, descriptor, mode)
            draft.write(data)
            draft.flush()
            os.fsync(descriptor)
        os.replace(name, path)
    except BaseException:
        os.unlink(name)
        raise
    sync_directory(path.parent)


def _take_over(path: Path, descriptor: int, mode: int) -> None:
    try:
        former = path.stat()
    except FileNotFoundError:
        os.fchmod(descriptor, mode)
        return
    if (former.st_uid, former.st_gid) != (os.geteuid(), os.getegid()):
        with contextlib.suppress(PermissionError):  # then it belongs to who edits it
            os.fchown(descriptor, former.st_uid, former.st_gid)
    os.fchmod(descriptor, stat.S_IMODE(former.st_mode))


# --- editing ---


@contextlib.contextmanager
def private_directory(environment: Mapping[str, str]) -> Generator[Path, None, None]:
    """Yields a private temporary directory, in memory if the host has a suitable file system.

    It is removed afterwards with everything that an editor has left in it, also on SIGTERM and SIGHUP.
    """
    former = {number: signal.signal(number, _end) for number in (signal.SIGTERM, signal.SIGHUP)}
    path = Path(tempfile.mkdtemp(prefix="aspen-sops-", dir=memory_directory(environment)))
    try:
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)
        for number, handler in former.items():
            signal.signal(number, handler)


def _end(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)


def memory_directory(environment: Mapping[str, str]) -> str | None:
    """Returns a writable directory on tmpfs or ramfs; None if there is none."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text("utf-8", "replace").splitlines()]
    in_memory = {os.path.realpath(mount[1]) for mount in mounts if mount[2] in _IN_MEMORY}
    for place in (environment.get("XDG_RUNTIME_DIR"), "/dev/shm", "/run/shm"):
        if place and os.access(place, os.W_OK | os.X_OK) and os.path.realpath(place) in in_memory:
            return place
    return None


def editor(environment: Mapping[str, str]) -> Sequence[str]:
    """Returns the editor command from $SOPS_EDITOR, $VISUAL or $EDITOR, or else the first common editor that
    is installed.
    """
    for name in ("SOPS_EDITOR", "VISUAL", "EDITOR"):
        if command := environment.get(name, "").strip():
            try:
                return shlex.split(command)
            except ValueError as error:
                raise errors.InvalidArgument(f"{name}: {error}") from None
    for program in _EDITORS:
        if shutil.which(program):
            return [program]
    raise errors.NotFound("there is no editor: name one in $EDITOR")


def run_editor(command: Sequence[str], path: Path) -> None:
    """Runs the editor on `path` and waits for it. Raises InvalidArgument if it cannot start or exits with an
    error.
    """
    # Ctrl-C is for the editor. It would inherit SIG_IGN, but no handler.
    former = signal.signal(signal.SIGINT, lambda number, frame: None)
    try:
        done = subprocess.run([*command, str(path)], check=False)
    except OSError as error:
        raise errors.InvalidArgument(f"the editor {command[0]} can not be run: {error.strerror}") from None
    finally:
        signal.signal(signal.SIGINT, former)
    if done.returncode:
        raise errors.InvalidArgument(f"the editor exited with code {done.returncode}: nothing was written")
