"""The port to git as a process, for what it does best: diffs, logs, blame and merges."""

from typing import NamedTuple, Protocol

from aspenfs.forge.repository import Repository
from aspenfs.limits import MIB


class Output(NamedTuple):
    """`cut`: git had more to print than was asked for, and was ended; `code` is then 0."""

    code: int
    stdout: bytes
    stderr: str
    cut: bool = False


class Git(Protocol):
    async def run(
        self, repository: Repository, *arguments: str | bytes, stdin: bytes = b"", bytes_max: int = 16 * MIB
    ) -> Output:
        """Runs git on a copy of the repository as of now; what it writes there is discarded.

        NotSupported: the host has no git. Busy: git took too long. Overloaded, NoSpace."""
