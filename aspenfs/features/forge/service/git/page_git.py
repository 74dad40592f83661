"""Runs git for the web pages, within bounds that keep their readers from exhausting the host.

Readers with a token and readers without one have a `PageGit` each, so the latter cannot take all turns.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

from aspenfs.features.forge.core.git_runner import GitCommand, GitOutput
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.service.git.git_process import ConcurrencyLimit, Sink, stream_git
from aspenfs.features.forge.service.git.repository_cache import RepositoryCache
from aspenfs.limits import MIB

NICENESS: Final = 10  # the daemon, which runs Raft and the mount, gets the processor first
_ENVIRONMENT: Final = {"LC_ALL": "C.UTF-8", "GIT_LITERAL_PATHSPECS": "1", "GIT_FLUSH": "0"}


class PageGit:
    """Runs at most `turns` commands of each kind at once: short ones, scans, and archives. Implements
    `GitRunner`.
    """

    def __init__(self, copies: RepositoryCache, turns: int, whose: str) -> None:
        self._copies = copies
        self._commands = ConcurrencyLimit(turns, f"git commands for {whose}")
        self._scans = ConcurrencyLimit(turns, f"searches for {whose}")
        self._archives = ConcurrencyLimit(turns, f"archive downloads for {whose}")

    async def run(
        self, repository: Repository, *arguments: str | bytes, stdin: bytes = b"", bytes_max: int = 16 * MIB
    ) -> GitOutput:
        async with self._commands.take():
            return await self._copies.run(repository, *arguments, stdin=stdin, bytes_max=bytes_max)

    @asynccontextmanager
    async def session(self, repository: Repository) -> AsyncIterator[GitCommand]:
        async with self._commands.take(), self._copies.session(repository) as git:
            yield git

    async def scan(
        self, repository: Repository, arguments: Sequence[str | bytes], sink: Sink, timeout_s: int
    ) -> tuple[int, str]:
        """Runs a command that reads a whole tree or history, like `stream_git`, at a low priority."""
        async with self._scans.take(), self._copies.of(repository) as path:
            return await stream_git(
                path, arguments, sink, environment=_ENVIRONMENT, timeout_s=timeout_s, niceness=NICENESS
            )

    @asynccontextmanager
    async def copy_for_archive(self, repository: Repository) -> AsyncIterator[Path]:
        """Provides a copy of the repository, and holds a turn for as long as a download takes."""
        async with self._archives.take(), self._copies.of(repository) as path:
            yield path
