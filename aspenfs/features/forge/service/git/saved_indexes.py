"""Keeps the git indexes of `git --work-tree` on this host's disk, in one file for each repository and uid.
Files beside it have its base, the place of its work tree, and a HEAD (`core/refs/host_heads.py`).
"""

import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import trio

from aspenfs.features.forge.service.git.pack_cache import check_room, disk_errors
from aspenfs.host.state_directory.identity import write_file


class SavedIndexes:
    """Implements `IndexStore`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def _path(self, repository: bytes, uid: int, suffix: str = "") -> Path:
        return self._directory / f"{repository.hex()}-{uid}{suffix}"

    async def load(self, repository: bytes, uid: int) -> tuple[bytes, int] | None:
        path = self._path(repository, uid)
        try:
            time_ns = path.stat().st_mtime_ns  # most lookups end here, and need no thread
            return await trio.Path(path).read_bytes(), time_ns
        except FileNotFoundError:
            return None

    async def save(self, repository: bytes, uid: int, content: bytes, time_ns: int) -> None:
        def write(path: Path) -> None:
            self._directory.mkdir(mode=0o700, exist_ok=True)
            check_room(self._directory, len(content))
            write_file(path, content)
            os.utime(path, ns=(time_ns, time_ns))

        with disk_errors():
            await trio.to_thread.run_sync(write, self._path(repository, uid))

    async def remove(self, repository: bytes, uid: int) -> None:
        for suffix in (".base", ".place", ""):
            await trio.Path(self._path(repository, uid, suffix)).unlink(missing_ok=True)

    def base(self, repository: bytes, uid: int) -> bytes:
        try:
            return self._path(repository, uid, ".base").read_bytes()
        except FileNotFoundError:
            return b""

    def set_base(self, repository: bytes, uid: int, commit: bytes) -> None:
        """Records the base commit of a user's index.

        It neither syncs nor fails: a missing or outdated base only makes the forge refuse a commit.
        """
        path = self._path(repository, uid, ".base")
        with suppress(OSError):
            if commit != self.base(repository, uid):
                path.write_bytes(commit)

    def is_in_mount(self, repository: bytes, uid: int) -> bool | None:
        try:
            return self._path(repository, uid, ".place").read_bytes() == b"mount"
        except FileNotFoundError:
            return None

    async def set_in_mount(self, repository: bytes, uid: int, is_in_mount: bool) -> None:
        if is_in_mount != self.is_in_mount(repository, uid):
            await self._write(self._path(repository, uid, ".place"), b"mount" if is_in_mount else b"disk")

    def head(self, repository: bytes, uid: int) -> bytes:
        try:
            return self._path(repository, uid, ".head").read_bytes()
        except FileNotFoundError:
            return b""

    async def set_head(self, repository: bytes, uid: int, head: bytes) -> None:
        path = self._path(repository, uid, ".head")
        if head:
            await self._write(path, head)
        else:
            with disk_errors():
                path.unlink(missing_ok=True)

    async def _write(self, path: Path, content: bytes) -> None:
        with disk_errors():
            self._directory.mkdir(mode=0o700, exist_ok=True)
            await trio.to_thread.run_sync(write_file, path, content)

    def drop_deleted(self, exists: Callable[[bytes], object]) -> None:
        for path in self._directory.glob("[0-9a-f]" * 16 + "-*"):
            if not exists(bytes.fromhex(path.name.partition("-")[0])):
                path.unlink(missing_ok=True)
