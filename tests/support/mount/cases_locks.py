"""flock(2), fcntl(2) and OFD locks between the processes of three hosts."""

import errno
import os
import shlex
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.fleets import FleetClient
from tests.support.mount.forking.confinement import IS_HIDDEN
from tests.support.mount.locking import KINDS
from tests.support.mount.mounting import ROOT
from tests.support.mount.scripts import ORPHANS_S, holding, orphans
from tests.support.sizes import sized
from tests.support.waiting import pause, wait_for

PROGRAM = [sys.executable, str(Path(__file__).with_name("locking.py"))]
TIMES = sized(15, long=1000)  # of each host
# The mounts of a test that takes too long are aborted, so it extends its deadline after each part.
PARTS = sized(1, long=5)


def everywhere(cluster: Cluster, *arguments: str) -> None:
    """Runs the program on all hosts at once."""

    def one(node: Node) -> None:
        node.run(*PROGRAM, *arguments_of(node, arguments), timeout_s=200)

    with ThreadPoolExecutor() as pool:
        list(pool.map(one, cluster))


def arguments_of(node: Node, arguments: Sequence[str]) -> list[str]:
    """Paths are given from the mountpoint on."""
    return [str(node.mountpoint / one) if "/" in one else one for one in arguments]


@contextmanager
def running(node: Node, *arguments: str) -> Iterator[subprocess.Popen[str]]:
    """The program, at work on a host, with its input and output."""
    command = [*node.network.place(node.number), *PROGRAM, *arguments_of(node, arguments)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def says(process: subprocess.Popen[str], line: str = "") -> str:
    """The next line that it prints, after it has been told one."""
    assert process.stdin is not None
    assert process.stdout is not None
    if line:
        process.stdin.write(line + "\n")
        process.stdin.flush()
    return process.stdout.readline().strip()


def is_free(node: Node, path: str = "files/f") -> bool:
    return node.sh(f"flock -n {path} true && echo free || echo taken") == "free\n"


@pytest.mark.timeout(900)
def test_three_hosts_count_under_each_kind_of_lock(cluster: Cluster) -> None:
    """Each kind has its own counter. They run side by side, so that they share their commits."""

    def count(kind: str) -> None:
        everywhere(cluster, "count", kind, f"files/{kind}", str(TIMES // PARTS))

    for kind in KINDS:
        cluster[1].sh(f"echo 0 > files/{kind}")
    for _ in range(PARTS):
        cluster.extend()
        with ThreadPoolExecutor() as pool:
            list(pool.map(count, KINDS))
    for kind in KINDS:
        assert {node.sh(f"cat files/{kind}").strip() for node in cluster} == {str(3 * TIMES)}, kind


def test_three_hosts_write_to_one_sqlite_database(cluster: Cluster) -> None:
    tables = "create table counter (n); insert into counter values (0); create table log (x)"
    make = f"import sqlite3; sqlite3.connect('files/db').executescript('{tables}')"
    cluster[1].sh(f'{shlex.quote(sys.executable)} -c "{make}"')
    parts, transactions = sized(1, long=5), sized(6, long=10)  # of each host in each part
    for _ in range(parts):
        cluster.extend()
        everywhere(cluster, "sqlite", "files/db", str(transactions))
    queries = "'select n from counter', 'select count(*) from log', 'pragma integrity_check'"
    shown = f"*[c.execute(query).fetchone()[0] for query in ({queries})]"
    look = f"import sqlite3; c = sqlite3.connect('files/db'); print({shown})"
    total = len(cluster) * parts * transactions
    for node in cluster:
        assert node.sh(f'{shlex.quote(sys.executable)} -c "{look}"') == f"{total} {total} ok\n"


def test_of_three_cron_jobs_one_runs(cluster: Cluster) -> None:
    cluster[1].sh("touch files/lock files/ran")
    # The winner keeps the lock until each of the three has either run or given up.
    work = "echo ran >> files/ran; until [ $(wc -l < files/ran) = 3 ]; do sleep 0.1; done"
    job = f"flock -n files/lock -c '{work}' || echo refused >> files/ran"
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda node: node.sh(job), cluster))
    assert cluster[1].sh("sort files/ran") == "ran\nrefused\nrefused\n"
    # Those that wait come one after the other.
    with ThreadPoolExecutor() as pool:
        job = "flock files/lock -c 'test ! -e files/busy; touch files/busy; sleep 0.1; rm files/busy'"
        list(pool.map(lambda node: node.sh(job), [*cluster] * 3))


def test_a_killed_holder_and_an_interrupted_waiter_leave_nothing_behind(cluster: Cluster) -> None:
    first, second, third = cluster
    member = cluster.living[-1]
    first.sh("echo 0 > files/f")
    with running(first, "hold", "flock", "files/f") as holder:
        assert says(holder) == "locked"
        assert not is_free(second)
        member.catch_up()
        shown = member.sh("cat cluster/locks")
        assert "flock  exclusive  all" in shown
        # A client's lock is shown as its member's, without a process.
        host, pid = (first.served_by, 0) if isinstance(first, FleetClient) else (first, holder.pid)
        pid = 0 if IS_HIDDEN else pid
        assert shown.splitlines()[1].split()[1:3] == [f"n{host.number}", str(pid)]
        # SIGTERM, as timeout(1) sends it, while it waits.
        assert second.sh("timeout 1 flock files/f true || echo $?") == "124\n"
        cluster.wait_for(lambda: "waits" not in member.sh("cat cluster/locks"))
        holder.kill()
        holder.wait()
        assert third.sh("flock files/f echo mine") == "mine\n"
    cluster.wait_for(lambda: not member.sh("cat cluster/locks"))


def test_a_kept_lock_takes_no_commits_and_other_hosts_meet_only_what_is_held(cluster: Cluster) -> None:
    first, second, _ = cluster
    member = cluster.living[-1]
    first.sh("touch files/f")
    before = member.call("status")["revision"]
    with running(first, "keep", "files/f") as holder:
        assert says(holder) == "kept"
        assert member.call("status")["revision"] - before < 200
        assert is_free(second)
        assert says(holder, "lock") == "done"
        member.catch_up()
        assert "held   flock  exclusive  all" in member.sh("cat cluster/locks")
        assert not is_free(second)
        assert says(holder, "unlock") == "done"
        assert is_free(second)


def test_a_key_is_locked_as_a_file_is(cluster: Cluster) -> None:
    first, second, _ = cluster
    first.sh("echo 0 > kv/f")
    with running(first, "hold", "flock", "kv/f") as holder:
        assert says(holder) == "locked"
        assert not is_free(second, "kv/f")
        members = [host for host in cluster if not isinstance(host, FleetClient)]  # they have cluster/
        for member in members:
            assert member.sh("find kv -inum $(awk 'NR == 2 { print $1 }' cluster/locks)") == "kv/f\n"
        assert len({member.sh("stat -c %i kv/f") for member in members}) <= 1
    cluster.wait_for(lambda: is_free(second, "kv/f"))


def test_processes_of_two_hosts_that_wait_for_each_other(cluster: Cluster) -> None:
    first, second, _ = cluster
    first.sh("touch files/a files/b")
    with (
        running(first, "circle", "files/a", "files/b") as one,
        running(second, "circle", "files/b", "files/a") as two,
    ):
        assert says(one) == says(two) == "locked"
        with ThreadPoolExecutor() as pool:
            said = list(pool.map(lambda process: says(process, "go"), (one, two)))
    assert sorted(said) == [errno.errorcode[errno.EDEADLK], "both"]


def test_the_locks_and_nameless_files_of_a_killed_daemon_end_with_its_session(cluster: Cluster) -> None:
    first, second, _ = cluster
    assert wait_for(lambda: orphans(second) == 0, ORPHANS_S)  # of other tests
    second.sh("echo 0 > files/f; echo held > files/held")
    script = "def steps(): yield os.read(os.open('held', os.O_RDWR), 100)"
    with running(first, "hold", "fcntl", "files/f") as holder, holding(first, script) as step:
        assert says(holder) == "locked"
        assert step() == "b'held\\n'"
        second.sh("rm files/held")
        pause(4)
        assert orphans(second) == 1
        first.kill()
        with running(second, "hold", "fcntl", "files/f") as waiter:
            assert says(waiter) == "locked"
        if isinstance(first, FleetClient):  # its session lasts for days
            assert orphans(second) == 1
            first.served_by.aspen("client", "evict", first.name)
        assert wait_for(lambda: orphans(second) == 0, ORPHANS_S)


def test_a_host_that_was_cut_off_can_not_write_under_the_lock_that_it_had(cluster: Cluster) -> None:
    first, second, third = cluster
    first.sh("echo 0 > files/f")
    with running(first, "hold", "flock", "files/f") as holder:
        assert says(holder) == "locked"
        assert says(holder, "1") == "written"
        cluster.isolate(first)
        print("late", file=holder.stdin, flush=True)  # this write waits for the end of the cut
        with running(second, "hold", "flock", "files/f") as other:
            assert says(other) == "locked"
            assert says(other, "2") == "written"
            cluster.mend()
            assert says(holder) == "EIO"
            cluster.wait_healthy()
            cluster.wait_for(lambda: says(holder, "later") == "EIO")
            assert third.sh("cat files/f") == "2\n"
            assert says(other, "3") == "written"
        assert says(holder, "later") == "EIO"
        assert says(holder, "0") == "EIO"  # ftruncate(2)
        for command in ("echo late >> files/f", "echo late > files/f"):  # as a child of flock(1)
            assert first.sh(f"({command}) 2>/dev/null || echo refused") == "refused\n"
    assert first.sh("cat files/f") == "3\n"
    assert first.sh("flock files/f -c 'echo 4 > files/f'; cat files/f") == "4\n"


def test_a_node_alone_with_a_network_locks_as_a_local_disk() -> None:
    """It keeps them in memory; what else is in tests/mount/posix runs with ASPEN_TEST_NODES=3."""
    tests = "tests/mount/posix/test_locks.py"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-n0", "-p", "no:cacheprovider", tests],
        cwd=ROOT,
        env={**os.environ, "ASPEN_TEST_NODES": "1"},
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert done.returncode == 0, done.stdout[-5000:]


def test_a_node_without_a_network_shares_the_locks_that_it_holds_when_another_joins(
    own_cluster: Cluster,
) -> None:
    first, second, _ = own_cluster
    first.start("create").sh("touch files/f")
    in_other_tree = "flock cluster/status flock -n -E 9 cluster/status true 2>&1 || echo $?"
    assert first.sh(in_other_tree) == first.sh(in_other_tree) == "9\n"
    listen = ["--listen", first.network.listen(1), "--advertise", first.network.advertise(1)]
    with running(first, "hold", "flock", "files/f") as holder:
        assert says(holder) == "locked"
        second.join(first.aspen("ticket", "create", "--quiet", *listen).decode().strip())
        assert not is_free(second)
    second.sh("flock files/f true")
    assert "No locks available" in first.sh(in_other_tree)
