"""Workloads with whole values, which are keys and secrets, and with locks."""

import errno
import fcntl
import math
import os
from contextlib import suppress
from functools import partial
from typing import Any

import trio

from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.secrets.core.engines import ENGINES
from tests.support.coherence.hosts import HostStore
from tests.support.model.daemons import Cluster, open_access
from tests.support.model.files import AREAS, first_content
from tests.support.model.processes import Process
from tests.support.model.reference import Change, Register
from tests.support.model.workload import Workload
from tests.support.model.world import HIDDEN, VISIBLE, Broken, shown
from tests.support.secrets.cores import ROOT

KEY, SECRET = "kv/key", "secrets/secret/app"
_WRITE = os.O_WRONLY | os.O_CREAT
_REPLACEMENTS = 8  # an engine keeps ten versions of a secret
_SHARED_S = 1.0  # after its open, in which sendfile(2) and mappings give one value


async def _revisions(cluster: Cluster, path: str) -> list[bytes]:
    store, found = HostStore(cluster, 0, float), list[bytes]()
    store.observe(
        lambda _, events, __: found.extend(new.value for key, new, _ in events if key == b"k/key" and new)
    )
    store.catch_up()
    if path == KEY:
        return found
    core = open_access(store)
    core.register(ENGINES)
    await core.seal.unseal(cluster.share)
    read = partial(core.request, ROOT, SecretsOperation.READ)
    versions = (await read("secret/metadata/app", {})).data["versions"]
    return [
        (await read("secret/data/app", {"version": one})).data["data"]["value"].encode() for one in versions
    ]


async def _check_revisions(cluster: Cluster, path: str, written: list[bytes]) -> None:
    for value in await _revisions(cluster, path):
        if value not in written:
            raise Broken("each revision is a whole value", f"{path} was {shown(value)}")


class Values(Workload):
    """One or two programs at a time replace a value, while all hosts read it."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.path = self.random.choice((KEY, KEY, SECRET))
        self.value = Register(first_content(self.path))
        self._renames: dict[Process, Change] = {}
        self._syncs: list[list[float]] = []  # when each began and ended
        self.writer_count = self.random.choice((1, 1, 2))
        programs = [
            self._builtin,
            self._command,
            self._killed,
            self._synced,
            self._rename_over,
            self._overwrite,
            self._sync_command,
        ]
        if self.writer_count == 1:
            programs += [self._refused, self._append, self._preserving][: 3 if self.path == KEY else 1]
        self.programs = self.some(programs)
        self.reads = [way for way in self.reads if way != "copy_file_range"] or ["sendfile"]

    async def run(self) -> None:
        async def write_all() -> None:
            async with trio.open_nursery() as nursery:
                for _ in range(self.writer_count):
                    nursery.start_soon(self._write_often)

        await self.beside(write_all, *[self._read] * self.random.randint(0, 4))
        await self._read()
        if not self._may_be_partial:
            await _check_revisions(self.cluster, self.path, [change.value for change in self.value.changes])

    async def _read(self) -> None:
        """Some programs open a secret several times, since only then the tap answers."""
        way = self.random.choice(self.reads)
        async with self.process() as process:
            start_s = self.world.now()
            self.world.counts["checked calls"] += 1
            try:
                for _ in range(2 if self.path == SECRET and way in ("read", "cat") else 0):
                    await process.close(await process.open(self.path))
                number = await process.open(self.path)
                opened_s = self.world.now()
                data = await self.read_all(process, number, way)
                is_late = way in ("sendfile", "mapping") and self.world.now() > opened_s + _SHARED_S
                await process.close(number)
            except OSError as failure:
                # After EINVAL, programs use read(2).
                permitted = [errno.EINVAL] * (way == "sendfile" and self.path == SECRET)
                if way == "mapping" and process.host.is_disrupted(start_s):  # where read(2) would give EIO
                    permitted.append(errno.EFAULT)
                # The kernel repeats a call only once, and a client may need that for its member's restart.
                is_client = any(one.host is process.host for one in self.cluster.clients)
                if (
                    len(self.value.since(start_s, process.host)) + (is_client and self.restarted_s > start_s)
                    > 2
                ):
                    permitted.append(errno.ESTALE)
                return self.check_error(process, failure, permitted, start_s)
            if data not in (values := self.value.since(start_s, process.host)) and not (
                is_late or self._may_be_partial
            ):
                promise = f"a reader gets one whole value, by {way}"
                if any(change.value == data for change in self.value.changes):
                    promise = "an open sees the value that was closed"
                elif self._append in self.programs and data.rstrip(b"\0") in values:
                    promise = "an append to a key adds no zeros for its readers"
                self.broken(promise, process, f"it read {shown(data)}, and not one of {shown(values)}")

    async def _write_often(self) -> None:
        for _ in range(_REPLACEMENTS // self.writer_count):
            self.disturb()
            async with self.process() as process:
                start_s = self.world.now()
                try:
                    await self.random.choice(self.programs)(process, self.new_data())
                except OSError as failure:
                    self.check_error(process, failure, (), start_s)
            for _ in range(self.random.choice((0, 1, 2))):
                await self._read()
            await self.pause()

    def _begin(self, process: Process, data: bytes) -> Change:
        """During a rename on its host, a program may still open the file that this has replaced."""
        renames = (change.begun_s for other, change in self._renames.items() if other.host is process.host)
        return self.value.begin(data, min(renames, default=self.world.now()))

    @property
    def _may_be_partial(self) -> bool:
        """Whether `sync FILE` has waited for another writer until its draft's timer. The kernel holds up the
        writes of a file during its fsync(2).
        """
        return self.writer_count > 1 and any(min(end, self.world.now()) >= at + 1 for at, end in self._syncs)

    async def _close(self, process: Process, number: int, change: Change) -> None:
        """Ends a change. Other hosts have that of an unknown caller only after the RELEASE."""

        async def end_at_release() -> None:
            await file.is_released.wait()
            if process.host.is_disrupted(change.begun_s):  # nobody gets its error
                change.host = None
            else:
                change.ended_s = min(change.ended_s, self.world.now())

        file = process.files[number]
        await process.close(number)
        if process.visibility == VISIBLE:
            change.ended_s = self.world.now()
        else:
            if not process.host.is_disrupted(change.begun_s):
                change.host, change.ended_there_s = process.host, self.world.now()
            self.faults.start_soon(end_at_release)
        if self.random.random() < 0.3:
            start_s, size = self.world.now(), (await process.stat(self.path)).size
            if self.writer_count == 1 and size not in map(len, self.value.since(start_s, process.host)):
                self.broken("stat(2) sees what its own host has closed", process, f"the size is {size}")

    async def _redirect(self, shell: Process) -> int:
        """Opens the file as a shell does for `>`."""
        number = shell.dup(first := await shell.open(self.path, _WRITE | os.O_TRUNC))
        await shell.close(first)
        return number

    async def _builtin(self, shell: Process, data: bytes) -> None:
        change, number = self._begin(shell, data), await self._redirect(shell)
        await self.write_all(shell, number, data)
        await self._close(shell, number, change)

    async def _command(self, shell: Process, data: bytes) -> None:
        """`{ one; another; } > FILE`"""
        change, number = self._begin(shell, data), await self._redirect(shell)
        for piece in (data[:2], data[2:]):
            child = shell.fork()
            try:
                await child.write(number, piece)
            finally:
                await child.exit()
        await self._close(shell, number, change)

    async def _killed(self, process: Process, data: bytes) -> None:
        if process.visibility != HIDDEN:  # else the daemon cannot know
            await process.write(await process.open(self.path, _WRITE | os.O_TRUNC), data[:-1])
            await process.exit(True)

    async def _synced(self, process: Process, data: bytes) -> None:
        change = self._begin(process, data)
        await self.write_all(process, number := await process.open(self.path, _WRITE | os.O_TRUNC), data)
        await process.fsync(number)
        change.ended_s = self.world.now()
        await process.close(number)

    async def _sync_command(self, process: Process, data: bytes) -> None:
        """`sync FILE` in another process, before or after the writer's close(2)."""
        change, is_open = self._begin(process, data), self.random.random() < 0.2
        await self.write_all(process, number := await process.open(self.path, _WRITE | os.O_TRUNC), data)
        if not is_open:
            await process.close(number)
        async with self.process(process.host) as other:
            own = await other.open(self.path)
            self._syncs.append(times := [self.world.now(), math.inf])
            try:
                await other.fsync(own)
            except OSError as error:  # it also reports another writer's edit that has met a newer secret
                if error.errno != errno.EIO or self.writer_count == 1 or not self.path.startswith("secrets"):
                    raise
            else:
                if not process.host.is_disrupted(change.begun_s):
                    change.ended_s = self.world.now()
            times[1] = self.world.now()
            await other.close(own)
        if is_open:
            await self._read()
            await process.close(number)

    async def _refused(self, process: Process, data: bytes) -> None:
        """The disks fill up in the middle of a replacement, which must leave the old value."""
        stores = [keeper.daemon.store for keeper in self.cluster.members.values()]
        if not self.world.plan.faults:  # a successor would have room
            number = await process.open(self.path, self.random.choice((_WRITE, _WRITE | os.O_TRUNC)))
            await process.write(number, data[:2])
            for store in stores:
                store.is_refusing = True
            with suppress(OSError):
                await process.write(number, data[2:])
            with suppress(OSError):
                await process.fsync(number)
            for store in stores:
                store.is_refusing = False
            with suppress(OSError):
                await process.write(number, data[2:])
            await process.exit()

    async def _preserving(self, process: Process, data: bytes) -> None:
        """`cp -p`"""
        change = self._begin(process, data)
        await self.write_all(process, number := await process.open(self.path, _WRITE | os.O_TRUNC), data)
        await process.fchmod(number, self.random.choice((0o600, 0o644)))
        await self._close(process, number, change)

    async def _overwrite(self, process: Process, data: bytes) -> None:
        """As scp does."""
        change = self._begin(process, data)
        try:
            await self.write_all(process, number := await process.open(self.path, _WRITE), data)
            await process.ftruncate(number, len(data))
            await self._close(process, number, change)
        except BlockingIOError:  # the edit of a secret has met a newer version
            if self.path == KEY or sum(one.ended_s > change.begun_s for one in self.value.changes) < 2:
                raise
            self.value.changes.remove(change)

    async def _rename_over(self, process: Process, data: bytes) -> None:
        start_s = self.world.now()
        new = f"{self.path}.{data.partition(b';')[0].decode()}"
        await self.write_all(process, number := await process.open(new, _WRITE | os.O_EXCL), data)
        await process.close(number)
        self._renames[process] = change = self._begin(process, data)
        try:
            await process.rename(new, self.path)
        except (
            FileNotFoundError
        ):  # the draft of an unknown caller's secret outlasts its close(2), but no crash
            if self.path == KEY or process.visibility == VISIBLE or not process.host.is_disrupted(start_s):
                raise
            return self.value.changes.remove(change)
        finally:
            del self._renames[process]
        change.ended_s = self.world.now()

    async def _append(self, process: Process, data: bytes) -> None:
        if len(values := self.value.since(self.world.now(), process.host)) == 1:
            change = self.value.begin(values[0] + data, self.world.now())
            await process.write(number := await process.open(self.path, _WRITE | os.O_APPEND), data)
            change.ended_s = self.world.now()
            await process.close(number)


class Locks(Workload):
    """All hosts read and rewrite one file or value under flock(2). Each must find what the last wrote."""

    async def run(self) -> None:
        self._path = self.random.choice((KEY, SECRET, f"{AREAS[0]}/f"))
        self._value: bytes | None = first_content(self._path)  # None: unknown, after an error
        self._holder: Process | None = None
        self._written = [self._value]
        self._truncates_first = self.random.random() < 0.5
        async with trio.open_nursery() as nursery:
            for _ in range(3):
                nursery.start_soon(self._update_often)
        if self._path in (KEY, SECRET):
            await _check_revisions(self.cluster, self._path, self._written)

    async def _update_often(self) -> None:
        for _ in range(4):
            self.disturb()
            async with self.process() as process:
                start_s = self.world.now()
                try:
                    await self._update(process)
                except OSError as failure:
                    self._value = self._holder = None
                    self.check_error(process, failure, (), start_s)
            await self.pause()

    async def _update(self, process: Process) -> None:
        number, data = await process.open(self._path, os.O_RDWR), self.new_data()
        await process.flock(number, fcntl.LOCK_EX)
        self.world.counts["checked calls"] += 1
        if self._holder is not None and not self._holder.host.is_disrupted(0):
            self.broken("a lock has one holder", process, f"{self._holder.name} has it too")
        self._holder, way = process, self.random.choice(("read", "cat"))
        found = await self.read_all(process, number, way)
        if self._value not in (None, found) and not any(host.disruptions for host in self.hosts):
            self.broken(
                "a lock's holder sees the last one's data",
                process,
                f"{shown(found)} is not {shown(self._value)}",
            )
        self._written.append(data)
        process.seek(number, 0)
        if self._truncates_first:
            await process.ftruncate(number, 0)
        await self.write_all(process, number, data)
        if not self._truncates_first:
            await process.ftruncate(number, len(data))
        self._value, self._holder = data, None
        if self.random.random() < 0.5:
            await process.flock(number, fcntl.LOCK_UN)
        await process.close(number)
