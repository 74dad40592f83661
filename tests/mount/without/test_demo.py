"""`aspen demo`, with its printed lines, those of release 0.7.0 and the README's pasted into a shell."""

import os
import re
import signal
import socket
import subprocess
from contextlib import contextmanager
from itertools import takewhile
from pathlib import Path

import pytest

from tests.support.machine import lacking
from tests.support.mount.mounting import BIN, alive, read_pid
from tests.support.mount.sessions import pattern, sessions
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for

WITHOUT_FUSE = "setpriv", "--bounding-set=-sys_admin"
# What the demo of release 0.7.0 printed after its `cd`. People have pasted these lines into scripts.
RELEASED_WITH_MOUNTS = """
echo hello > a/kv/greeting
cat b/kv/greeting
aspen --state-dir state/a stop
echo still-here > b/kv/greeting
aspen --state-dir state/c member list
mount.aspen demo a -o "state_dir=$PWD/state/a,noallow_other"
cat a/kv/greeting
cat c/secrets/secret/app/db
aspen --state-dir state/c patch diff app 1
aspen --state-dir state/c topic consume jobs --group workers --count 1
aspen --state-dir state/c changes
aspen --state-dir state/c changes kv/greeting --diff --undo
"""
RELEASED_WITHOUT_MOUNTS = """
aspen --state-dir state/a kv put greeting hello
aspen --state-dir state/b kv get greeting
aspen --state-dir state/a stop
aspen --state-dir state/b kv put greeting still-here
aspen --state-dir state/c member list
mount.aspen demo --no-mount -o "state_dir=$PWD/state/a,noallow_other"
aspen --state-dir state/a kv get greeting
aspen --state-dir state/c secrets get secret/app/db
aspen --state-dir state/c patch diff app 1
aspen --state-dir state/c topic consume jobs --group workers --count 1
aspen --state-dir state/c changes
aspen --state-dir state/c changes kv/greeting --diff --undo
"""
FAILOVER_AND_SAMPLES = (
    r"(?s)hello.*has stopped.*leader.*still-here.*hunter2.*\+port = .*resize a"
    r".*changed +secrets/secret/app/db.*\+still-here.*rollback --before"
)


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


def read_guide(output):
    """Returns what the demo prints once it is ready, and the lines to paste in that. The first is a `cd`."""
    text = "".join(takewhile(lambda line: not line.startswith("Ctrl-C"), output))
    return text, re.findall(r"(?m)^    (.*)", text)


def paste(*lines, shell="sh", environment=None):
    return subprocess.check_output([shell, "-ec", "\n".join(lines)], env=environment, text=True)


@pytest.mark.parametrize(
    "may_mount", [True, pytest.param(False, marks=pytest.mark.mount)], ids=["as is", "confined"]
)
def test_the_lines_show_a_failover_and_ctrl_c_removes_everything(may_mount, tmp_path):
    environment = os.environ | {"ASPEN_STATE_DIR": str(tmp_path / "real"), "HOME": str(tmp_path)}
    with demo(environment, *(() if may_mount else WITHOUT_FUSE)) as (top, output):
        text, lines = read_guide(output)
        has_mounts = os.path.ismount(top / "b")
        assert ("continues without mounts" in text) != has_mounts
        assert has_mounts == may_mount or "fuse" in lacking()
        shown = paste(*lines, environment=environment)
        assert re.search(FAILOVER_AND_SAMPLES, shown), shown
        assert re.search(r"ann on app-1 +changed +secrets/secret/app/db", shown), shown

        undo = re.search(r"(?s)bob on build-1.*\+upload_timeout = 3\n.*?aspen (kv rollback .*?)\n", shown)[1]
        aspen = "aspen --state-dir state/c"
        assert "upload_timeout = 300" in paste(lines[0], f"{aspen} {undo}", f"{aspen} kv get app/settings")

        url, password = re.search(r"(http://\S+)/ \(user demo, password (\S+)\)", text).groups()
        visitor = Visitor(url)
        visitor.submit(visitor.get("/sign-in"), "Sign in", username="demo", password=password)
        patch = visitor.get("/forge/app/-/patches/1").text()
        assert re.search("ann opened.*took a release.*Ready to merge.*approved bob.*success tests", patch)
        assert "cleo opened" in visitor.get("/forge/app/-/issues/2").text()
        assert re.search("ann.*bob.*@on-call", visitor.get("/secrets/secret/app/db?tab=access").text())
        assert "Roll back" in visitor.get("/keys/app/port?tab=history").text()
    assert not any(tmp_path.iterdir())


@pytest.mark.mount
@pytest.mark.parametrize(
    ("confinement", "released"),
    [((), RELEASED_WITH_MOUNTS), (WITHOUT_FUSE, RELEASED_WITHOUT_MOUNTS)],
    ids=["with mounts", "without mounts"],
)
def test_the_lines_that_release_0_7_0_printed_still_work(confinement, released):
    with demo(os.environ, *confinement) as (_, output):
        text, (enter, *_) = read_guide(output)
        assert re.search(r"(?m)^The cluster is ready, and [abc] is its leader\.$", text)
        shown = paste(enter, released)
        assert re.search(FAILOVER_AND_SAMPLES, shown), shown


@pytest.mark.mount
def test_the_first_example_of_the_readme_prints_what_it_shows():
    commands, outputs = zip(*sessions("README.md")[0], strict=True)
    with demo(os.environ) as (_, output):
        text, (enter, *_) = read_guide(output)
        if "a is its leader" not in text:  # on a busy machine another may have been elected
            paste(enter, "aspen --state-dir state/a leader transfer app-1")
        shown = paste(enter, "exec 2>&1", *commands, shell="bash")
        assert re.fullmatch(pattern("".join(outputs)), shown), shown
        # The read can be answered before the killed daemon's connections have closed.
        assert wait_for(lambda: "unreachable: app-1" in paste(enter, "cat b/cluster/health"))


def test_the_samples_go_through_no_proxy():
    with socket.socket() as refusing:  # it is bound, and does not listen
        refusing.bind(("127.0.0.1", 0))
        proxy = {
            "http_proxy": f"http://127.0.0.1:{refusing.getsockname()[1]}",
            "no_proxy": "",
            "NO_PROXY": "",
        }
        with demo(os.environ | proxy) as (_, output):
            assert "The cluster is ready" in read_guide(output)[0]


def test_without_git_the_other_samples_are_there(tmp_path):
    for program in Path("/usr/bin").iterdir():
        if program.name != "git":
            (tmp_path / program.name).symlink_to(program)
    with demo(os.environ | {"PATH": str(tmp_path)}) as (_, output):
        text, lines = read_guide(output)
        assert "continues without a repository" in text
        assert re.search(r"(?s)hunter2.*resize a.*\+upload_timeout = 3\n", paste(*lines))


def test_a_terminal_that_closes_during_the_start_leaves_nothing():
    with demo(os.environ | {"TMPDIR": ""}, ending=signal.SIGHUP) as (top, _):
        assert top.parent == Path("/var/tmp").resolve()  # /tmp may be in memory
        assert wait_for((top / "state/b/daemon.log").exists, 120)


@pytest.mark.mount
def test_a_small_tmpdir_is_named_with_the_remedy(tmp_path):
    script = 'mount -t tmpfs -o size=100m tmpfs "$TMPDIR" && exec "$0" demo'
    command = ["unshare", "--mount", "sh", "-c", script, BIN / "aspen"]
    done = subprocess.run(command, env=os.environ | {"TMPDIR": str(tmp_path)}, capture_output=True, text=True)
    assert done.returncode == 1
    assert re.search(f"{tmp_path} has only .* left: set TMPDIR", done.stderr), done.stderr
