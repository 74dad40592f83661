"""A daemon that ends, and what comes after it: the next mount, whoever still has the old one, systemd."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from aspenfs.daemon.state_lock import StateLock
from aspenfs.host.state_directory.paths import StateDirectory
from tests.mount.daemon.broken.sitecustomize import BUG
from tests.mount.daemon.processes import Service
from tests.support.mount.mounting import ROOT, Mount, alive, read_pid
from tests.support.mount.networks import without_mounts
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.usefixtures("unforked")
MOUNT_FAILED = 32  # mount(8)


def mounting(mount: Mount) -> subprocess.Popen[str]:
    """The next mount in the same place, under way."""
    command = [sys.executable, "-m", "aspenfs.cli.mount", "demo", str(mount.mountpoint)]
    environment = {**os.environ, **mount.environment}
    return subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True)


def wants(path: Path, but: int) -> bool:
    """Whether another process than `but` has a file open."""
    for process in Path("/proc").glob("[0-9]*"):
        try:
            opened = {os.readlink(each) for each in (process / "fd").iterdir()}
        except OSError:
            continue
        if str(path) in opened and process.name != str(but):
            return True
    return False


def test_mount_right_after_umount_waits_for_the_daemon_that_ends(own_mount: Mount) -> None:
    own_mount.stop()
    # This process stands in for that daemon: it has the lock, and serves nothing.
    with StateLock.acquire(StateDirectory(own_mount.state)):
        again = mounting(own_mount)
        assert wait_for(lambda: wants(own_mount.state / "lock", os.getpid()), 30), again.communicate()
        assert again.poll() is None
    _, text = again.communicate(timeout=DEADLINE_S)
    assert again.returncode == 0, text
    own_mount.pid = read_pid(own_mount.state / "daemon.pid")
    assert own_mount.is_mounted()


@long_only
def test_who_still_has_the_mount_after_umount_is_named(own_mount: Mount) -> None:
    """A mount namespace that was made while it was mounted has a copy of it, and the daemon serves that."""
    script = f"{without_mounts(but=own_mount.mountpoint)}; echo; read x"
    holder = subprocess.Popen(
        ["unshare", "--mount", "sh", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert holder.stdout is not None
    holder.stdout.readline()
    subprocess.run(["umount", str(own_mount.mountpoint)], check=True, timeout=30)
    again = mounting(own_mount)
    _, text = again.communicate(timeout=DEADLINE_S)
    assert again.returncode == MOUNT_FAILED
    assert f"in use by the daemon with pid {own_mount.pid}: it is unmounted here, but still mounted" in text
    assert f"that of process {holder.pid} (sh)" in text
    subprocess.run(text.rpartition("run: ")[2].split(), check=True, timeout=30)
    assert wait_for(lambda: not alive(own_mount.pid), 30)
    holder.communicate()
    own_mount.start()


def test_systemd_starts_a_daemon_without_a_keeper_again_that_a_bug_has_ended() -> None:
    """The unit does not where a start has failed in a way that another one does not mend."""
    (line,) = [
        line
        for line in (ROOT / "systemd/aspenfs@.service").read_text().splitlines()
        if line.startswith("RestartPreventExitStatus=")
    ]
    lasting = {int(code) for code in line.partition("=")[2].split()}
    mount = Mount()
    bug = mount.base / "bug"
    mount.environment |= {BUG: str(bug), "PYTHONPATH": f"{ROOT}/tests/mount/daemon/broken:{ROOT}"}
    try:
        service = Service(mount, "nokeeper")
        assert service.hear()["READY"] == "1"
        bug.touch()
        code, text = service.wait()
        assert "KeyError: 'a bug'" in text
        assert code not in {0, *lasting}
        assert not mount.is_mounted()
    finally:
        mount.close()
