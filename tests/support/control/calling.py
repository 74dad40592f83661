"""Runs `aspen` in the test's process, which saves the start of an interpreter."""

import resource
import shlex
from pathlib import Path

from click.testing import CliRunner

from aspenfs.cli.aspen import aspen

REFUSED, USAGE, UNREACHABLE = 1, 2, 4


class Aspen:
    """The command, for the node in `state`."""

    def __init__(self, state: Path) -> None:
        self.state = state

    def __call__(self, line: str, code: int = 0, stdin: str | bytes = "") -> str:
        """Its stdout and stderr. `line` is split as a shell does; `code` is the expected exit code."""
        arguments = ["--state-dir", str(self.state), *shlex.split(line)]
        core_limit = resource.getrlimit(resource.RLIMIT_CORE)
        result = CliRunner().invoke(aspen, arguments, input=stdin, catch_exceptions=False)
        resource.setrlimit(resource.RLIMIT_CORE, core_limit)  # `secrets sops` lowers it
        assert result.exit_code == code, result.output
        return result.output
