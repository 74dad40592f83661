"""Topics on three real nodes."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import Any

import pytest

from aspenfs.client.connection import ControlClient
from tests.support.mount.clusters import Cluster, Node

SMALL_LOG = True

pytestmark = pytest.mark.mount


def connect(node: Node) -> ControlClient:
    return ControlClient(str(node.state / "ctl.sock"))


def test_large_message_that_one_host_never_acknowledges_goes_to_another(cluster: Cluster) -> None:
    group: dict[str, Any] = {"topic": "large", "group": "g"}
    payload = bytes(range(251)) * 9_000
    with connect(cluster[1]) as one, connect(cluster[2]) as two, connect(cluster[3]) as three:
        one.call("topic.create", topic="large")
        two.call("topic.create_group", **group, timeout_ms=600_000)
        three.call("topic.publish", topic="large", messages=[{"payload": payload}])
        (first,) = one.call("topic.receive", **group).items
        assert two.call("topic.receive", **group).items == []
        one.call("topic.configure_group", **group, timeout_ms=100)
        one.call("topic.extend", **group, ids=[first["id"]])
        one.call("topic.configure_group", **group, timeout_ms=600_000)
        (second,) = two.call("topic.receive", **group, wait_ms=25_000).items
        assert b"".join(two.call("topic.download", upload=second["upload"]).items) == payload
        assert one.call("topic.ack", **group, ids=[first["id"], second["id"]]).result == [first["id"]]
        cluster[2].aspen("check")
        three.call("topic.delete", topic="large")


def test_publishers_on_all_hosts_get_dense_offsets(cluster: Cluster) -> None:
    def publish(number: int) -> dict[int, bytes]:
        placed = {}
        with connect(cluster[number % 3 + 1]) as client:
            for payload in (b"%d.%d" % (number, count) for count in range(10)):
                answer = client.call("topic.publish", topic="dense", messages=[{"payload": payload}])
                placed[answer.result["places"][0][1]] = payload
        return placed

    with connect(cluster[2]) as client, ThreadPoolExecutor(12) as threads:
        client.call("topic.create", topic="dense")
        placed = {at: payload for some in threads.map(publish, range(12)) for at, payload in some.items()}
        read = client.call("topic.read", topic="dense", offsets=[0], limit=1000).result
        assert [one["payload"] for one in read] == [placed[offset] for offset in range(120)]
        client.call("topic.delete", topic="dense")


@contextmanager
def shell(node: Node) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        ["bash"],
        cwd=node.mountpoint / "files",
        env={**os.environ, **node.environment},
        text=True,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def typed(process: subprocess.Popen[str], command: str) -> str:
    assert process.stdout is not None
    print(f"{command}\necho ended $?", file=process.stdin, flush=True)
    printed = ""
    while (line := process.stdout.readline()) and not line.startswith("ended "):
        printed += line
    assert line == "ended 0\n", (command, printed)
    return printed


# Host a is the leader. Job 13 fails until its cause is removed.
POOL = """
a$ mkdir done && touch broken-13
a$ echo 'n=$(cat); sleep 0.1; test ! -e broken-$n && touch done/$n' > job.sh
a$ aspen topic create jobs --max-age 7d
a$ aspen topic group create jobs pool --timeout 2s
a$ seq 40 | aspen topic publish jobs
b$ aspen topic consume jobs --group pool --exec 'sh job.sh' --retry-delay 50ms --follow &
c$ aspen topic consume jobs --group pool --exec 'sh job.sh' --retry-delay 50ms --workers 2 &
b$ until test -e done/5; do sleep 0.1; done; kill -9 $!
a$ kill -9 $(cat /var/lib/aspenfs/{keeper,daemon}.pid)
c$ wait $!; ls done | wc -l
39
c$ aspen topic groups jobs
GROUP  MODE       TIMEOUT  MEMBERS  LEASED  LAG  DEAD  SKIPPED
pool   competing  2s       0        0       0    1     0
c$ aspen topic dead jobs pool
13
b$ rm broken-13 && aspen topic redrive jobs pool
redriven: 1
b$ aspen topic consume jobs --group pool --exec 'sh job.sh'; ls done | wc -l
40
"""


def test_a_pool_loses_no_job_when_a_worker_and_the_leader_die(cluster: Cluster) -> None:
    steps = re.findall(r"([abc])\$ (.*)\n((?:(?![abc]\$ ).*\n)*)", POOL)
    assert len(steps) > 10
    leader = cluster.wait_leader()
    hosts = dict(zip("abc", sorted(cluster, key=lambda node: node is not leader), strict=True))
    with ExitStack() as stack:
        shells = {name: stack.enter_context(shell(node)) for name, node in hosts.items()}
        for host, command, expected in steps:
            if "{keeper,daemon}.pid" in command:
                hosts[host].kill()
            else:
                assert typed(shells[host], command) == expected, command
    with connect(hosts["b"]) as client:
        for topic in ("jobs", "jobs.pool.dead"):
            client.call("topic.delete", topic=topic)
