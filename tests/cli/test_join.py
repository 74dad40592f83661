"""`aspen join -`: the ticket on standard input, as other programs write it there."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.inputs import TICKET
from tests.support.waiting import DEADLINE_S

PRINTED = f"ticket 0e3f, good for one node until 12:00; on the host run:\r\n  aspen join {TICKET} /mnt\r\n"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("text", [f"{TICKET}\n", PRINTED])
def test_a_ticket_is_read_from_a_pipe_that_stays_open(tmp_path: Path, text: str, encoding: str) -> None:
    command = "from aspenfs.cli.aspen import main; main()"
    with subprocess.Popen(
        [sys.executable, "-c", command, "join", "-", str(tmp_path), "--state-dir", str(tmp_path / "state")],
        stdin=subprocess.PIPE,
        stderr=subprocess.PIPE,
    ) as joining:
        assert joining.stdin is not None
        assert joining.stderr is not None
        joining.stdin.write(text.encode(encoding))
        joining.stdin.flush()
        joining.wait(DEADLINE_S)
        assert b"under the mount itself" in joining.stderr.read()  # looked at after the ticket
