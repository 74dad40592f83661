"""The end of a session: whatever the kernel is at, nothing stays mounted and nobody waits."""

import errno
import logging
import os
import signal
import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
import trio

from aspenfs.fuse import mounts, session
from tests.support.fuse.toydaemon import ROOT, ToyDaemon
from tests.support.mount.mounting import sleeps_in
from tests.support.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.mount


def test_sigterm_ends_a_daemon_whose_thread_waits_for_a_directory_that_its_client_holds(
    tmp_path: Path,
) -> None:
    with ToyDaemon(tmp_path / "mount", "--timeout", "60", "--session") as toy:
        toy.ask("grow known 1")
        toy.run_in_mount("os.stat(m + '/known')")
        # mkdir holds the directory while it asks for the name, which this daemon never answers.
        with toy.client("os.mkdir(m + '/hold')") as client:
            assert wait_for(lambda: toy.ask("cpu")["held"] == 1)
            toy.ask("entry known")
            assert wait_for(lambda: sleeps_in(toy.process.pid, "fuse_reverse_inval_entry"))
            toy.send_signal(signal.SIGTERM)
            assert toy.ends() == 0
            assert client.wait(DEADLINE_S)
        assert not toy.mounted()
        assert os.listdir(toy.mountpoint) == []


def test_a_mount_that_libfuse_refuses_names_its_mountpoint(tmp_path: Path) -> None:
    code = f"""
from aspenfs.fuse import session
import pyfuse3, trio
trio.run(lambda: session.serve(pyfuse3.Operations(), None, "{tmp_path}/gone", set(), spin_us=0, no_spin=bool,
                               notifier=None, ready=print, stop=trio.Event()))
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=ROOT, timeout=120)
    assert f"MountFailed: cannot mount at {tmp_path}/gone" in done.stderr


def test_the_end_goes_on_when_the_connection_cannot_be_aborted(caplog: pytest.LogCaptureFixture) -> None:
    with patch.object(mounts, "abort", side_effect=PermissionError("not root")):
        session._abort(Mock(stop=lambda timeout_s: False), Mock(minor=51))
    assert "cannot abort the FUSE connection: not root" in caplog.messages
    assert "cannot stop the notifier: it is blocked in the kernel" in caplog.messages


def test_a_mount_is_ready_although_sysfs_is_read_only(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ready = Mock()
    with (
        caplog.at_level(logging.INFO, session.log.name),
        patch.object(session, "os", geteuid=lambda: 0),
        patch.object(mounts, "set_read_ahead", side_effect=OSError(errno.EROFS, "read-only")),
    ):
        trio.run(session._announce, str(tmp_path), ready)
    ready.assert_called_once()
    assert "read-ahead stays as it is" in caplog.text


def test_a_daemon_that_is_killed_before_its_first_answer_exits(tmp_path: Path) -> None:
    code = f"""
from aspenfs.fuse import session
import os, pyfuse3, trio
class Killed(pyfuse3.Operations):
    async def statfs(self, context):
        os.kill(os.getpid(), 9)
async def main():
    pyfuse3.init(Killed(), "{tmp_path}")
    async with trio.open_nursery() as nursery:
        nursery.start_soon(session._announce, "{tmp_path}", print)
        await pyfuse3.main()
trio.run(main)
"""
    with subprocess.Popen([sys.executable, "-c", code], cwd=ROOT) as daemon:
        try:
            assert daemon.wait(DEADLINE_S) == -signal.SIGKILL
        finally:
            subprocess.run(["umount", "-icfl", tmp_path], check=True)
