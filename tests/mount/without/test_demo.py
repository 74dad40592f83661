"""`aspen demo`, with its printed lines pasted into a shell."""

import os
import re
import signal
import subprocess
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

import pytest

from tests.support.machine import lacking
from tests.support.mount.mounting import BIN, alive, read_pid
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for


@contextmanager
def demo(environment, *confinement, ending=signal.SIGINT):
    """Yields the demo's directory and its further output. Afterwards nothing of it may be left."""
    command = [*confinement, BIN / "aspen", "demo"]
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            top = Path(process.stdout.readline().split()[-2])
            yield top, process.stdout
            pids = [*map(read_pid, top.glob("state/*/*.pid"))]
        finally:
            process.send_signal(ending)
            process.communicate()
    assert (process.returncode, top.exists()) == (0, False)
    assert str(top) not in Path("/proc/self/mountinfo").read_text()
    assert pids
    assert wait_for(lambda: not any(map(alive, pids)))


@pytest.mark.parametrize(
    "may_mount", [True, pytest.param(False, marks=pytest.mark.mount)], ids=["as is", "confined"]
)
def test_the_lines_show_a_failover_and_ctrl_c_removes_everything(may_mount, tmp_path):
    environment = os.environ | {"ASPEN_STATE_DIR": str(tmp_path / "real"), "HOME": str(tmp_path)}
    confinement = [] if may_mount else ["setpriv", "--bounding-set=-sys_admin"]
    with demo(environment, *confinement) as (top, output):
        text = "".join(takewhile(lambda line: not line.startswith("Ctrl-C"), output))
        has_mounts = os.path.ismount(top / "b")
        assert ("goes on without mounts" in text) != has_mounts
        assert has_mounts == may_mount or "fuse" in lacking()
        script = "\n".join(re.findall(r"(?m)^    (.*)", text))
        shown = subprocess.check_output(["sh", "-ec", script], env=environment, text=True)
        assert re.search(
            r"(?s)hello.*has stopped.*leader.*still-here.*hunter2.*\+port = .*resize a", shown
        ), shown
        assert re.search(
            r"(?s) on a +changed +secrets/secret/app/db.*\+still-here.*rollback --before", shown
        ), shown

        url, password = re.search(r"(http://\S+)/ \(user demo, password (\S+)\)", text).groups()
        visitor = Visitor(url)
        visitor.submit(visitor.get("/sign-in"), "Sign in", username="demo", password=password)
        assert "Ready to merge" in visitor.get("/forge/app/-/patches/1").text()
        assert "ann" in visitor.get("/secrets/secret/app/db?tab=access").text("#readers")
        assert "Roll back" in visitor.get("/keys/app/port?tab=history").text()
    assert not any(tmp_path.iterdir())


def test_a_terminal_that_closes_during_the_start_leaves_nothing():
    with demo(os.environ, ending=signal.SIGHUP) as (top, _):
        assert wait_for((top / "state/b/daemon.log").exists, 120)
