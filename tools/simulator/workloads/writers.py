"""The workload of a default mount's writers, whose lost changes are made again (`core/repetition.py`).

On each mount of `files.py`, three jobs of one user run at a time. The seed draws each: it appends to a log,
creates a file, or appends under a lock of another file. Under a lock, the writer is the holder, its child, or
another process of its group. Writes and closes are patient, like the kernel's. The checks are:

- `writers-twice`: no append is in its log twice.
- `writers-lost`: a file has all bytes whose close has succeeded.
- `writers-vanished`: all other accepted bytes are stored or handed over for keeping, unless their node has
  crashed.
- `writers-failed`: no write or close of a job without a lock has failed for an outage or a lost lock.
- `writers-lock`: the appends under the lock are in the order of its grants.
"""

import os
import stat
from collections import Counter
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from itertools import count
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.repetition import Repetition
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.state_machine.levels import LOWEST_SERVED
from aspenfs.state_machine.patience import SAVING, Patience, Saving
from aspenfs.vfs.locks.table import END_MAX, Lock
from aspenfs.vfs.tree import OpenFile
from tools.simulator.cluster import SimCluster
from tools.simulator.invariants import Violation
from tools.simulator.scheduler import RandomStreams
from tools.simulator.workloads.file_nodes import SimFilesMount
from tools.simulator.workloads.files import FAILURES, HOMES, FileMix, FileWorkload
from tools.simulator.workloads.job_checks import SimJobs
from tools.simulator.workloads.locks import LockMix

# The other programs are slow, and so leave most steps of a run to these jobs.
WRITERS_FILES: Final = FileMix(nowsync=0.0, think_s=2.0, writers=True)
WRITERS_LOCKS: Final = LockMix(think_s=10.0)
_THINK_S: Final = 0.1  # the mean time between two runs of a job
_JOBS_PER_HOST: Final = 3  # at a time
_WRITES_MAX: Final = 12  # of one run; more than eight make a stream
_LOCK: Final = b"writers-lock"
_GUARDED: Final = b"writers-guarded"
_PATIENCE: Final = Patience(lambda: True, lambda: True)
_FAILURES: Final = (*FAILURES, errors.NoLocks, errors.NotFound, errors.Stale)


class _User(NamedTuple):
    uid: int
    gid: int = 0
    pid: int = 0
    umask: int = 0


_USER: Final[Any] = _User(0)


class _Unclosed(NamedTuple):
    """The accepted writes through an open file whose later write or close has failed."""

    host: SimFilesMount
    ino: int
    writes: set[bytes]


class WriterWorkload:
    """Runs the jobs on each mount of a `FileWorkload`, and stops with it. It needs the sessions of a
    `LockWorkload`.
    """

    def __init__(self, cluster: SimCluster, streams: RandomStreams, files: FileWorkload) -> None:
        self._cluster = cluster
        self._files = files
        self._rng = streams.stream("writers")
        self._numbers = count(1)  # they make each write unique, and give the order of the grants
        self._closed: dict[int, list[bytes]] = {}  # maps an inode to the writes whose close has succeeded
        self._unclosed: list[_Unclosed] = []
        self._hosts: dict[SimFilesMount, SimJobs] = {}  # maps each mount, also a dead one, to its processes
        self._running = Counter[SimFilesMount]()
        self.figures = Counter[str]()

    def start(self) -> None:
        self._files.mounted.append(self._on_mount)

    @property
    def busy(self) -> bool:
        members = self._cluster.members()
        return any(host.process in members for host in +self._running)

    def _on_mount(self, host: SimFilesMount) -> None:
        self._hosts[host] = SimJobs(host.tree)
        host.volume.repetitions.on_end.append(self._on_repeated)
        for _ in range(_JOBS_PER_HOST):
            self._running[host] += 1
            host.store.spawn(partial(self._run, host))

    def _on_repeated(self, repetition: Repetition) -> None:
        self.figures["files_repeated"] += len(repetition.inodes) - len(repetition.failures)
        self.figures["repetitions_refused"] += len(repetition.failures)

    async def _run(self, host: SimFilesMount) -> None:
        SAVING.set(_PATIENCE)
        while not self._files.stopped:
            await host.store.sleep(self._rng.expovariate(1 / _THINK_S))
            job = self._rng.choice((self._append, self._create, self._append_under_lock))
            # An open or a lock may time out.
            with suppress(*_FAILURES), self._hosts[host].process() as pid:
                if host.volume.formatted:
                    await job(host, pid)
        self._running[host] -= 1

    # --- the jobs ---

    async def _ensure(self, host: SimFilesMount, name: bytes, kind: int = stat.S_IFREG) -> int:
        """Returns an inode of the root directory, whose creation is committed."""
        tree = host.tree
        await tree.gate.before_lookup(layout.ROOT, name)
        if tree.store.get(layout.dirent_key(layout.ROOT, name)) is None:
            with suppress(errors.AlreadyExists):
                await tree.names.make(layout.ROOT, name, kind | 0o777, 0, 0)
        ino = tree.names.find(layout.ROOT, name)[0]
        await host.volume.delegations.wait_committed(layout.ROOT)
        return ino

    def _home(self, host: SimFilesMount) -> int:
        """Returns the host's own number, or now and then another's, whose files it may take by force."""
        is_somebody_away = host.process.configuration.members - host.connected()
        if self._rng.random() < (0.3 if is_somebody_away else 0.01):
            return self._rng.randrange(HOMES)
        return host.node % HOMES

    async def _append(self, host: SimFilesMount, pid: int) -> None:
        log = await self._ensure(host, b"writers-log-%d" % self._home(host))
        file = await host.tree.open(log, os.O_WRONLY | os.O_APPEND, _USER)
        await self._save(host, pid, file, log)

    async def _create(self, host: SimFilesMount, pid: int) -> None:
        directory = await self._ensure(host, b"writers-%d" % self._home(host), stat.S_IFDIR)
        name = b"%d" % next(self._numbers)
        with self._hosts[host].jobs.admit(pid):
            attr, file = await host.tree.create(directory, name, 0o644, os.O_WRONLY | os.O_CREAT, _USER)
        await self._save(host, pid, file, attr.ino)

    async def _append_under_lock(self, host: SimFilesMount, holder: int) -> None:
        tree = host.tree
        if host.store.level < LOWEST_SERVED or not tree.orphans.session.created:
            return
        home = self._home(host)
        lock_file = await self._ensure(host, b"%b-%d" % (_LOCK, home))
        log = await self._ensure(host, b"%b-%d" % (_GUARDED, home))
        processes = self._hosts[host]
        with processes.handle(lock_file, OpenFile(), holder) as fh, self._writer(host, holder) as writer:
            lock = processes.jobs.with_holder(Lock(host.node, fh, True, True, 0, END_MAX, fh, holder, 0))
            with suppress(*_FAILURES):
                await tree.lock(lock_file, lock, waits=True)
                grant = next(self._numbers)
                file = await tree.open(log, os.O_WRONLY | os.O_APPEND, _USER)
                await self._save(host, writer, file, log, grant)
            await tree.unlock(lock_file, lock)

    def _writer(self, host: SimFilesMount, holder: int) -> AbstractContextManager[int]:
        """Draws the process of a holder's job that writes."""
        processes = self._hosts[host]
        itself = nullcontext(holder)
        child_in_own_group = processes.process(parent=holder)  # as under su(1)
        end_of_pipeline = processes.process(group=holder)
        return self._rng.choice((itself, child_in_own_group, end_of_pipeline))

    async def _save(self, host: SimFilesMount, pid: int, file: OpenFile, ino: int, grant: int = 0) -> None:
        """Writes a few numbers through an open file, and closes it. `grant` is that of its lock, if any."""
        processes = self._hosts[host]
        file.request = 1  # it comes from the kernel
        prefix = b"%d:" % grant if grant else b""
        written = list[bytes]()
        try:
            with Saving(), processes.handle(ino, file, pid) as fh:
                for _ in range(self._rng.randint(1, _WRITES_MAX)):
                    data = b"%b%d " % (prefix, next(self._numbers))
                    with processes.jobs.admit(pid, fh):
                        await file.write(sum(map(len, written)), data, False, False)
                    written.append(data)
                    await host.store.sleep(self._rng.expovariate(100))
                await file.flush()
            self._closed.setdefault(ino, []).extend(data.strip() for data in written)
        except _FAILURES as error:
            if not (grant or isinstance(error, errors.NoSpace | errors.Overloaded | errors.Conflict)):
                raise Violation("writers-failed", f"node {host.node}, inode {ino}: {error!r}") from error
            self._unclosed.append(_Unclosed(host, ino, {data.strip() for data in written}))
        finally:
            host.tree.open_files.released(file)  # type: ignore[arg-type]

    # --- the checks ---

    def check(self) -> None:
        members = self._cluster.members()
        tree = next(host.tree for host in self._hosts if host.process in members)
        for ino in dict.fromkeys([*self._closed, *(unclosed.ino for unclosed in self._unclosed)]):
            writes = _stored_writes(tree, ino)
            if twice := [data for data, times in Counter(writes).items() if times > 1]:
                raise Violation("writers-twice", f"inode {ino} has {twice} twice")
            if lost := set(self._closed.get(ino, ())) - set(writes):
                raise Violation("writers-lost", f"inode {ino} lacks {sorted(lost)}")
            grants = [int(data.partition(b":")[0]) for data in writes if b":" in data]
            if grants != sorted(grants):
                raise Violation("writers-lock", f"inode {ino} has the writes of the grants {grants}")
        for host, ino, accepted in self._unclosed:
            if host.process not in members:  # it may have crashed before it could hand them over
                continue
            unstored = accepted.difference(_stored_writes(tree, ino))
            if vanished := unstored.difference(host.kept_bytes.split()):
                raise Violation("writers-vanished", f"node {host.node}, inode {ino}: {sorted(vanished)}")
            if unstored:
                self.figures["writes_kept"] += len(unstored)


def _stored_writes(tree: FilesTree, ino: int) -> list[bytes]:
    if tree.store.get(layout.inode_key(ino)) is None:  # its creation has failed
        return []
    size = tree.volume.inode(ino).size
    return bytes(tree.content.read(ino, 0, size, size)).split()
