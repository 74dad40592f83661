"""Files of `aspen secrets sops`: replaced as a whole, and edited in a place that no disk keeps."""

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
from aspenfs.runtime.machine.disk import sync_directory

_IN_MEMORY = ("tmpfs", "ramfs")
_EDITORS = ("vim", "nano", "vi")


def write_file(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replaces `path`, or what it links to: old or new, never half, and durable on return. A file that is
    there keeps its mode and owner; a new one gets `mode`."""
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
    """A directory for this user alone, in memory if this host has such a place. It is gone afterwards, with
    all that an editor has left in it, also if the process is asked to end."""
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
    """Where files stay in memory; None for the usual place of temporary files."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text("utf-8", "replace").splitlines()]
    in_memory = {os.path.realpath(mount[1]) for mount in mounts if mount[2] in _IN_MEMORY}
    for place in (environment.get("XDG_RUNTIME_DIR"), "/dev/shm", "/run/shm"):
        if place and os.access(place, os.W_OK | os.X_OK) and os.path.realpath(place) in in_memory:
            return place
    return None


def editor(environment: Mapping[str, str]) -> Sequence[str]:
    """The command of $SOPS_EDITOR, $VISUAL or $EDITOR, else the first of the usual ones that is there."""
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
    """Until it ends. InvalidArgument if it can not be run, or says that it failed."""
    # Ctrl-C is for the editor. It would inherit SIG_IGN, but no handler.
    former = signal.signal(signal.SIGINT, lambda number, frame: None)
    try:
        done = subprocess.run([*command, str(path)], check=False)
    except OSError as error:
        raise errors.InvalidArgument(f"the editor {command[0]} can not be run: {error.strerror}") from None
    finally:
        signal.signal(signal.SIGINT, former)
    if done.returncode:
        raise errors.InvalidArgument(
            f"the editor ended with exit code {done.returncode}: nothing was written"
        )
