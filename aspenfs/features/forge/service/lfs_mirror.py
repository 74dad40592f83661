"""Copies the LFS objects of a mirror, with the git-lfs of the daemon's user."""

import os
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from pathlib import Path

import trio

from aspenfs import errors
from aspenfs.features.forge.core.lfs import copying
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service import lfs
from aspenfs.features.forge.service.git.pack_cache import check_room, while_room_lasts
from aspenfs.features.forge.service.git.pack_verification import DiskSource
from aspenfs.features.forge.service.git.scratch import scratch_in
from aspenfs.limits import CHUNK_BYTES_MAX
from aspenfs.seams import Clock


class LfsMirror:
    """Copies objects between a repository and `address`. `git(path, *arguments)` runs git as for the mirror.
    It also takes another `home`.

    Both directions return a phrase about the objects that were not copied, or an empty string.
    """

    def __init__(
        self, repository: Repository, address: str, directory: Path, git: Callable[..., Awaitable[bytes]]
    ) -> None:
        self._repository = repository
        self._directory = directory
        self._git = git
        self._address = address

    async def fetch(self, named: Collection[Pointer], clock: Clock) -> str:
        """Stores the objects that the repository lacks. One that fails does not stop the others."""
        repository = self._repository
        cause = "the source did not supply them"
        for pointer in named:
            await repository.lfs.rely_on(pointer.oid)
            await trio.lowlevel.checkpoint()
        wanted = await lfs.lacking(repository, named)
        for group in copying.groups(wanted):
            try:
                cause = await self._fetch_group(group, clock) or cause
            except errors.NoSpace as error:
                cause = str(error)
        missing = await lfs.lacking(repository, wanted)
        return copying.describe_missing(missing, cause) if missing else ""

    async def _fetch_group(self, group: Sequence[Pointer], clock: Clock) -> str:
        check_room(self._directory, sum(pointer.size for pointer in group))
        cause = ""
        async with scratch_in(self._directory) as scratch:
            await scratch.git("fast-import", "--quiet", stdin=copying.commit_of(group))
            try:
                await while_room_lasts(scratch.path, partial(self._run, scratch.path, *copying.FETCH))
            except errors.Unavailable as error:
                cause = str(error)
            for pointer in group:
                if (path := scratch.path / pointer.path).is_file():
                    try:
                        with DiskSource(path) as file:
                            await lfs.receive_file(self._repository, pointer, file, clock)
                    except errors.InvalidArgument as error:
                        cause = str(error)
        return cause

    async def push(self, named: Collection[Pointer]) -> str:
        """Uploads the objects that the repository holds. Raises Unavailable or NoSpace if that fails."""
        missing = await lfs.lacking(self._repository, named)
        for group in copying.groups(sorted(set(named).difference(missing))):
            check_room(self._directory, sum(pointer.size for pointer in group))
            async with scratch_in(self._directory) as scratch:
                for pointer in group:
                    await self._write(pointer, trio.Path(scratch.path / pointer.path))
                await self._run(scratch.path, *copying.PUSH, *(pointer.oid for pointer in group))
        return copying.describe_missing(missing, "this repository lacks them") if missing else ""

    async def _write(self, pointer: Pointer, path: trio.Path) -> None:
        if (content := self._repository.lfs.open(pointer)) is None:
            raise errors.Stale(f"LFS object {pointer.oid} is gone")
        await path.parent.mkdir(parents=True, exist_ok=True)
        async with await path.open("wb") as file:
            for offset in range(0, pointer.size, CHUNK_BYTES_MAX):
                await file.write(await content.read(offset, CHUNK_BYTES_MAX))

    async def _run(self, path: Path, *arguments: str) -> None:
        git = self._git
        if copying.is_path(self._address):
            home = os.path.expanduser(b"~")  # noqa: ASYNC240 – reads the environment
            await trio.Path(path, ".gitconfig").write_bytes(copying.config_for_paths(home))
            git = partial(git, home=str(path))
        try:
            await git(path, *copying.options(self._address), *arguments)
        except errors.NotSupported as error:
            raise errors.Unavailable(str(error)) from None
        except errors.Unavailable as error:
            said = str(error).partition(": ")[2] or str(error)
            is_absent = "'lfs' is not a git command" in said
            raise errors.Unavailable(copying.NO_PROGRAM if is_absent else f"git-lfs failed: {said}") from None
