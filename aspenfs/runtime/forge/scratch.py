"""A temporary bare repository on the host's disk, with exactly the objects that the caller puts there.

Packing and fsck work in one, and not in the cached copies of `copies.py`: they must read the stored bytes,
and often need only a few packs.
"""

import errno
import os
import shutil
import subprocess
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.forge.repository import Repository
from aspenfs.forge.rows import Stored
from aspenfs.forge.stored import Content
from aspenfs.limits import MIB
from aspenfs.runtime.forge.copies import plain_environment

NO_GIT: Final = "this host has no git: install it, or use another host"
# Replace refs would hide objects that the true history needs.
_CONFIG: Final = """\
[core]
\tbare = true
\tuseReplaceRefs = false
\tfsync = none
\tbigFileThreshold = 32m
[pack]
\tthreads = 1
\twindowMemory = 256m
\twriteReverseIndex = false
"""


class Scratch:
    def __init__(self, path: Path) -> None:
        self.path, self.packs = path, path / "objects/pack"

    def pack_path(self, name: bytes) -> Path:
        return self.packs / f"pack-{name.hex()}.pack"

    def make_loose_path(self, name: bytes) -> Path:
        directory = self.path / "objects" / name[:1].hex()
        directory.mkdir(exist_ok=True)
        return directory / name[1:].hex()

    async def copy(self, repository: Repository, items: Mapping[bytes, Stored]) -> None:
        """Packs and loose objects, by name. Each file has the time at which its objects arrived."""
        for name, stored in items.items():
            content = repository.shelf.content(name, stored)
            path = self.pack_path(name) if stored.index_size else self.make_loose_path(name)
            await _write(content, 0, stored.size, path)
            os.utime(path, ns=(stored.created_ns, stored.created_ns))
            if stored.index_size:
                await _write(content, stored.size, stored.index_size, path.with_suffix(".idx"))

    async def git(self, *arguments: str, stdin: bytes = b"") -> "subprocess.CompletedProcess[bytes]":
        """Runs git at low priority. NotSupported: there is none. NoSpace."""
        if shutil.which("git") is None:
            raise errors.NotSupported(NO_GIT)
        done = await trio.run_process(
            ["nice", "git", *arguments], cwd=self.path, env=plain_environment(self.path), check=False,
            stdin=stdin, capture_stdout=True, capture_stderr=True,
        )  # fmt: skip
        if done.returncode and (b"No space left" in done.stderr or b"Out of diskspace" in done.stderr):
            raise _no_room(self.path.parent)
        return done


@asynccontextmanager
async def scratch_in(directory: Path) -> AsyncIterator[Scratch]:
    """An empty repository. NoSpace, also for writes in the caller's block."""
    made = Scratch(directory / f"scratch-{os.urandom(8).hex()}")
    try:
        made.packs.mkdir(parents=True)
        (made.path / "refs").mkdir()
        (made.path / "config").write_text(_CONFIG)
        (made.path / "HEAD").write_text("ref: refs/heads/main\n")
        yield made
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise _no_room(directory) from None
        raise
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(shutil.rmtree, made.path, True)


def _no_room(directory: Path) -> errors.NoSpace:
    return errors.NoSpace(f"no room in {directory} for a copy of the repository: free space on that disk")


async def _write(content: Content, start: int, size: int, target: Path) -> None:
    async with await trio.open_file(target, "wb") as file:
        for offset in range(0, size, MIB):
            await file.write(await content.read(start + offset, min(MIB, size - offset)))
