"""Reads the secrets and files that a program depends on, and waits for them to change.

Everything goes through the mount, so the user's policies decide, on members and on clients alike. Changes are
found by polling with stat(2), which needs no mount option and leaves no audit record. A file is opened again
only when its attributes have changed.
"""

import errno
import hashlib
import os
import pickle
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import click

from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.secrets.core.kv.environment import VARIABLE_BYTES_MAX, variable_text
from aspenfs.features.secrets.core.kv.rows import SecretValue
from aspenfs.host import descendants

POLL_S: Final = 1.0
_REFUSED_POLL_S_MAX: Final = 60.0  # each look at a secret that the policies hide leaves an audit record
_UNSETTLED_POLLS_MAX: Final = 10  # after which files count as changed, although they go on changing
# Waiting mends the other errors, such as those of a sealed node and of an outage.
_REFUSALS: Final = (
    errno.ENOENT,
    errno.EACCES,
    errno.EPERM,
    errno.ENOTDIR,
    errno.EISDIR,
    errno.EINVAL,
    errno.ELOOP,
    errno.ENAMETOOLONG,
)


class Secret(NamedTuple):
    """The file of a secret. Its fields become variables, or with `variable` its whole content."""

    path: str
    variable: str = ""


class Reading(NamedTuple):
    """A file's content or digest, and the attributes that it had before it was read."""

    stamp: tuple[int, ...]
    content: bytes


class InputState(NamedTuple):
    """All inputs at one time. `secrets` has contents, and `files` has digests, both by path."""

    secrets: Mapping[str, Reading] = {}
    files: Mapping[str, Reading] = {}
    variables: Mapping[bytes, bytes] = {}

    def has_files_of(self, other: "InputState") -> bool:
        mine, others = ({path: one.content for path, one in state.files.items()} for state in (self, other))
        return mine == others


class Inputs:
    """The secrets of --env, of which later ones override earlier ones, and the paths of --watch."""

    def __init__(
        self, secrets: Sequence[Secret], watched: Sequence[str], sleep: Callable[[float], None] = time.sleep
    ) -> None:
        self._secrets, self._watched, self._sleep = secrets, watched, sleep
        self.obstacle = ""  # why the last attempt to read them has failed

    def first(self, *, waits: bool) -> InputState:
        """Returns their state once they can be read. Raises OSError for a refusal, and Failure for a field
        that cannot be a variable. Unless it `waits`, it raises TimeoutError in place of waiting.
        """
        while True:
            try:
                return _in_child(lambda: self._read(self._stamps(), InputState()))
            except OSError as error:
                if error.errno in _REFUSALS:
                    raise
                self._report(error, "waiting" if waits else "")
            if not waits:
                raise TimeoutError
            self._sleep(POLL_S)

    def next(self, known: InputState) -> InputState:
        """Returns a state with other variables or files than `known`.

        All inputs must be readable and have rested for one poll, so a certificate and its key count as one
        change.
        """
        pause_s, unsettled, self.obstacle = POLL_S, 0, ""
        before = _stamps_of(known)
        while True:
            self._sleep(pause_s)
            try:
                former, before = before, (stamps := self._stamps())
                unsettled = (unsettled + 1) % _UNSETTLED_POLLS_MAX if stamps != former else 0
                state = known if unsettled else self._read(stamps, known)
            except (OSError, Failure) as error:
                self._report(error, "the program keeps running")
                is_refused = isinstance(error, Failure) or error.errno in _REFUSALS
                pause_s = min(pause_s * 1.5, _REFUSED_POLL_S_MAX) if is_refused else POLL_S
                continue
            if state.variables != known.variables or not state.has_files_of(known):
                return state
            known, pause_s, self.obstacle = state, POLL_S, ""

    def _report(self, error: OSError | Failure, consequence: str) -> None:
        if isinstance(error, Failure):
            obstacle = error.message
        elif error.errno == errno.ENOKEY:
            obstacle = "the secrets are sealed"
        else:
            obstacle = f"{escape_bytes(os.fsencode(error.filename or 'a read'))}: {error.strerror}"
        if consequence and obstacle != self.obstacle:
            click.echo(f"aspen: {obstacle}; {consequence}", err=True)
        self.obstacle = obstacle

    def _stamps(self) -> "_Stamps":
        return (
            {one.path: _stamp(_value_file(one.path)) for one in self._secrets},
            {path: _stamp(path) for top in self._watched for path in _files_at(top)},
        )

    def _read(self, stamps: "_Stamps", known: InputState) -> InputState:
        secrets = {
            path: _unchanged(known.secrets, path, stamp) or Reading(stamp, _value_file(path).read_bytes())
            for path, stamp in stamps[0].items()
        }
        files = {
            path: _unchanged(known.files, path, stamp) or Reading(stamp, _digest(path))
            for path, stamp in stamps[1].items()
        }
        if secrets == known.secrets:
            return known._replace(files=files)
        pairs = (pair for one in self._secrets for pair in _variables(one, secrets[one.path].content))
        return InputState(secrets, files, dict(pairs))


_Stamps = tuple[Mapping[str, tuple[int, ...]], ...]  # of the secrets and of the files


def _in_child(read: Callable[[], InputState]) -> InputState:
    """Leaves the calls on the mount to a child, so that this process can always end. A call that waits behind
    another process's lookup cannot even be killed, so the child keeps none of the caller's pipes open.
    """
    parent, (reading, writing) = os.getpid(), os.pipe()
    if not (child := os.fork()):
        try:
            descendants.die_with_parent(parent)
            os.closerange(0, writing)
            os.closerange(writing + 1, os.sysconf("SC_OPEN_MAX"))
            with open(writing, "wb") as file:
                try:
                    pickle.dump(read(), file)
                except Exception as error:
                    pickle.dump(error, file)
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as answer:
        data = answer.read()
    with suppress(ChildProcessError):  # the caller ignores SIGCHLD
        os.waitpid(child, 0)
    if isinstance(result := pickle.loads(data) if data else OSError(errno.EINTR, "killed"), Exception):
        raise result
    return InputState(*result)


def _stamps_of(state: InputState) -> _Stamps:
    return tuple({path: one.stamp for path, one in some.items()} for some in (state.secrets, state.files))


def _stamp(path: str | Path) -> tuple[int, ...]:
    found = os.stat(path)
    return found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _unchanged(readings: Mapping[str, Reading], path: str, stamp: tuple[int, ...]) -> Reading | None:
    return readings[path] if path in readings and readings[path].stamp == stamp else None


def _value_file(path: str) -> Path:
    """Returns the file of a secret, which lies in its directory if other secrets are below it."""
    if not os.path.isdir(path):
        return Path(path)
    if not (value := Path(path, "%value")).exists():
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
    return value


def _files_at(path: str) -> Iterator[str]:
    """Yields a file, or the files below a directory. It skips names with a leading dot, such as vim's."""
    if not os.path.isdir(path):
        yield path
        return
    for entry in list(os.scandir(path)):
        if not entry.name.startswith(".") and (entry.is_dir(follow_symlinks=False) or entry.is_file()):
            yield from _files_at(entry.path)


def _digest(path: str) -> bytes:
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def _variables(secret: Secret, content: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yields names and values. Raises Failure for one that execve(2) cannot pass."""
    if secret.variable:
        pairs = [(secret.variable.encode(), content)]
    else:
        fields = SecretValue.of_file(content).fields().items()
        pairs = [(_encoded(name), _encoded(variable_text(value))) for name, value in fields]
    for name, value in pairs:
        if not name or b"=" in name or b"\0" in name:
            reason = "no variable can have this name"
        elif b"\0" in value:
            reason = "no variable can hold NUL"
        elif len(name) + 1 + len(value) > VARIABLE_BYTES_MAX:
            reason = "no variable can hold 128 KiB"
        else:
            yield name, value
            continue
        raise Failure(
            f"'{escape_bytes(name, limit=80)}' of {escape_bytes(os.fsencode(secret.path))}: {reason}",
            advice="let the program read it as a file, and pass other fields by --env NAME=SECRET.d/FIELD",
        )


def _encoded(text: str) -> bytes:
    return text.encode(errors="surrogatepass")  # as the field's file has it
