"""Runs `aspen` inside the test's process, for tables of commands that would take too long as processes."""

import shlex

from click.testing import CliRunner

from aspenfs.cli.aspen import aspen
from tests.support.mount.mounting import Mount


def expect(mount: Mount, *steps: tuple[str, bool, str]) -> None:
    """Each step is a command line, whether it succeeds, and a part of what it prints."""
    for line, succeeds, words in steps:
        arguments = ["--state-dir", str(mount.state), "--timeout", "60", *shlex.split(line)]
        result = CliRunner().invoke(aspen, arguments, catch_exceptions=False)
        assert (result.exit_code == 0, words in result.output) == (succeeds, True), (line, result.output)


def says(mount: Mount, line: str, *more: str, code: int = 0, stdin: bytes = b"") -> str:
    arguments = ["--state-dir", str(mount.state), *line.split(), *more]
    result = CliRunner().invoke(aspen, arguments, input=stdin, catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result.output
