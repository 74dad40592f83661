"""The workload of files/: programs on each node of a simulated cluster, and the checks of their results.

Each node has a home directory, for which it acquires a delegation. Its programs create, rename and remove
names there and append to a file, and occasionally do so in another node's home. `file_nodes.py` runs the tree
on a process, and `delegation_checks.py` checks the protocol's invariants.
"""

import os
import stat
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.check import FilesystemCheck
from aspenfs.features.files.tree.write_barrier import ErrorReportingFile
from aspenfs.features.snapshots.feature import FEATURE as SNAPSHOTS
from tools.simulator.cluster import SimCluster
from tools.simulator.consistency import linearizability
from tools.simulator.consistency.history import (
    NEVER,
    CallHistory,
    HistoryCall,
    HistoryOperation,
    UniqueValues,
)
from tools.simulator.consistency.models import AppendListModel, DirectoryModel, SequentialModel
from tools.simulator.invariants import Violation
from tools.simulator.scheduler import MS, RandomStreams
from tools.simulator.workloads.delegation_checks import DelegationChecker
from tools.simulator.workloads.file_nodes import SimChunks, SimFilesMount

HOMES: Final = 3
_PROGRAMS: Final = 2  # on each host
_LOG: Final = b"log"
_LOG_BYTES_MAX: Final = 8_000  # a longer one would become a chunk
_CALLS_AN_EPOCH: Final = 100  # names are used for one epoch: short histories are quick to decide
_LOSSES: Final = (errors.Lost, errors.LockLost)  # a write under a lost lock ends the whole writer epoch
FAILURES: Final = (errors.ClusterError, *_LOSSES, errors.NoSpace, errors.Overloaded, errors.Conflict)

Name = tuple[int, bytes]  # in a directory


@dataclass(frozen=True, slots=True)
class FileMix:
    """How the programs on files/ behave."""

    nowsync: float = 0.5  # the fraction of mounts with that option
    roaming_changes: float = 0.02  # the fraction of changes that pick a random home
    roaming_reads: float = 0.3  # and of reads
    think_s: float = 0.05  # the mean time between two calls of a program
    writers: bool = False  # the mounts repeat lost changes, and run the jobs of `writers.py`


class RootCaller:
    uid = gid = pid = umask = 0


class ReturnedCall(NamedTuple):
    """A call that returned, and may depend on its host's transactions from `after` + 1 to `last`."""

    call: HistoryCall
    host: SimFilesMount
    after: int
    last: int


class _Home(NamedTuple):
    """The inodes of a home directory, and of the file in it to which programs append."""

    directory: int
    log: int


class FileWorkload:
    """Runs programs on every node. Call `start`, later `stop`, and `check` once it is no longer `busy`.

    After `stop`, each program does a final fsync and reads all logs.
    """

    def __init__(self, cluster: SimCluster, streams: RandomStreams, mix: FileMix) -> None:
        self.cluster = cluster
        self.mix = mix
        self.rng = streams.stream("files")
        self.checker = DelegationChecker(cluster)
        self.history = CallHistory()
        self.unique = UniqueValues()
        self.returned: list[ReturnedCall] = []
        self.stopped = False
        self.mounted: list[Callable[[SimFilesMount], object]] = []  # called with each new mount
        self._chunks = SimChunks()
        self._hosts: dict[int, SimFilesMount] = {}
        self._programs: list[SimProgram] = []

    def start(self) -> None:
        """Mounts files/ and starts programs on each process that has no mount yet. Repeats every 100 ms."""
        for process in self.cluster.processes():
            if process.node not in self._hosts or self._hosts[process.node].process is not process:
                nowsync = self.rng.random() < self.mix.nowsync
                self.cluster.trace(f"node {process.node} mounts, nowsync={nowsync}")
                host = SimFilesMount(
                    self.cluster,
                    process,
                    self._hosts,
                    self._chunks,
                    self.rng,
                    nowsync=nowsync,
                    repeats=self.mix.writers,
                )
                self._hosts[process.node] = host
                self.checker.follow(host)
                for _ in range(_PROGRAMS):
                    self._programs.append(SimProgram(self, host))
                    host.store.spawn(self._programs[-1].run)
                for notify in self.mounted:
                    notify(host)
        self.cluster.scheduler.after(100 * MS, self.start, "files")

    def stop(self) -> None:
        self.stopped = True

    @property
    def busy(self) -> bool:
        members = self.cluster.members()
        return any(not program.is_done and program.host.process in members for program in self._programs)

    def figures(self) -> Counter[str]:
        """Returns the delegation metrics summed over all hosts, without those that are 0."""
        return sum((Counter(host.volume.delegations.figures()) for host in self.checker.answers), Counter())

    def check_rows(self) -> None:
        engine = self.cluster.members()[0].engine
        for problem in FilesystemCheck(engine, self._chunks.has, SNAPSHOTS.chunks).problems():
            raise Violation("files-rows", str(problem))

    def check(self) -> None:
        for host in self.checker.answers:
            self.checker.check_losses(host)
        self.check_rows()
        # A call that made or saw work which was lost later has an unknown outcome. All others count.
        operations = self.history.operations()
        for call, host, after, last in self.returned:
            if not self.checker.has_committed(host, after, last):
                operations[call.position] = operations[call.position]._replace(returned=NEVER)
        _check_order([call for call in operations if call.name in ("append", "read")], AppendListModel())
        _check_order([call for call in operations if call.name not in ("append", "read")], DirectoryModel())


def _check_order(operations: list[HistoryOperation], model: SequentialModel) -> None:
    verdict = linearizability.check(operations, model)
    if verdict.outcome != "linearizable":
        raise Violation(f"files-{verdict.outcome}", verdict.explain())


class SimProgram:
    """A program that calls the tree sequentially, as the kernel and `vfs/` would."""

    def __init__(self, workload: FileWorkload, host: SimFilesMount) -> None:
        self._workload = workload
        self._rng = workload.rng
        self._mix = workload.mix
        self.host = host
        self._tree = host.tree
        self._ahead = host.store.ahead
        self._caller: Any = RootCaller()
        self._homes: list[_Home] = []
        self._descriptor = ErrorReportingFile(host.tree.gate, layout.ROOT)
        self._synced = 0  # up to this position, fsync has confirmed the host's work or reported its loss
        self.is_done = False

    async def run(self) -> None:
        await self._retry(self._set_up)
        while not self._workload.stopped:
            await self.host.store.sleep(self._rng.expovariate(1 / self._mix.think_s))
            with suppress(*FAILURES):
                await self._step()
        await self._retry(self._finish)
        self.is_done = True

    async def _retry(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            with suppress(*FAILURES, errors.NotFound, errors.AlreadyExists):
                return await work()
            await self.host.store.sleep(0.1)

    async def _set_up(self) -> None:
        await self.host.volume.format()
        homes = [await self._ensure(layout.ROOT, b"%d" % number, stat.S_IFDIR) for number in range(HOMES)]
        self._homes = [_Home(home, await self._ensure(home, _LOG, stat.S_IFREG)) for home in homes]
        await self._fsync()

    async def _ensure(self, parent: int, name: bytes, kind: int) -> int:
        with suppress(errors.NotFound):
            return self._tree.names.find(parent, name)[0]
        with suppress(errors.AlreadyExists):
            await self._tree.names.make(parent, name, kind | 0o755, 0, 0)
        return self._tree.names.find(parent, name)[0]

    async def _finish(self) -> None:
        await self._fsync()
        for _, log in self._homes:
            await self._record("read", self._read, log)

    def _home(self, roaming: float) -> _Home:
        """Returns a random home with the probability `roaming`, and otherwise this node's own."""
        if self._rng.random() < roaming:
            return self._rng.choice(self._homes)
        return self._homes[self.host.node % HOMES]

    def _name(self, roaming: float) -> Name:
        epoch = len(self._workload.history) // _CALLS_AN_EPOCH
        return self._home(roaming).directory, b"%d-%d" % (epoch, self._rng.randrange(2))

    async def _step(self) -> None:
        changes = self._mix.roaming_changes
        reads = self._mix.roaming_reads
        draw = self._rng.random()
        if self.host.node > HOMES and self._rng.random() > 5 * changes:
            draw *= 0.4  # it has no home of its own, and mostly reads
        if self.host.process.configuration.members - self.host.connected():
            changes = max(changes, 0.1)  # the home of a node that is away has to be taken by force
        if draw < 0.2:
            await self._record("read", self._read, self._home(reads).log)
        elif draw < 0.4:
            await self._record("lookup", self._lookup, self._name(reads))
        elif draw < 0.45:
            await self._fsync()
        elif draw < 0.6:
            await self._record("create", self._create, self._name(changes), self._workload.unique())
        elif draw < 0.68:
            await self._record("unlink", self._unlink, self._name(changes))
        elif draw < 0.78:
            old = self._name(changes)
            new = self._name(changes)
            if old != new:
                await self._record("rename", self._rename, old, new)
        else:
            log = self._home(changes).log
            if self.host.volume.inode(log).size < _LOG_BYTES_MAX:
                await self._record("append", self._append, log, self._workload.unique())

    async def _record(self, name: str, act: Callable[..., Awaitable[Any]], *arguments: Any) -> None:
        """Makes a call, and records it with the uncommitted transactions that its result may depend on."""
        workload = self._workload
        host = self.host
        after = self._ahead.settled
        call = workload.history.call(host.node, name, *arguments)
        workload.cluster.trace(f"[{call.called}] node {host.node} calls {name}{arguments}")
        try:
            result = await act(*arguments)
        except errors.NotFound, errors.AlreadyExists:
            result = None if name == "lookup" else False
        last = self._ahead.position
        if not host.nowsync:
            if name == "append" or result is True:
                after = last  # no loss excuses a change that has returned
            else:
                await self._ahead.drain(last)  # it may have seen a change that other hosts see at its commit
        workload.history.returns(call, result)
        workload.cluster.trace(f"[{call.called}] returns")
        workload.returned.append(ReturnedCall(call, host, after, last))

    # --- the calls ---

    async def _lookup(self, name: Name) -> bytes:
        await self._tree.gate.before_lookup(*name)
        return await self._tree.readlink((await self._tree.lookup(*name)).ino)

    async def _create(self, name: Name, token: bytes) -> bool:
        await self._tree.gate.before_lookup(*name)
        await self._tree.symlink(*name, token, self._caller)
        return True

    async def _unlink(self, name: Name) -> bool:
        await self._tree.gate.before_lookup(*name)
        await self._tree.unlink(*name)
        return True

    async def _rename(self, old: Name, new: Name) -> bool:
        await self._tree.gate.before_lookup(*old)
        await self._tree.rename(*old, *new, 0)
        return True

    async def _read(self, log: int) -> tuple[bytes, ...]:
        await self._tree.gate.before_read(log)
        size = (await self._tree.getattr(log)).size
        return tuple(bytes(self._tree.content.read(log, 0, size, size)).split())

    async def _append(self, log: int, token: bytes) -> None:
        file = await self._tree.open(log, os.O_WRONLY | os.O_APPEND, self._caller)
        await file.write(0, token + b" ")
        await file.flush()
        await file.release()

    async def _fsync(self) -> None:
        """Calls fsync. Raises Violation if that succeeds although work since the last one is uncommitted."""
        last = self._ahead.position
        try:
            await self._descriptor.sync(False)
        except _LOSSES:
            self._synced = self._ahead.settled
            raise
        if not self._workload.checker.has_committed(self.host, self._synced, last):
            raise Violation("files-fsync", f"node {self.host.node}: not all up to {last} is committed")
        self._synced = last
