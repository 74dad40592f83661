"""`aspen lock` and `aspen election` on three nodes."""

import json
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.jobs import kept_on
from tests.support.mount.mounting import BIN, alive
from tests.support.waiting import DEADLINE_S

SMALL_LOG = True

Start = Callable[..., Any]
HOLD = ("--", "sh", "-c", "echo $ASPEN_LOCK_TOKEN; read line; exit 7")


@pytest.fixture
def start(cluster: Cluster) -> Iterator[Start]:
    processes = []

    def start(node: Node, *arguments: str) -> Any:
        pipes: Any = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        environment = {**os.environ, **node.environment}
        processes.append(subprocess.Popen([BIN / "aspen", *arguments], env=environment, text=True, **pipes))
        return processes[-1]

    yield start
    for process in processes:
        with process:
            process.kill()


def claims(node: Node, prefix: bytes = b"locks/") -> Any:
    return node.call("kv.range", start=prefix, end=prefix + b"\xff", timeout_s=30)["count"]


def test_waiters_are_served_in_order_across_the_death_of_the_leader(cluster: Cluster, start: Start) -> None:
    leader = cluster.wait_leader()
    one, other = (node for node in cluster if node is not leader)
    queue = []
    for node in (leader, one, other, one):
        queue.append(start(node, "lock", "job", "--ttl", "5m", *HOLD))
        cluster.wait_for(lambda: claims(one) == len(queue))
    impatient = queue.pop(1)
    impatient.terminate()
    assert impatient.wait(60) == 128 + signal.SIGTERM
    leader.kill()
    cluster.wait_leader(but=leader)
    cluster.revive()
    cluster.wait_healthy()
    tokens = []
    for holder in queue:
        tokens.append(int(holder.stdout.readline()))
        refused = start(other, "lock", "job", "--timeout", "0", "--", "echo", "ran")
        out, err = refused.communicate(timeout=DEADLINE_S)
        assert (refused.returncode, out) == (124, "")
        assert f"held by pid {holder.pid} " in err
        holder.communicate("\n", timeout=DEADLINE_S)
        assert holder.returncode == 7
    assert tokens == sorted(set(tokens))
    assert claims(one) == 0


def test_signals_reach_the_command_and_longer_names_are_other_locks(cluster: Cluster, start: Start) -> None:
    holder = start(cluster[1], "lock", "db/a", "--ttl", "5m", *HOLD)
    holder.stdout.readline()
    assert start(cluster[2], "lock", "db", "--timeout", "0", "--", "/no/such").wait(60) == 127
    holder.send_signal(signal.SIGUSR1)
    assert holder.wait(60) == 128 + signal.SIGUSR1
    assert claims(cluster[2]) == 0


def test_a_holder_without_its_daemon_ends_even_detached_and_stubborn_processes(
    cluster: Cluster, start: Start
) -> None:
    script = "trap '' TERM; (setsid sleep 100 & echo $!); read line"
    holder = start(cluster[1], "lock", "job", "--ttl", "6s", "--", "sh", "-c", script)
    detached = int(holder.stdout.readline())
    cluster[1].kill()
    assert holder.wait(60) == 125
    cluster.wait_for(lambda: not alive(detached))
    assert "lost the lock job" in holder.stderr.read()
    cluster.wait_leader(60)
    assert cluster[2].aspen("lock", "job", "--", "echo", "next") == b"next\n"


def test_the_waiting_writes_of_a_job_whose_lock_has_expired_are_kept_and_those_of_others_land(
    cluster: Cluster,
) -> None:
    node = next(one for one in cluster if one is not cluster.wait_leader())
    lock = f"{BIN / 'aspen'} lock --ttl 6s"
    # This value is stored at its last close, which follows the release.
    node.sh(f"{lock} first -- echo first > kv/report")
    assert node.sh("cat kv/report") == "first\n"
    waits = "echo >&3; read line"
    scripts = [
        f"{lock} log -- sh -c 'echo OLD-1; {waits}; echo OLD-2' >> files/log 2>&1",
        f"{lock} file -- timeout 300 sh -c 'exec > files/report; {waits}; echo OLD'",  # in another group
        f"{lock} key -- sh -c 'exec >> kv/report; {waits}; echo OLD'",
        f"exec >> files/script 2>&1; {lock} script -- sh -c '{waits}; sleep 300'; echo exit $?",
        f"exec >> files/unrelated; {waits}; echo late",
    ]
    jobs = [
        subprocess.Popen(
            ["sh", "-c", f"exec 3>&1; {script}"],
            cwd=node.mountpoint,
            env={**os.environ, **node.environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            process_group=0,
        )
        for script in scripts
    ]
    node.left.extend(jobs)
    assert [job.stdout.readline() for job in jobs] == [b"\n"] * len(jobs)
    node.sh("sync files/log")
    cluster.isolate(node)
    for job in jobs:
        os.write(job.stdin.fileno(), b"\n")
    other = cluster.wait_leader(but=node)
    cluster.wait_for(lambda: claims(other) == 0)
    other.sh("echo NEW >> files/log; echo NEW-complete > files/report; echo NEW > kv/report")
    cluster.mend()
    for job in jobs:
        job.communicate(timeout=DEADLINE_S)
    assert other.sh("cat files/log files/report kv/report files/unrelated").split() == [
        *("OLD-1", "NEW", "NEW-complete", "NEW", "late")
    ]
    assert [job.returncode for job in jobs] == [125, 125, 125, 0, 0]
    logged = other.sh("cat files/script")
    assert "lost the lock script" in logged
    assert logged.endswith("exit 125\n")
    cluster.wait_for(lambda: sum("OLD" in content for content in kept_on(node).values()) == 3)


def test_observers_see_each_leader(cluster: Cluster, start: Start) -> None:
    observer = start(cluster[3], "election", "observe", "web")
    assert observer.stdout.readline() == "\n"
    first = start(cluster[1], "election", "campaign", "web", "a:80", "--ttl", "5m", *HOLD)
    token = int(first.stdout.readline())
    second = start(cluster[2], "election", "campaign", "web", "b:80", "--ttl", "5m")
    cluster.wait_for(lambda: claims(cluster[3], b"elections/") == 2)
    leader = json.loads(cluster[3].aspen("election", "leader", "web", "--json"))
    assert (leader["value"], leader["token"]) == ("a:80", token)
    cluster[3].call("lease.revoke", lease=leader["lease"], timeout_s=30)
    assert first.wait(60) == 125
    assert int(second.stdout.readline()) > token
    second.terminate()
    assert second.wait(60) == 0
    assert [observer.stdout.readline() for _ in range(3)] == ["a:80\n", "b:80\n", "\n"]
    assert "no leader" in cluster[1].refused("election", "leader", "web")
