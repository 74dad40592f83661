"""Runs `aspen` against the control socket of a test."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from click.testing import CliRunner, Result

from aspenfs.cli.aspen import aspen
from tests.support.control.controlled import Daemon


class Shell:
    """Runs `aspen` in this process, or as a process of its own."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.daemon = Daemon(directory / "ctl.sock")

    def __call__(self, *arguments: str, stdin: bytes = b"", code: int = 0) -> Result:
        result = CliRunner().invoke(aspen, ["--state-dir", str(self.directory), *arguments], input=stdin)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        assert result.exit_code == code, result.output
        return result

    def out(self, *arguments: str, stdin: bytes = b"", code: int = 0) -> bytes:
        return self(*arguments, stdin=stdin, code=code).stdout_bytes

    def json(self, *arguments: str, stdin: bytes = b"", code: int = 0) -> Any:
        return [json.loads(line) for line in self.out(*arguments, stdin=stdin, code=code).splitlines()]

    def process(self, *arguments: str | bytes, variables=(), **options: Any) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", "from aspenfs.cli.start import main; main()"]
        environment = os.environ | {"ASPEN_STATE_DIR": str(self.directory)} | dict(variables)
        return subprocess.Popen(
            [*command, *arguments], env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options
        )
