"""The mount of one host of three outlives its daemon."""

import errno
import fcntl
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from aspenfs import errors
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import read_pid
from tests.support.sizes import long_only
from tests.support.waiting import wait_for

SMALL_LOG = True


def is_locked(node: Node, name: str) -> bool:
    return node.sh(f"flock -n files/{name} true || echo locked") == "locked\n"


def bytes_read(node: Node) -> int:
    return int(Path(f"/proc/{node.pid}/io").read_text().split()[1])


@pytest.mark.parametrize("replace", [Node.restart, Node.crash])
def test_locks_and_unlinked_files_stay_and_changes_in_the_pause_show(cluster: Cluster, replace) -> None:
    node = cluster.wait_leader()
    other = next(each for each in cluster if each is not node)
    files = node.mountpoint / "files"
    other.sh("echo old > files/changed; echo held > files/unlinked")

    def change() -> None:  # in this process: a child would close its copies of our files, and wait for that
        with (other.mountpoint / "files/changed").open("r+") as file:
            file.write("new\n")

    with (
        (files / "lock").open("wb") as lock,
        (files / "kept").open("wb") as kept,
        (files / "unlinked").open() as unlinked,
    ):
        changed = os.open(files / "changed", os.O_RDONLY)
        try:
            assert os.pread(changed, 9, 0) == b"old\n"
            other.sh("rm files/unlinked")
            fcntl.flock(lock, fcntl.LOCK_EX)
            for operation in (fcntl.LOCK_UN, fcntl.LOCK_EX) * 20:  # the last ones are in memory only
                fcntl.flock(kept, operation)
            if replace is Node.crash:
                os.kill(node.pid, signal.SIGSTOP)
                change()
            replace(node)
            if replace is Node.restart:
                change()
            assert wait_for(lambda: os.pread(changed, 9, 0) == b"new\n")
        finally:
            os.close(changed)
        assert is_locked(other, "lock")
        assert is_locked(other, "kept")
        assert unlinked.read() == "held\n"
        lock.write(b"under the lock")
        lock.flush()
        os.fsync(lock.fileno())
    assert wait_for(lambda: not is_locked(other, "lock"))
    assert other.sh("cat files/lock") == "under the lock"


def test_a_crash_reports_uncommitted_writes_to_their_files_alone(cluster: Cluster) -> None:
    node = next(each for each in cluster if each is not cluster.wait_leader())
    files = node.mountpoint / "files"
    with (
        (files / "lost").open("wb", buffering=0) as lost,
        (files / "synced").open("wb", buffering=0) as synced,
    ):

        def is_reported() -> bool:
            """On a busy machine the commit may come before the kill."""
            synced.write(b"safe")
            os.fsync(synced.fileno())
            lost.write(b"x")
            node.crash()
            os.fsync(synced.fileno())
            node.run("true")  # a child closes its copy of the descriptor
            try:
                os.fsync(lost.fileno())
            except OSError as error:
                return error.errno == errno.EIO
            assert len((files / "lost").read_bytes()) == lost.tell()
            return False

        assert any(is_reported() for _ in range(5))
        assert wait_for(lambda: [row["paths"] for row in node.call("status")["losses"]] == [["files/lost"]])
        node.restart()
        os.fsync(lost.fileno())  # each loss is reported once
        assert [row["paths"] for row in node.call("status")["losses"]] == [["files/lost"]]
        with pytest.raises(errors.Lost):
            node.call("sync")


def test_a_rename_in_the_working_directory_succeeds_just_after_a_crash(cluster: Cluster, monkeypatch) -> None:
    """The kernel has the file but not its name, so its repetition begins with the LOOKUP that was refused."""
    node = next(each for each in cluster if each is not cluster.wait_leader())
    other = next(each for each in cluster if each is not node)
    other.sh("mkdir files/jobs; echo job > files/jobs/new")
    monkeypatch.chdir(node.mountpoint / "files/jobs")
    try:
        with open("new", "rb"):
            other.sh("mv files/jobs/new files/jobs/ready")
            assert wait_for(lambda: not os.path.exists("new"))
            node.crash()
            os.rename("ready", "done")
    finally:
        monkeypatch.undo()
    assert other.sh("cd files/jobs; ls; cat done") == "done\njob\n"


def test_a_database_reads_back_the_pages_that_a_crash_has_not_let_commit(cluster: Cluster) -> None:
    node = next(each for each in cluster if each is not cluster.wait_leader())
    path, pages = node.mountpoint / "files/table", [os.urandom(8192) for _ in range(40)]
    with suppress(OSError), path.open("x+b", buffering=0) as table:  # its close may report the crash
        table.writelines(pages)
        node.crash()
    assert path.read_bytes() == b"".join(pages)


@long_only
def test_a_loss_that_only_shortens_a_write_is_reported_by_the_next_call(cluster: Cluster) -> None:
    node = next(each for each in cluster if each is not cluster.wait_leader())
    path, data = node.mountpoint / "files/long", os.urandom(1 << 20) * 256
    for _ in range(5):  # on a busy machine the commit may come before the kill
        file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        before = bytes_read(node)
        with ThreadPoolExecutor() as pool:
            count = pool.submit(os.write, file, data)
            assert wait_for(lambda: bytes_read(node) > before + (8 << 20), 30)  # noqa: B023
            node.crash()
        try:
            if count.exception() is None and count.result() < len(data):
                with pytest.raises(OSError, match="Input/output error"):
                    os.fsync(file)
                return
        finally:
            os.close(file)
    pytest.fail("no write was cut short")


@long_only
def test_a_lock_that_is_lost_in_a_long_pause_is_reported(cluster: Cluster) -> None:
    node = next(each for each in cluster if each is not cluster.wait_leader())
    other = next(each for each in cluster if each is not node)
    keeper = read_pid(node.state / "keeper.pid")
    with (node.mountpoint / "files/lock").open("wb", buffering=0) as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        os.fsync(held.fileno())
        os.kill(keeper, signal.SIGSTOP)
        try:
            os.kill(node.pid, signal.SIGKILL)
            with (other.mountpoint / "files/lock").open("wb") as taken:
                fcntl.flock(taken, fcntl.LOCK_EX)  # when the session has ended
                taken.write(b"of the next holder")
        finally:
            os.kill(keeper, signal.SIGCONT)
        node.await_successor()
        with pytest.raises(OSError, match="Input/output"):
            held.write(b"too late")
    assert other.sh("cat files/lock") == "of the next holder"
