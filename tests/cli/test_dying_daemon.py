"""A killed daemon that cannot end by itself, and what mount.aspen does about it."""

import os
import signal
from pathlib import Path

import pytest

from aspenfs.cli.mount import unblock_killed_daemon
from aspenfs.daemon.state_lock import is_dying
from aspenfs.fuse import mounts
from aspenfs.host.state_directory.paths import StateDirectory
from tests.support.fuse.toydaemon import ToyDaemon
from tests.support.mount.mounting import alive, sleeps_in
from tests.support.waiting import wait_for

pytestmark = pytest.mark.mount
SECONDS = 30.0


def test_killed_daemon_whose_thread_waits_for_a_directory_that_its_client_holds_ends(tmp_path: Path) -> None:
    """Nothing is left to abort the connection when a whole container is killed."""
    with ToyDaemon(tmp_path / "mnt", "--timeout", "60") as toy:
        pid = toy.process.pid
        toy.ask("grow known 1")
        toy.run_in_mount("os.stat(m + '/known')")
        # mkdir holds the directory while it asks for the name, which this daemon never answers.
        with toy.client("os.mkdir(m + '/hold')") as client:
            assert wait_for(lambda: toy.ask("cpu")["held"] == 1)
            toy.ask("entry known")  # a thread now waits for the directory
            assert wait_for(lambda: waits_for_a_directory(pid))
            os.kill(pid, signal.SIGKILL)
            # Up to Linux 6.18, SIGKILL does not end that wait: `tools/stress kernel` runs this test.
            has_ended = wait_for(lambda: not alive(pid))
            if not has_ended:
                toy.kill()  # or the client would never end
            assert has_ended
            assert client.wait(SECONDS)
        assert mounts.is_stale(toy.mountpoint)


def test_daemon_without_its_main_thread_loses_its_connection(tmp_path: Path) -> None:
    """The same state on any kernel: the main thread has ended, and the last one ends with the connection."""
    directory = StateDirectory(tmp_path / "state")
    directory.path.mkdir()
    with ToyDaemon(tmp_path / "mnt") as toy:
        directory.pid.write_text(f"{toy.process.pid}\n")
        toy.tell("linger")
        assert wait_for(lambda: is_dying(toy.process.pid))
        assert mounts.probe(toy.mountpoint, timeout_s=1) is mounts.MountState.HUNG
        unblock_killed_daemon(str(toy.mountpoint), directory)
        assert toy.ends() == 0


def waits_for_a_directory(pid: int) -> bool:
    """Whether a thread of the process does, in the kernel, to tell of a name."""
    return sleeps_in(pid, "fuse_reverse_inval_entry")


def test_mount_of_a_daemon_that_lives_or_has_ended_is_left_alone(tmp_path: Path) -> None:
    directory = StateDirectory(tmp_path / "state")
    directory.path.mkdir()
    with ToyDaemon(tmp_path / "mnt") as toy:
        for pid in (toy.process.pid, 2**22 - 1):
            directory.pid.write_text(f"{pid}\n")
            unblock_killed_daemon(str(toy.mountpoint), directory)
        unblock_killed_daemon(str(toy.mountpoint), StateDirectory(tmp_path / "nowhere"))
        assert mounts.probe(toy.mountpoint, timeout_s=SECONDS) is mounts.MountState.SERVED
