"""What the workloads share: their processes, the ways to read and write a file, and the faults."""

import errno
import math
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import count
from typing import Any

import trio

from tests.support.model.caches import MoveInUse
from tests.support.model.daemons import Cluster, Keeper
from tests.support.model.kernel import Denial
from tests.support.model.processes import Host, Process
from tests.support.model.world import HIDDEN, VISIBLE, Broken, shown

READS = "read", "cat", "slow read", "sendfile", "copy_file_range", "mapping"
RESTART, CRASH, CUT = "restart", "crash", "cut"
DENIALS = {errno.EACCES, errno.EPERM}
_REFUSALS = {*DENIALS, errno.ENOENT, errno.EEXIST, errno.ENOTEMPTY}
_FAULTS_MAX = 3


class Undecided(Exception):
    """A change has failed in a way that leaves its outcome open, so its program cannot go on."""


class Workload:
    """Programs on all hosts, with their checks. Each seed uses only some of their variants."""

    faults: trio.Nursery  # for what goes on beside the programs
    working_directories: Sequence[str] = ("kv", "secrets/secret")

    def __init__(self, cluster: Cluster, excused: Collection[str]) -> None:
        self.cluster, self.world, self.random, self.excused = cluster, cluster.world, cluster.random, excused
        self.hosts = [keeper.host for keeper in cluster.keepers]
        self.reads = self.some(READS)
        self._word_counts = self.some((3, 3, 20, 1000, 4000))
        self._pauses_s = self.some((0.0, 0.0, 0.003, 0.003, 0.1, 1.2))
        self._numbers, self._faults_left = count(1), _FAULTS_MAX
        self.restarted_s = -math.inf  # when a member's last restart has ended
        self._lost_writes = Counter[Host]()  # those that no rename has reported yet
        self._lasting: dict[tuple[Host, int], Process] = {}

    async def run(self) -> None:
        raise NotImplementedError

    def some(self, items: Sequence[Any]) -> list[Any]:
        return self.random.sample(items, self.random.randint(1, len(items)))

    def new_data(self) -> bytes:
        return b"v%d;" % next(self._numbers) * self.random.randint(1, self.random.choice(self._word_counts))

    async def pause(self) -> None:
        await trio.sleep(self.random.random() * self.random.choice(self._pauses_s))

    # --- checks ---

    def broken(self, promise: str, process: Process, detail: str) -> None:
        """Ends the run, unless the fault is known."""
        if process.visibility == HIDDEN and promise not in self.excused:
            promise += " (hidden caller)"
        self.world.note(process.name, "BROKEN:", promise)
        if promise not in self.excused:
            raise Broken(promise, f"{process.name}: {detail}")
        self.world.counts[f"known fault: {promise}"] += 1

    def check_error(
        self, process: Process, failure: OSError, permitted: Collection[int], start_s: float
    ) -> None:
        """Checks the error of a program that began at `start_s`."""
        is_lost = failure.errno in (errno.EIO, errno.ESTALE) and process.host.is_disrupted(start_s)
        if failure.errno == errno.EIO:
            is_lost = self._follows_lost_write(process, is_disrupted=is_lost) or is_lost
        # It matters that a call without permission fails, and not which of its errors comes first.
        if failure.errno in permitted or (DENIALS & {*permitted} and failure.errno in _REFUSALS):
            return
        if failure.errno == errno.EEXIST and errno.ENOENT in permitted:  # it takes no request that is checked
            return
        # The kernel sends no request before it denies a removal by the sticky bit.
        is_sticky = failure.errno == errno.EPERM and process.call[0] in ("unlink", "rmdir", "rename")
        # Nor does it repeat the last lookup of mkdir(2), whose name exists where the path leads now.
        is_taken = (failure.errno, process.call[0]) == (errno.ESTALE, "mkdir") and errno.EEXIST in permitted
        is_forced = isinstance(failure, MoveInUse) or self._is_forced(process, failure, start_s)
        if is_lost or is_sticky or is_taken or is_forced:
            self.world.counts["errors that the manual allows"] += 1
        elif failure.errno in DENIALS:
            self.broken("a granted permission holds at once", process, f"{process.call[0]} was denied")
        else:
            self.broken(f"no spurious {shown(failure)}", process, f"{process.call[0]} has failed")

    def _follows_lost_write(self, process: Process, *, is_disrupted: bool) -> bool:
        """Whether an EIO is that of the one rename that a lost write fails, however much later it comes."""
        if is_disrupted and process.call[0] in ("write", "close"):
            self._lost_writes[process.host] += 1
        elif process.call[0] == "rename" and self._lost_writes[process.host]:
            self._lost_writes[process.host] -= 1
            return True
        return False

    def _is_forced(self, process: Process, failure: OSError, start_s: float) -> bool:
        """Whether a denial is among the limits of docs/dev/design/coherence.md. A takeover or a reconnection
        invalidates each inode, and an unknown caller's GETATTR of an open file may be fstat(2).
        """
        if not isinstance(failure, Denial):
            return False
        daemon = next(one.daemon for one in self.cluster.keepers if one.host is process.host)
        is_open = hasattr(daemon, "filesystem") and failure.inode in daemon.filesystem.inodes.open_counts
        is_unforeseen = failure.sent_s <= (process.asked_s or start_s)  # the call had sent no request yet
        return (failure.is_discarded and (is_unforeseen or bool(self.world.plan.faults))) or (
            is_open and process.visibility != VISIBLE
        )

    # --- programs ---

    @asynccontextmanager
    async def process(self, host: Host | None = None, uid: int = 0) -> AsyncIterator[Process]:
        """Starts a process, or takes one that has run other programs. It closes what an error leaves open."""
        host, visibility = (
            host or self.random.choice(self.hosts),
            self.random.choice(self.world.plan.visibilities),
        )
        process = self._lasting.pop((host, uid), None) or Process(host, uid, visibility)
        try:
            if self.world.plan.changes_directory and not process.directory and self.random.random() < 0.8:
                with suppress(OSError):  # it then stays at the root
                    await process.chdir(self.random.choice(self.working_directories))
            yield process
        except OSError, Undecided:
            await process.exit()
            raise
        if process.files or (not process.is_exiting and self.random.random() < 0.5):
            await process.exit()
        elif not process.is_exiting:
            self._lasting[host, uid] = process

    async def read_all(self, process: Process, number: int, way: str) -> bytes:
        """Reads an open file from its position on, as some program does."""
        data, size = b"", 1 << 17
        if way == "mapping":
            return await process.read_mapped(number, (await process.fstat(number)).size)
        if way == "copy_file_range":
            copy = await process.open(f"files/copies/{next(self._numbers)}", os.O_RDWR | os.O_CREAT)
            while await process.copy_file_range(number, copy):
                pass
            process.seek(copy, 0)
            data = await self.read_all(process, copy, "read")
            await process.close(copy)
            return data
        if way == "late read":
            await trio.sleep(1.5)
        if way == "cat":
            await process.fstat(number)
        while piece := await (process.sendfile(number) if way == "sendfile" else process.read(number, size)):
            data += piece
            if way == "slow read":
                await trio.sleep(self.world.delay(0.02))
        return data

    async def contents(self, process: Process, path: str, way: str = "cat") -> bytes:
        number = await process.open(path)
        data = await self.read_all(process, number, way)
        await process.close(number)
        return data

    async def write_all(self, process: Process, number: int, data: bytes) -> None:
        """Writes in one piece or in two."""
        middle = self.random.choice((0, self.random.randrange(len(data))))
        for piece in filter(None, (data[:middle], data[middle:])):
            await process.write(number, piece)

    async def beside(
        self, work: Callable[[], Awaitable[None]], *background: Callable[[], Awaitable[None]]
    ) -> None:
        """Runs `work`, and repeats each of the others until it has ended."""
        over = trio.Event()

        async def repeat(one: Callable[[], Awaitable[None]]) -> None:
            pause_s = self.random.choice((0.005, 0.05, 0.5))
            for _ in range(8):
                with trio.move_on_after(self.random.random() * pause_s):
                    await over.wait()
                    return
                with suppress(Undecided):
                    await one()

        async with trio.open_nursery() as nursery:
            for one in background:
                nursery.start_soon(repeat, one)
            await work()
            over.set()

    # --- faults ---

    def disturb(self) -> None:
        """Perhaps frees some of a kernel's cache, or starts one of the plan's faults."""
        random, faults = self.random, self.world.plan.faults
        if random.random() < 0.05:
            caches = random.choice(self.hosts).kernel.caches
            caches.shrink(caches.root, lambda: random.random() < 0.7)
        if faults and self._faults_left and random.random() < 0.25:
            self._faults_left -= 1
            fault = random.choice(faults)
            keeper = random.choice(self.cluster.clients if fault == CUT else self.cluster.keepers)
            delay_s = random.choice((0, self.world.delay(0.02)))
            self.faults.start_soon(self.inject, fault, keeper, self.world.delay(1.5), delay_s)

    async def inject(self, fault: str, keeper: Keeper, pause_s: float, delay_s: float = 0.0) -> None:
        """Keeps a host away for `pause_s`, unless it is away already."""
        await trio.sleep(delay_s)
        if keeper.is_serving.is_set() and not keeper.is_busy:
            self.world.counts[f"{fault}s" if fault != CRASH else "crashes"] += 1
            keeper.is_busy, keeper.pause_s = True, pause_s
            await {RESTART: self._restart, CRASH: self._crash, CUT: self._cut}[fault](keeper)
            keeper.is_busy = False

    async def _restart(self, keeper: Keeper) -> None:
        if keeper.node_id:
            self.restarted_s = math.inf
        keeper.daemon.restart()
        await keeper.daemon.is_over.wait()
        await keeper.is_serving.wait()
        if keeper.node_id:
            self.restarted_s = self.world.now()

    async def _crash(self, keeper: Keeper) -> None:
        daemon, span = keeper.daemon, [self.world.now(), math.inf]
        for one in (keeper, *(self.cluster.clients if keeper.node_id else ())):
            one.host.disruptions.append(span)
        daemon.crashes_in_replies = self.random.randint(1, 8)
        with trio.move_on_after(self.random.choice((0, 0.01))):
            await daemon.is_over.wait()
        daemon.crash()
        await keeper.is_serving.wait()
        span[1] = self.world.now()

    async def _cut(self, keeper: Keeper) -> None:
        keeper.cut()
        await trio.sleep(keeper.pause_s)
        keeper.reconnect()
