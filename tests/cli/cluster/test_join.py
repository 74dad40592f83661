"""`aspen join` before it reaches a cluster: a ticket on standard input, and an occupied state directory."""

import subprocess
import sys
from pathlib import Path

import pytest

from aspenfs.cluster.peers import tickets
from aspenfs.host.state_directory import identity
from aspenfs.host.system import SystemEntropy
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
        # The state directory is looked at after the ticket.
        assert (b"iconv" if encoding == "utf-16" else b"under the mount itself") in joining.stderr.read()


def test_a_node_from_before_a_restore_is_not_taken_for_a_member(tmp_path: Path) -> None:
    state, mountpoint = tmp_path / "state", tmp_path / "mount"
    mountpoint.mkdir()
    identity.create(state, tickets.decode(TICKET).cluster_name, SystemEntropy())
    command = [sys.executable, "-m", "aspenfs", "join", TICKET, str(mountpoint), "--state-dir", str(state)]
    refusal = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False).stderr
    assert "the ticket is for another cluster of that name" in refusal
    assert "mounts it" not in refusal
