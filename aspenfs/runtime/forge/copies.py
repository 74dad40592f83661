"""A copy of a repository on this host's disk, for a moment: git checks and packs it there at full speed."""

import os
import shutil
import subprocess
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.forge import rows
from aspenfs.forge.git import Output
from aspenfs.forge.repository import Repository
from aspenfs.forge.stored import Content
from aspenfs.limits import MIB

CONFIG: Final = b"[core]\n\trepositoryformatversion = 0\n\tbare = true\n"


def plain_environment(directory: Path) -> dict[str, str]:
    """For git, as on any other host, whatever root has configured, and whatever repository lies above."""
    return {
        "PATH": os.environ.get("PATH", os.defpath),
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_CEILING_DIRECTORIES": str(directory.parent),
    }


@asynccontextmanager
async def _copied(repository: Repository, directory: Path) -> AsyncIterator[Path]:
    """The path of the copy, as of now."""
    path = directory / f"copy-{os.urandom(8).hex()}"
    try:
        for below in ("objects/pack", "refs"):
            (path / below).mkdir(parents=True)
        (path / "config").write_bytes(CONFIG)
        (path / "HEAD").write_bytes((repository.refs.get(b"HEAD") or b"ref: refs/heads/main") + b"\n")
        (path / "packed-refs").write_bytes(repository.refs.packed)
        for name, stored in list(repository.packs.items()):
            if not stored.retired_ns:
                content, target = (
                    repository.shelf.content(name, stored),
                    path / f"objects/pack/pack-{name.hex()}",
                )
                await _write(content, 0, stored.size, target.with_suffix(".pack"))
                await _write(content, stored.size, stored.index_size, target.with_suffix(".idx"))
        for name in repository.loose(b""):
            content = repository.content(rows.LOOSE, name)
            target = path / "objects" / name[:1].hex() / name[1:].hex()
            target.parent.mkdir(exist_ok=True)
            await _write(content, 0, content.stored.size, target)
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


async def _write(content: Content, start: int, size: int, target: Path) -> None:
    with target.open("wb") as file:
        for offset in range(0, size, MIB):
            file.write(await content.read(start + offset, min(MIB, size - offset)))
            await trio.lowlevel.checkpoint()


async def run_git(path: Path, *arguments: str) -> tuple[int, str]:
    """The exit code, and all that git said. NotSupported: there is no git."""
    try:
        done = await trio.run_process(
            ["git", *arguments], cwd=path, env=plain_environment(path), check=False,
            capture_stdout=True, stderr=subprocess.STDOUT,
        )  # fmt: skip
    except FileNotFoundError:
        raise errors.NotSupported("this host has no git: install it, or ask another host") from None
    return done.returncode, done.stdout.decode(errors="replace")


class Copies:
    """Copies of repositories below `directory`, and git on them (`forge/git.py`)."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def of(self, repository: Repository) -> AbstractAsyncContextManager[Path]:
        """A bare repository of the caller's own, with the refs and objects of this moment."""
        return _copied(repository, self.directory)

    async def run(
        self, repository: Repository, *arguments: str | bytes, stdin: bytes = b"", bytes_max: int = 16 * MIB
    ) -> Output:
        async with self.of(repository) as path:
            done = await trio.run_process(
                ["git", *arguments], cwd=path, env=plain_environment(path), check=False,
                stdin=stdin, capture_stdout=True, capture_stderr=True,
            )  # fmt: skip
        said = done.stderr.decode(errors="replace")
        return Output(done.returncode, done.stdout[:bytes_max], said, len(done.stdout) > bytes_max)
