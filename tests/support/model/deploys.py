"""A workload that replaces directories of keys. Unlike those of `files/`, their inodes go by their paths."""

import errno
import os
from contextlib import suppress

from tests.support.model.processes import Process
from tests.support.model.workload import Undecided, Workload
from tests.support.model.world import shown

_LIVE = "kv/live"


class Deploys(Workload):
    """One host replaces a directory by another or by a link. A call that starts after that finds it."""

    async def run(self) -> None:
        self._mode = self.random.choice((0o755, 0o755, 0o700))  # a private directory gets a new inode
        await self.beside(self._deploy_often, *[self._look] * self.random.choice((0, 0, 2)))

    async def _look(self) -> None:
        """Reads at any time, and so also between the renames."""
        start_s = self.world.now()
        try:
            async with self.process() as process:
                await self.contents(process, f"{_LIVE}/sub/conf")
        except OSError as failure:
            self.check_error(process, failure, {errno.ENOENT}, start_s)

    async def _deploy_often(self) -> None:
        uses = self.some((self._read, self._create, self._list, self._mkdir))
        with suppress(Undecided):
            for number in range(4):
                self.disturb()
                async with self.process() as deployer, self.process() as user:
                    await self._try(deployer, self._prepare, number)
                    if number:
                        await self._try(user, self._read, number - 1)
                    await self.pause()
                    await self._try(deployer, self._switch, number)
                    await self._try(user, self.random.choice(uses), number)

    async def _try(self, process: Process, program, number: int) -> None:
        start_s = self.world.now()
        try:
            await program(process, number)
        except OSError as failure:
            self.check_error(process, failure, (), start_s)
            raise Undecided from None

    async def _store(self, process: Process, path: str, number: int) -> None:
        file = await process.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        await process.write(file, b"%d" % number)
        await process.fsync(file)
        await process.close(file)

    async def _prepare(self, process: Process, number: int) -> None:
        await process.mkdir(f"kv/new{number}", self._mode)
        await process.mkdir(f"kv/new{number}/sub")
        for name in "conf", f"only{number}":
            await self._store(process, f"kv/new{number}/sub/{name}", number)

    async def _switch(self, process: Process, number: int) -> None:
        if number:
            await process.rename(_LIVE, f"kv/old{number}")
        self._is_link = self.random.random() < 0.2
        if self._is_link:
            await process.symlink(f"new{number}", _LIVE)
        else:
            await process.rename(f"kv/new{number}", _LIVE)

    async def _read(self, process: Process, number: int, name: str = "") -> None:
        name = name or self.random.choice(("conf", f"only{number}"))
        if (found := await self.contents(process, f"{_LIVE}/sub/{name}")) != b"%d" % number:
            self.broken("a path leads to the new directory", process, f"{name} has {shown(found)}")

    async def _create(self, process: Process, number: int) -> None:
        await self._store(process, f"{_LIVE}/sub/made", number)
        await self._read(process, number, "made")

    async def _mkdir(self, process: Process, number: int) -> None:
        if not self._is_link:  # docs/reference/posix.md allows ESTALE then
            await process.mkdir(f"{_LIVE}/sub/made{number}")

    async def _list(self, process: Process, number: int) -> None:
        directory = await process.open(f"{_LIVE}/sub", os.O_RDONLY | os.O_DIRECTORY)
        if f"only{number}" not in (names := await process.getdents(directory)):
            self.broken("a path leads to the new directory", process, f"it lists {names}")
        await process.close(directory)
