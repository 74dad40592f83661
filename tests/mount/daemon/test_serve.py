"""`aspen serve` runs a node in the foreground. `tools/stress containers` runs it under Podman."""

import os
import signal
import subprocess
from contextlib import closing, contextmanager

import pytest

from tests.support.mount.mounting import BIN, Mount, find_keeper, read_pid
from tests.support.mount.networks import free_port
from tests.support.waiting import wait_for

START_S = 240  # no process is forked from a warm one


@pytest.fixture
def node():
    with closing(Mount()) as unstarted:
        yield unstarted


def command(node, *options):
    return [BIN / "aspen", "--state-dir", node.state, "serve", node.mountpoint, *options]


@contextmanager
def serving(node, *options, log=None):
    """Yields the process once the mount answers, and then stops it, which must unmount in order."""
    with subprocess.Popen(command(node, *options), stderr=log) as process:
        try:
            assert wait_for(
                lambda: process.poll() is not None or os.path.exists(node.mountpoint / "kv"), START_S
            )
            assert process.poll() is None
            yield process
        finally:
            process.terminate()
    assert (process.returncode, node.is_mounted()) == (0, False)


def children(pid):
    return set(
        map(int, subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, check=False).stdout.split())
    )


def test_an_empty_state_directory_makes_no_cluster(node):
    done = subprocess.run(command(node), capture_output=True, text=True, timeout=START_S, check=False)
    assert (done.returncode, node.state.exists()) == (1, False)
    assert "does not contain a node" in done.stderr


@pytest.mark.timeout(900)
def test_it_creates_a_cluster_reaps_orphans_and_stops_during_a_takeover(node):
    with serving(node, "--create", "demo", "--listen", f"127.0.0.1:{free_port()}") as first:
        node.aspen("secrets", "init")  # which starts the key process
        daemon, keeper = read_pid(node.state / "daemon.pid"), find_keeper(node.state)
        orphans = children(daemon)
        first.send_signal(signal.SIGSTOP)  # so that they can be seen
        try:
            os.kill(daemon, signal.SIGKILL)
            assert wait_for(lambda: orphans & children(first.pid))
        finally:
            first.send_signal(signal.SIGCONT)
        assert wait_for(lambda: children(first.pid) == {keeper})


@pytest.mark.needs("immutable")
def test_not_even_root_can_write_into_the_bare_mountpoint_unless_that_is_wanted(node):
    node.start().stop()
    with serving(node):
        pass
    with pytest.raises(PermissionError):
        (node.mountpoint / "files").mkdir()
    with serving(node, "--writable-mountpoint"):
        pass
    node.mountpoint.rmdir()


def test_it_forgets_options_reports_covered_files_and_knows_the_hosts_accounts(node, monkeypatch):
    node.start(f"metrics=127.0.0.1:{free_port()}").stop()
    (node.mountpoint / "saved").touch()
    monkeypatch.setenv("ASPEN_ACCOUNTS_DIR", str(node.base))
    with pytest.raises(RuntimeError, match=r"ASPEN_ACCOUNTS_DIR: .*/passwd: No such file"):
        node.start()
    (node.base / "passwd").write_text("root:x:0:0:::\nann:x:61234:61234:::\n")
    (node.base / "group").write_text("root:x:0:\n")

    def ann_reads():
        secret = node.mountpoint / "secrets/secret/db"
        return subprocess.run(["cat", secret], user=61234, capture_output=True, check=False).stdout

    with serving(node, "-o", "forget_options"):
        assert wait_for(lambda: "forget_options" in (node.state / "mount.json").read_text())
        node.aspen("restart")  # a successor cannot look below the mount
        status = node.aspen("status").decode()
        assert "('saved')" in status
        assert "listens on" not in status
        for line in ("init", "put secret/db value=hunter2", "allow ann secret/db"):
            node.aspen("secrets", *line.split())
        node.aspen("identity", "link", "ann", "unix:ann")
        assert ann_reads() == b"hunter2"
        node.aspen("identity", "disable", "ann")
        assert wait_for(lambda: not ann_reads())
    (node.mountpoint / "saved").unlink()


@pytest.mark.timeout(900)
def test_a_join_warns_that_two_voters_survive_no_failure(node):
    with closing(Mount(f"listen=127.0.0.1:{free_port()}", deadline_s=900)) as first:
        (ticket := node.base / "ticket").write_bytes(first.start().aspen("ticket", "create", "--quiet"))
        options = "--ticket-file", ticket, "--listen", f"127.0.0.1:{free_port()}"
        with (log := node.base / "log").open("w") as file, serving(node, *options, log=file):
            assert wait_for(lambda: "aspen: warning: " in log.read_text(), START_S)
    assert "voter" in log.read_text().partition("aspen: warning: ")[2].partition("\n")[0]
