"""A repository in memory together with a host that runs git for it."""

from pathlib import Path
from typing import Any, cast

from aspenfs.features.forge.core.objects.pack_format import GitObject, name_of
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.core.refs.connectivity import ProvenIds
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git.garbage_collection import collect
from aspenfs.features.forge.service.git.pack_verification import DiskSource
from aspenfs.features.forge.service.host import GitHost
from tests.support.forge.forges import ChunksHere, forge
from tests.support.forge.gits import git
from tests.support.forge.packs import hex_of, loose_of, pack_of
from tests.support.state_machine.subject import FakeClock


class Hosted:
    repository: Repository

    def __init__(self, directory: Path) -> None:
        self.forge, self.host, self._file = forge(), GitHost(directory / "host"), directory / "arrival"
        self.clock = cast(FakeClock, self.forge.clock)

    async def create(self, name: str = "r", **settings: Any) -> Hosted:
        self.repository = await self.forge.create(name, ROOT_USER, **settings)
        return self

    def wait(self, days: float) -> None:
        self.clock.wall_ahead_ns += int(days * 86_400e9)

    def now_ns(self) -> int:
        self.clock.wall_ahead_ns += 1
        return self.clock.time_ns()

    async def take(self, pack: bytes) -> None:
        self._file.write_bytes(pack)
        await self.host.take_pack(self.repository, self._file, self.now_ns())

    async def take_loose(self, found: GitObject) -> None:
        self._file.write_bytes(loose_of(found))
        with DiskSource(self._file) as file:
            await self.host.take_loose(self.repository, name_of(found), file, self.now_ns())

    async def point(self, branch: str, commit: GitObject | None) -> None:
        ref = f"refs/heads/{branch}".encode()
        change = RefChange(ref, self.repository.refs.get(ref), hex_of(commit) if commit else None)
        await change_refs(self.repository, [change], ROOT_USER, self.now_ns())

    async def push(self, branch: str, objects: list[GitObject]) -> None:
        await self.take(pack_of(*objects))
        await self.point(branch, objects[0])

    async def push_unchecked(self, branch: str, objects: list[GitObject]) -> None:
        """As release 0.3.0 did by path."""
        await ProvenIds(self.repository).add([name_of(objects[0])])
        await self.push(branch, objects)

    async def gc(self, keep_s: int | None = None, *, force: bool = False) -> int:
        return await collect(self.repository, self.host.directory, self.clock, keep_s, force=force)

    async def has(self, objects: list[GitObject]) -> bool:
        """All of them, or else none."""
        [found] = {await self.repository.find(name_of(one)) is not None for one in objects}
        return found

    async def fsck(self) -> None:
        async with self.host.git.of(self.repository, cached=False) as path:
            git(path, "fsck", "--full")

    def packs(self) -> set[bytes]:
        return {name for name, stored in self.repository.packs.items() if not stored.retired_ns}

    def chunks(self) -> int:
        return sum(cast(ChunksHere, self.forge.chunks).counts.values())
