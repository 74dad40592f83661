"""Programs that keep descriptors, locks and a working directory in a mount while its daemon is replaced.

    python -m tests.support.mount.residents JOB       (a `Job` as JSON)

Each program is a process that repeats one step: it changes its object, syncs, and compares the object with
what its calls allow. It goes on after an error. It prints JSON lines: ["ready"] after its first step,
["failed", a `Failure`] and ["wrong", text]. `takeovers.py` decides which failures a fault excuses.

A program may see only these errors:

- EIO after a restart or a crash: What is kept in memory: the draft of a secret, a push, the reader of a
  topic's stream.
- EIO after a crash: A change of a name or an append that was under way. It may have happened, once.
- EIO after a crash: A write, fsync(2) or close(2) in `files/` of a cluster, and with `nowsync` a change of a
  name. The object must then be as it was after one of the calls since the last sync.
- ENOENT, EEXIST after a crash: With `nowsync` in a cluster, a change of a name whose last change was lost.
  Other changes of names succeed after a loss, and the next sync must report it.
- EIO after a crash: A call that two crashes have interrupted, and a topic's `publish` that was open and
  written to.
- ENOKEY after a crash: Secrets, which must be sealed until `unseal=` or the run opens them. After
  `aspen restart` they must be open.
- Any error after a crash: Locks and unlinked files in a cluster, if the pause may have outlasted the session
  (10 s).
"""

import contextlib
import ctypes
import errno
import fcntl
import json
import mmap
import os
import random
import signal
import struct
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.support.mount.mounting import ROOT
from tests.support.waiting import pause, wait_for

# What a call is, as far as the promises of a takeover tell calls apart.
PLAIN, NAME, APPEND, WRITE = "other", "name", "append", "write"
SECRET, PUBLISH, MEMORY, LOCKED = "secret", "publish", "memory", "locked"
BLOCK_BYTES: Final = 4096
BLOCKS: Final = 32
OWN: Final = "resident"  # the name of the topic, the repository and the secrets' directory
LATE_APPEND: Final = "an append that had failed has happened later"
_AT_FDCWD, _RENAME_EXCHANGE = -100, 2
_FLOCK: Final = struct.Struct("hhqqi4x")  # struct flock
_libc = ctypes.CDLL(None, use_errno=True)
_inside = mmap.mmap(-1, 1)  # whether one of the `Contender`s has the lock


class Job(NamedTuple):
    seed: int
    mountpoint: str
    directories: dict[str, str]  # by tree; they are empty
    base: str  # a local directory; the programs end when it has the file `stop`
    defers: list[str]  # the kinds of calls in files/ that return before their commit
    programs: list[str]  # of PROGRAMS and TAKERS


class Failure(NamedTuple):
    """A call that has failed. The times are those of `time.monotonic`."""

    program: str
    call: str
    kind: str
    errno: int
    is_deferred: bool  # it may report the loss of an earlier change
    since: float  # when the step before this one began
    begun: float
    ended: float


class Failed(Exception):
    """Ends a step."""


def tell(*words: object) -> None:
    os.write(1, json.dumps(words).encode() + b"\n")


class Program:
    """Works in a directory of its own. `change` yields each state before the call that brings it about."""

    defers: tuple[str, ...] = ()  # the kinds of its changes, of which `Job.defers` may be lost in a row

    def __init__(self, job: Job, name: str, tree: str = "files") -> None:
        self.job, self.name, self.tree = job, name, tree
        self.rng, self.mountpoint = random.Random(f"{job.seed} {name}"), Path(job.mountpoint)
        self.since = time.monotonic()
        self.home = self.mountpoint / job.directories[tree] / name.replace(" ", "-")
        self.home.mkdir()
        os.chdir(self.home)

    def change(self, state: Any) -> Iterator[Any]:
        return iter(())

    def sync(self) -> None:
        pass

    def look(self) -> Any:
        return None

    def has_gap(self, found: Any, possible: list[Any]) -> bool:
        """Whether `found` may result from calls that have succeeded after earlier ones were lost."""
        return False

    def run(self) -> None:
        self.sync()
        state, previous = self.look(), time.monotonic()
        tell("ready")
        is_last = False
        while not is_last:
            is_last = os.path.exists(f"{self.job.base}/stop")
            self.since, previous = previous, time.monotonic()
            state = self._step(state)
            pause(self.rng.choice([0, 0, 0.01, 0.1]))

    def _step(self, state: Any) -> Any:
        possible, has_failed = [state], False
        try:
            for following in self.change(state):
                possible.append(following)  # noqa: PERF402 – a failure keeps the states so far
            self.sync()
        except Failed:
            has_failed = True
        may_lose = self.tree == "files" and not set(self.defers).isdisjoint(self.job.defers)
        possible = possible if has_failed and may_lose else possible[-1 - has_failed :]
        while True:
            try:
                if has_failed:
                    self.sync()
                found = self.look()
                break
            except Failed:
                if os.path.exists(f"{self.job.base}/stop"):
                    raise  # it does not know its state, and so can make no last step
                pause(0.05)
        if found not in possible and not (has_failed and may_lose and self.has_gap(found, possible)):
            after = "an error" if has_failed else "no error"
            self.wrong(f"after {after} it finds {found!r:.300}, and expects {possible[-1]!r:.300}")
        return found

    def wrong(self, text: str) -> None:
        tell("wrong", f"{self.name}: {text}")

    def call(self, kind: str, function: Callable[..., Any], *arguments: Any, **more: Any) -> Any:
        """Makes one system call. Raises Failed."""
        begun = time.monotonic()
        try:
            return function(*arguments, **more)
        except OSError as error:
            is_deferred = self.tree == "files" and kind in self.job.defers
            times = self.since, begun, time.monotonic()
            tell("failed", Failure(self.name, function.__name__, kind, error.errno or 0, is_deferred, *times))
            raise Failed from None

    @contextlib.contextmanager
    def opened(self, path: Path | str, flags: int, kind: str = PLAIN, closing: str = PLAIN) -> Iterator[int]:
        descriptor = self.call(kind, os.open, path, flags, 0o644)
        try:
            yield descriptor
        finally:
            self.call(closing, os.close, descriptor)

    def read(self, path: Path | str, kind: str = PLAIN) -> bytes:
        with self.opened(path, os.O_RDONLY, kind, kind) as descriptor:
            return self.fetch(descriptor, kind)

    def fetch(self, descriptor: int, kind: str = PLAIN) -> bytes:
        """Reads from the daemon, and not from the kernel's pages."""
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        return bytes(self.call(kind, os.pread, descriptor, 2 * BLOCKS * BLOCK_BYTES, 0))


class Appender(Program):
    """Appends lines to a log. Its state is the log, with the last line first."""

    defers = (APPEND,)

    def __init__(self, job: Job, name: str, tree: str) -> None:
        super().__init__(job, name, tree)
        self.writer = os.open("log", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o644)
        self.reader = os.open("log", os.O_RDONLY)
        self._unsure, self._absent = set[bytes](), set[bytes]()  # the lines of appends that have failed

    def change(self, state: list[bytes]) -> Iterator[list[bytes]]:
        if len(state) > 200:
            yield (state := [])
            self.call(WRITE, os.ftruncate, self.writer, 0)
        for _ in range(self.rng.randint(1, 12)):
            yield (state := [b"%08x" % self.rng.getrandbits(32), *state])
            self._unsure = {state[0]}
            self.call(APPEND, os.write, self.writer, state[0] + b"\n")
            self._unsure = set()

    def sync(self) -> None:
        self.call(WRITE, os.fsync, self.writer)

    def look(self) -> list[bytes]:
        lines = self.fetch(self.reader).splitlines()[::-1]
        self._absent, self._unsure = self._absent | self._unsure.difference(lines), set()
        if self._absent.intersection(lines):
            self.wrong(LATE_APPEND)
        return [line for line in lines if line not in self._absent]


class Rewriter(Program):
    """Writes blocks in place, each filled with one byte. Its state has that byte for each block."""

    defers = (WRITE,)

    def __init__(self, job: Job, name: str, tree: str = "files", *, is_unlinked: bool = False) -> None:
        super().__init__(job, name, tree)
        self.file = os.open("table", os.O_RDWR | os.O_CREAT, 0o644)
        os.write(self.file, bytes(BLOCKS * BLOCK_BYTES))
        if is_unlinked:
            os.unlink("table")

    def change(self, state: bytes) -> Iterator[bytes]:
        for _ in range(self.rng.randint(1, 12)):
            first, new = self.rng.randrange(BLOCKS - 8), self.rng.randbytes(1) * self.rng.randint(1, 8)
            yield (state := state[:first] + new + state[first + len(new) :])
            self.call(WRITE, os.pwrite, self.file, new * BLOCK_BYTES, first * BLOCK_BYTES)

    def sync(self) -> None:
        self.call(WRITE, os.fsync, self.file)

    def look(self) -> bytes:
        data = self.fetch(self.file)
        state = data[::BLOCK_BYTES]
        if data != b"".join(bytes([byte]) * BLOCK_BYTES for byte in state):
            self.wrong("a block is torn")
        return state


class Mapper(Rewriter):
    """Writes blocks through a shared mapping."""

    def __init__(self, job: Job, name: str) -> None:
        super().__init__(job, name)
        self.memory = mmap.mmap(self.file, 0)

    def change(self, state: bytes) -> Iterator[bytes]:
        block, new = self.rng.randrange(BLOCKS), self.rng.randbytes(1)
        yield state[:block] + new + state[block + 1 :]
        self.memory[block * BLOCK_BYTES : (block + 1) * BLOCK_BYTES] = new * BLOCK_BYTES

    def look(self) -> bytes:
        self.memory.madvise(mmap.MADV_DONTNEED)
        return super().look()


def exchange(one: str, other: str) -> None:
    if _libc.renameat2(_AT_FDCWD, one.encode(), _AT_FDCWD, other.encode(), _RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


class Renamer(Program):
    """Changes the names in its working directory. Its state has each name's bytes; None for a directory."""

    defers = (NAME,)

    def __init__(self, job: Job, name: str, tree: str) -> None:
        super().__init__(job, name, tree)
        self.directory = os.open(".", os.O_RDONLY)
        self._unclosed = ""  # a new file whose write or close has failed

    def change(self, state: dict[str, bytes | None]) -> Iterator[dict[str, bytes | None]]:
        for _ in range(self.rng.randint(1, 6)):
            fresh, draw = f"{self.rng.getrandbits(32):08x}", self.rng.random()
            files = sorted(name for name, data in state.items() if data is not None)
            if len(files) < 3:
                yield state | {fresh: b""}
                self._unclosed = fresh
                with self.opened(fresh, os.O_WRONLY | os.O_CREAT | os.O_EXCL, NAME, WRITE) as descriptor:
                    yield (state := state | {fresh: fresh.encode()})
                    self.call(WRITE, os.write, descriptor, fresh.encode())
                self._unclosed = ""
                continue
            one, other = self.rng.sample(files, 2)
            rest = {name: data for name, data in state.items() if name != one}
            if draw < 0.2:
                yield (state := rest)
                self.call(NAME, os.unlink, one)
            elif draw < 0.6:
                target = self.rng.choice([fresh, other])
                yield (state := rest | {target: state[one]})
                self.call(NAME, os.rename, one, target)
            elif draw < 0.8 and self.tree == "files":
                yield (state := state | {one: state[other], other: state[one]})
                self.call(NAME, exchange, one, other)
            elif "directory" in state:
                yield (state := {name: state[name] for name in files})
                self.call(NAME, os.rmdir, "directory")
            else:
                yield (state := state | {"directory": None})
                self.call(NAME, os.mkdir, "directory")

    def has_gap(self, found: Any, possible: list[Any]) -> bool:
        """A change of a name does not report the loss of an earlier one; the sync after both does."""
        names = {name for state in possible for name in state}
        contents = {data for state in possible for data in state.values()}
        return found.keys() <= names and set(found.values()) <= contents

    def sync(self) -> None:
        if self._unclosed and os.path.exists(self._unclosed):  # or a later rename reports its loss
            with self.opened(self._unclosed, os.O_RDONLY) as descriptor:
                self.call(WRITE, os.fsync, descriptor)
        self._unclosed = ""
        self.call(NAME if NAME in self.job.defers else WRITE, os.fsync, self.directory)

    def look(self) -> dict[str, bytes | None]:
        if self.call(PLAIN, os.getcwd) != str(self.home):
            self.wrong("its working directory has another path")
        names = sorted(self.call(PLAIN, os.listdir, self.directory))
        return {name: None if name == "directory" else self.read(name) for name in names}


class Holder(Program):
    """Keeps a lock of flock(2) on the file `flock`, and one of fcntl(2) on `fcntl`."""

    def __init__(self, job: Job, name: str, tree: str) -> None:
        super().__init__(job, name, tree)
        fcntl.flock(os.open("flock", os.O_RDWR | os.O_CREAT, 0o644), fcntl.LOCK_EX)
        fcntl.lockf(os.open("fcntl", os.O_RDWR | os.O_CREAT, 0o644), fcntl.LOCK_EX)
        self.rivals = os.open("flock", os.O_RDWR), os.open("fcntl", os.O_RDWR)

    def change(self, state: tuple[bool, bool]) -> Iterator[tuple[bool, bool]]:
        yield True, True
        pause(0.1)

    def look(self) -> tuple[bool, bool]:
        asked = _FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)
        answer = self.call(PLAIN, fcntl.fcntl, self.rivals[1], fcntl.F_OFD_GETLK, asked)
        return self.call(PLAIN, is_locked, self.rivals[0]), _FLOCK.unpack(answer)[0] == fcntl.F_WRLCK


def is_locked(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    fcntl.flock(descriptor, fcntl.LOCK_UN)
    return False


class Contender(Program):
    """Takes one lock in turn with the other contender, so one of them is waiting at most times."""

    def __init__(self, job: Job, name: str) -> None:
        super().__init__(job, name)
        self.file = os.open("../contended", os.O_RDWR | os.O_CREAT, 0o644)

    def look(self) -> None:
        self.call(PLAIN, fcntl.flock, self.file, fcntl.LOCK_EX)
        if _inside[0]:
            self.wrong("two processes have one exclusive lock")
        _inside[0] = 1
        pause(0.1)
        _inside[0] = 0
        self.call(PLAIN, fcntl.flock, self.file, fcntl.LOCK_UN)


class Taker(Program):
    """Adds a record to a file under a lock, in turn with the takers of other hosts. It unlocks before it
    syncs. A record that another one overwrites shows a write that has landed without its lock.
    """

    def __init__(self, job: Job, name: str, tree: str, lock: Callable[[int, int], object]) -> None:
        super().__init__(job, name, tree)
        self.file, self.lock = os.open("../taken", os.O_RDWR | os.O_CREAT, 0o644), lock
        self.records: dict[int, bytes] = {}  # that no call has reported as lost, by offset

    def change(self, state: None) -> Iterator[None]:
        yield None
        record = b"%08x" % self.rng.getrandbits(32)
        self.call(PLAIN, self.lock, self.file, fcntl.LOCK_EX)
        try:
            data = self.fetch(self.file)
            self.call(LOCKED, os.pwrite, self.file, record, len(data))
        finally:
            self.call(PLAIN, self.lock, self.file, fcntl.LOCK_UN)
            self.call(LOCKED, os.fsync, self.file)  # after a failed write too, whose error waits for it
        if lost := [offset for offset, own in self.records.items() if not data.startswith(own, offset)]:
            self.wrong(f"its records at {lost} are overwritten, in a file of {len(data)} bytes")
            self.records.clear()
        self.records[len(data)] = record


class Reader(Program):
    """Keeps descriptors of objects that never change, and looks others up, which takes new inode numbers."""

    def __init__(self, job: Job, name: str, tree: str, paths: list[str] | None = None) -> None:
        super().__init__(job, name, "files" if paths else tree)
        self.kind = SECRET if tree == "secrets" else PLAIN
        if not paths:
            for number in range(16):
                Path(str(number)).write_text(f"{name} {number}")
        places = [self.mountpoint / tree / path for path in paths] if paths else sorted(self.home.iterdir())
        os.chdir(places[0].parent)
        self.contents = {place.name: place.read_bytes() for place in places}
        self.held = {place.name: os.open(place, os.O_RDONLY) for place in places[::2]}
        self.numbers = {path: os.fstat(descriptor).st_ino for path, descriptor in self.held.items()}

    def look(self) -> None:
        path = self.rng.choice(list(self.contents))
        if (found := self.read(path, self.kind)) != self.contents[path]:
            self.wrong(f"{path} has {found!r:.100}")
        path = self.rng.choice(list(self.held))
        number = self.call(self.kind, os.fstat, self.held[path]).st_ino
        found = self.fetch(self.held[path], self.kind)
        if (number, found) != (self.numbers[path], self.contents[path]):
            self.wrong(f"the descriptor of {path} shows another object: inode {number}, {found!r:.100}")


class Drafter(Program):
    """Writes a secret in two halves. Its state is the secret."""

    def __init__(self, job: Job, name: str) -> None:
        super().__init__(job, name)
        self.path = self.mountpoint / "secrets/secret" / OWN / "draft"

    def change(self, state: bytes) -> Iterator[bytes]:
        half = b"%08x" % self.rng.getrandbits(32)
        yield 2 * half
        with self.opened(self.path, os.O_WRONLY | os.O_TRUNC, MEMORY, MEMORY) as descriptor:
            for _ in range(2):
                self.call(MEMORY, os.write, descriptor, half)
                pause(0.1)

    def look(self) -> bytes:
        return self.read(self.path, SECRET)


class Publisher(Program):
    """Publishes lines to a topic, and follows its stream. Its state is the last offset and two messages."""

    def __init__(self, job: Job, name: str) -> None:
        super().__init__(job, name)
        os.chdir(self.mountpoint / "topics" / OWN)
        self.tree, self.held = "topics", dict[str, int]()

    def use(self, name: str, flags: int, kind: str, function: Callable[..., Any], argument: object) -> None:
        """Makes a call on a file that stays open until it gives an error."""
        if name not in self.held:
            self.held[name] = self.call(PLAIN, os.open, name, flags)
        try:
            self.call(kind, function, self.held[name], argument)
        except Failed:
            self.call(kind, os.close, self.held.pop(name))
            raise

    def change(self, state: tuple[int, bytes, bytes]) -> Iterator[tuple[int, bytes, bytes]]:
        line = b"%08x" % self.rng.getrandbits(32)
        yield state[0] + 1, state[2], line
        self.use("publish", os.O_WRONLY | os.O_APPEND, PUBLISH, os.write, line + b"\n")

    def look(self) -> tuple[int, bytes, bytes]:
        self.use("stream", os.O_RDONLY | os.O_NONBLOCK, MEMORY, os.read, 1)
        offset = max(map(int, self.call(PLAIN, os.listdir, "0")))
        return offset, self.read(f"0/{offset - 1}"), self.read(f"0/{offset}")


class Pusher(Program):
    """Pushes commits to a new branch of the forge. Its state is that branch."""

    def __init__(self, job: Job, name: str) -> None:
        super().__init__(job, name)
        self.repository = str(self.mountpoint / "forge" / f"{OWN}.git")
        self.branch = f"refs/heads/{job.seed}"
        os.chdir(job.base)
        git("init", "--template=", "--bare", "clone")
        os.chdir("clone")

    def change(self, state: str) -> Iterator[str]:
        commit = git("commit-tree", git("mktree"), "-m", str(self.rng.random()), *["-p", state] * bool(state))
        yield commit
        self.call(MEMORY, git, "push", self.repository, f"{commit}:{self.branch}")
        pause(0.3)

    def look(self) -> str:
        return str(self.call(PLAIN, git, "ls-remote", self.repository, self.branch)).partition("\t")[0]


def git(*arguments: str) -> str:
    """Runs git, and returns its output. Raises OSError with EIO, since git does not pass an errno on."""
    command = ["git", "-c", "user.name=Ada", "-c", "user.email=ada@example.net", *arguments]
    environment = {**os.environ, "GIT_CONFIG_GLOBAL": "/dev/null", "GIT_CONFIG_NOSYSTEM": "1"}
    done = subprocess.run(command, env=environment, input="", capture_output=True, text=True, check=False)
    if done.returncode:
        raise OSError(errno.EIO, done.stderr)
    return done.stdout.strip()


PROGRAMS: Final[dict[str, Callable[[Job, str], Program]]] = {
    **{
        f"{program.__name__.lower()} in {tree}": partial(program, tree=tree)
        for program in (Appender, Rewriter, Renamer, Holder, Reader)
        for tree in ("files", "kv")
    },
    "rewriter of an unlinked file": partial(Rewriter, is_unlinked=True),
    "mapper": Mapper,
    "first contender": Contender,
    "second contender": Contender,
    "reader in secrets": partial(Reader, tree="secrets", paths=[f"secret/{OWN}/{n}" for n in range(8)]),
    "reader in topics": partial(Reader, tree="topics", paths=[f"{OWN}/0/{n}" for n in range(8)]),
    "reader in forge": partial(Reader, tree="forge", paths=[f"{OWN}.git/HEAD", f"{OWN}.git/config"]),
    "drafter": Drafter,
    "publisher": Publisher,
    "pusher": Pusher,
}
# Those that run on a client and, under the second name, on a member at the same time.
TAKERS: Final[dict[str, Callable[[Job, str], Program]]] = {
    f"{who} in {tree}": partial(Taker, tree=tree, lock=lock)
    for who in ("taker", "rival")
    for tree, lock in (("files", fcntl.flock), ("kv", fcntl.lockf))
}


@contextlib.contextmanager
def running(job: Job, left: list[subprocess.Popen[bytes]], patience_s: float) -> Iterator[list[Any]]:
    """Runs the programs of a job during the body, which begins when all have made a step. Afterwards the list
    has what they have told. `left` gets their process, which may have to wait for the end of its mount.
    """
    told: list[Any] = []
    journal, command = Path(job.base, "journal"), [sys.executable, "-m", __name__, json.dumps(job)]
    with journal.open("ab") as output:
        process = subprocess.Popen(command, cwd=ROOT, stdout=output, start_new_session=True)
    left.append(process)
    try:
        wait_for(lambda: journal.read_text().count("\n") >= len(job.programs), patience_s)
        assert journal.read_text().split() == ['["ready"]'] * len(job.programs), journal.read_text()
        yield told
        Path(job.base, "stop").touch()
        assert wait_for(lambda: process.poll() is not None, patience_s), "a program hangs"
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
    told += map(json.loads, journal.read_text().splitlines()[len(job.programs) :])


def main() -> None:
    job = Job(*json.loads(sys.argv[1]))
    children = {}
    for name in job.programs:
        if not (pid := os.fork()):
            try:
                (PROGRAMS | TAKERS)[name](job, name).run()
            except Failed:
                pass  # told already
            except Exception:
                tell("wrong", f"{name}: it has ended: {traceback.format_exc()}")
            os._exit(0)
        children[pid] = name
    for pid, name in children.items():
        if status := os.waitpid(pid, 0)[1]:
            tell("wrong", f"{name}: it has ended with the status {os.waitstatus_to_exitcode(status)}")


if __name__ == "__main__":
    main()
