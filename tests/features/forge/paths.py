"""forge/ of a `Team` by paths, without a kernel."""

import os
from pathlib import Path

from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.forge.tree.tree import ForgeTree
from aspenfs.fuse.extra_requests import RawCaller
from aspenfs.vfs.tree import OpenFile, SetAttr, Usage
from tests.support.forge.teams import Team
from tests.support.vfs.mounts import TestMount


def user(uid: int) -> RawCaller:
    return RawCaller(uid, uid, os.getpid(), 0o022)


class Uncached(TestMount):
    """`failure` is raised by each barrier."""

    failure: Exception | None = None

    def drop_attributes(self, ino: int) -> None:
        pass

    async def barrier(self) -> None:
        if self.failure is not None:
            raise self.failure


class Paths:
    """Makes the calls of `caller`, who is root at first."""

    def __init__(self, team: Team, directory: Path, *permit) -> None:
        self.caller, self.mount = user(0), Uncached()
        host, people = (
            GitHost(directory / "host"),
            PrincipalResolver(team.forge.clock.monotonic_ns, lambda: "n1"),
        )
        self.tree = ForgeTree(
            team.forge, host, people, lambda: Usage(4096, 100, 50, 0, 0), self.mount, *permit
        )

    async def ino(self, path: str) -> int:
        ino = self.tree.root
        for name in Path(path).parts:
            ino = (await self.tree.lookup_by(ino, name.encode(), self.caller)).ino
        return ino

    async def _entry(self, path: str) -> tuple[int, bytes]:
        above, name = os.path.split(path)
        return await self.ino(above), name.encode()

    async def listdir(self, path: str) -> list[str]:
        ino = await self.ino(path)
        await self.tree.prepare_listing(ino)
        names = self.tree.list_names(ino, None, 1_000)[0]
        found = await self.tree.lookup_all(ino, names)
        return [name.decode() for name, attr in zip(names, found, strict=True) if attr]

    async def open(self, path: str, flags: int = os.O_RDONLY) -> OpenFile:
        return await self.tree.open(await self.ino(path), flags, self.caller)

    async def read(self, path: str) -> bytes:
        file = await self.open(path)
        data = bytes(await file.read(0, 1 << 20))
        await file.release()
        return data

    async def create(self, path: str, data: bytes = b"", flags: int = os.O_WRONLY) -> None:
        _, file = await self.tree.create(*await self._entry(path), 0o644, flags, self.caller)
        await file.write(0, data)
        await file.release()

    async def truncate(self, path: str, size: int = 0) -> None:
        await self.tree.setattr(await self.ino(path), SetAttr(size=size), self.caller)

    async def readlink(self, path: str) -> str:
        return (await self.tree.readlink(await self.ino(path))).decode()

    async def mkdir(self, path: str) -> None:
        await self.tree.mkdir(*await self._entry(path), 0o755, self.caller)

    async def unlink(self, path: str) -> None:
        await self.tree.unlink_by(*await self._entry(path), self.caller)

    async def rmdir(self, path: str) -> None:
        await self.tree.rmdir_by(*await self._entry(path), self.caller)

    async def rename(self, path: str, new_path: str, flags: int = 0) -> None:
        await self.tree.rename(*await self._entry(path), *await self._entry(new_path), flags, self.caller)

    async def link(self, path: str, new_path: str) -> None:
        await self.tree.link_by(await self.ino(path), *await self._entry(new_path), self.caller)
