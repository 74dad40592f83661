"""A temporary bare repository on the host's disk, with exactly the objects that the caller puts into it.

Repacking uses one instead of a copy from `repository_cache.py`: it must read the stored bytes, it sets the
times of files, and it often needs only a few packs.
"""

import errno
import os
import shutil
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.features.forge.core.formats import SHA1, ObjectFormat
from aspenfs.features.forge.core.objects.storage import StoredBytes
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.rows import StorageRecord
from aspenfs.features.forge.service.git.git_process import capture_git
from aspenfs.features.forge.service.git.pack_cache import check_room
from aspenfs.limits import GIB, MIB

NO_GIT: Final = "git is not installed on this host: install it, or use another host"
_CONFIG: Final = b"""\
[core]
\trepositoryformatversion = 0
\tbare = true
\tfsync = none
\tbigFileThreshold = 32m
[pack]
\tthreads = 1
\twindowMemory = 256m
\twriteReverseIndex = false
"""


class ScratchRepository:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.packs = path / "objects/pack"

    def pack_path(self, name: bytes) -> Path:
        return self.packs / f"pack-{name.hex()}.pack"

    def loose_path(self, name: bytes) -> Path:
        return self.path / "objects" / name[:1].hex() / name[1:].hex()

    def path_of(self, name: bytes, stored: StorageRecord) -> Path:
        return self.pack_path(name) if stored.index_size else self.loose_path(name)

    async def copy(self, repository: Repository, items: Mapping[bytes, StorageRecord]) -> None:
        """Copies packs and loose objects into this repository. Each gets its arrival time as its mtime."""
        for name, stored in items.items():
            content = repository.git_objects.content(name, stored)
            path = self.path_of(name, stored)
            path.parent.mkdir(exist_ok=True)
            check_room(self.path, stored.size + stored.index_size)
            await _write(content, 0, stored.size, path)
            os.utime(path, ns=(stored.created_ns, stored.created_ns))
            if stored.index_size:
                await _write(content, stored.size, stored.index_size, path.with_suffix(".idx"))

    async def remove(self, items: Mapping[bytes, StorageRecord]) -> None:
        def unlink() -> None:
            for name, stored in items.items():
                self.path_of(name, stored).unlink()
                self.path_of(name, stored).with_suffix(".idx").unlink(missing_ok=True)

        await trio.to_thread.run_sync(unlink)

    async def git(self, *arguments: str, stdin: bytes = b"") -> bytes:
        """Runs git in this repository and returns stdout.

        Raises Corrupt if git fails, NoSpace if the disk is full, and NotSupported if the host has no git.
        """
        done = await capture_git(self.path, *arguments, stdin=stdin, bytes_max=GIB)
        if not done.code and not done.cut:
            return done.stdout
        if "No space left" in done.stderr or "Out of diskspace" in done.stderr:
            raise _no_room(self.path.parent)
        cause = f"git {arguments[0]} exited with code {done.code}: {done.stderr.strip()[-300:]!a}"
        raise errors.Corrupt("repository", 0, cause, "no object was dropped; run `aspen forge fsck`")

    async def count_objects(self) -> int:
        # Git prints a dot and a newline for each object.
        return len(await self.git("cat-file", "--batch-all-objects", "--buffer", "--batch-check=.")) // 2

    async def pack(self, *options: str, stdin: bytes) -> list[Path]:
        """Runs `git pack-objects` and returns the paths of the new packs; [] if there was nothing to pack."""
        stem = self.packs / os.urandom(4).hex()
        names = await self.git(
            "pack-objects", "-q", "--non-empty", "--delta-base-offset", *options, str(stem), stdin=stdin
        )
        return [Path(f"{stem}-{name}.pack") for name in names.decode().split()]


@asynccontextmanager
async def scratch_in(directory: Path, object_format: ObjectFormat = SHA1) -> AsyncIterator[ScratchRepository]:
    """Provides an empty temporary repository. A full disk raises NoSpace, also for writes in the caller's
    block.
    """
    scratch = ScratchRepository(directory / f"scratch-{os.urandom(8).hex()}")
    try:
        scratch.packs.mkdir(parents=True)
        (scratch.path / "refs").mkdir()
        (scratch.path / "config").write_bytes(object_format.in_config(_CONFIG))
        (scratch.path / "HEAD").write_text("ref: refs/heads/main\n")
        yield scratch
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise _no_room(directory) from None
        raise
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(shutil.rmtree, scratch.path, True)


def _no_room(directory: Path) -> errors.NoSpace:
    return errors.NoSpace(f"no space in {directory} for a copy of the repository: free space on that disk")


async def _write(content: StoredBytes, start: int, size: int, target: Path) -> None:
    async with await trio.open_file(target, "wb") as file:
        for offset in range(0, size, MIB):
            await file.write(await content.read(start + offset, min(MIB, size - offset)))
