"""The interface for running git as a subprocess, for diffs, logs, blame and merges."""

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import NamedTuple, Protocol

from aspenfs.features.forge.core.repository import Repository
from aspenfs.limits import MIB


class GitOutput(NamedTuple):
    """The result of a git command. If `cut`, git exceeded the output limit and was killed; `code`
    is then 0.
    """

    code: int
    stdout: bytes
    stderr: str
    cut: bool = False


GitCommand = Callable[..., Awaitable[GitOutput]]


class GitRunner(Protocol):
    async def run(
        self, repository: Repository, *arguments: str | bytes, stdin: bytes = b"", bytes_max: int = 16 * MIB
    ) -> GitOutput:
        """Runs git on a copy of the repository's current state. Anything that git writes to the copy is
        discarded.

        Raises NotSupported if the host has no git, Busy on a timeout, Overloaded if too many commands are
        running, and NoSpace if the copy does not fit on the disk.
        """

    def session(self, repository: Repository) -> AbstractAsyncContextManager[GitCommand]:
        """Provides a function like `run` whose calls share one copy, so that one reads what another wrote."""
