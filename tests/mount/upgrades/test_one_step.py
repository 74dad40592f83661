"""A running cluster is upgraded by one release at a time. A longer step is refused with advice."""

import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager

import pytest

from aspenfs.host.installation import installed
from aspenfs.host.installation.releases import BOTH_WAYS, OLD_MOUNT
from aspenfs.state_machine import levels
from tests.support.mount import forking, releases
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT, alive, find_keeper, read_pid
from tests.support.mount.networks import usable_network
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
WRITER = """
import sys
with open(sys.argv[1], "wb", buffering=0) as file:
    for line in sys.stdin.buffer:
        file.write(line)
        print("written", flush=True)
"""


@pytest.fixture(scope="module")
def older():
    with closing(releases.TENTH()) as release, forking.serving(release.path):
        yield release


@pytest.fixture(scope="module")
def previous():
    with closing(releases.PREVIOUS()) as release, forking.serving(release.path):
        yield release


@contextmanager
def three_members_and_a_client(release):
    with Cluster(3, network=usable_network(4)) as cluster, closing(ClientHost(4, cluster.network)) as client:
        for host in (*cluster, client):
            release.used_by(host)
        open_secrets(cluster.start())
        client.options = "hard"
        client.attach(make_export(cluster[1]))
        yield cluster, client


def refusal_of_upgrade(host):
    """Returns what `aspen restart` of the code under test says. The old daemon must go on."""
    former = host.environment["PYTHONPATH"]
    releases.upgrade(host)
    said = host.refused("restart")
    host.environment["PYTHONPATH"] = former
    assert read_pid(host.state / "daemon.pid") == host.pid
    return said


def assert_upgraded(cluster):
    cluster.wait_for(lambda: all(node.call("status")["feature_level"] == levels.KNOWN for node in cluster))
    assert len(set(cluster.digests().values())) == 1


@pytest.mark.timeout(600)
def test_a_running_cluster_goes_through_the_previous_release(older, previous):
    with three_members_and_a_client(older) as (cluster, client), ExitStack() as stack:
        first, *others = cluster
        hosts = [*cluster, client]
        logs = [stack.enter_context(open(h.mountpoint / f"files/{h.number}", "wb", 0)) for h in hosts]

        def restart(host):
            for log in logs:
                log.write(b"x")
            host.restart()

        for host in (first, client):
            said = refusal_of_upgrade(host)
            assert "runs release 0.10.0" in said
            assert BOTH_WAYS in said
        previous.used_by(first)
        restart(first)
        assert "level 11, and must reach 12, for which it waits for n2, n3" in refusal_of_upgrade(first)
        for node in others:
            previous.used_by(node)
            restart(node)
        cluster.wait_for(lambda: all(node.call("status")["feature_level"] == 12 for node in cluster))
        client.wait_connected()
        for node in others:  # at least one of them does not serve that client
            assert "older clients are connected: all on " in refusal_of_upgrade(node)
        previous.used_by(client)
        restart(client)
        for host in hosts:
            releases.upgrade(host)
            restart(host)
        stack.close()
        assert first.sh("cat files/[1234]") == "x" * 8 * len(hosts)
        assert_upgraded(cluster)


@pytest.mark.timeout(600)
def test_an_unmounted_host_can_go_back_or_take_all_along_and_a_client_keeps_its_writes(older, previous):
    with (
        three_members_and_a_client(older) as (cluster, client),
        ThreadPoolExecutor() as pool,
        ExitStack() as stack,
    ):
        first, second, third = cluster
        stack.callback(lambda: [node.kill() for node in cluster])  # no start may wait after a failure

        def conditions(node):
            with_pid = read_pid(node.state / "daemon.pid")
            return node.call("status")["conditions"] if with_pid and alive(with_pid) else []

        def advice(node):
            return " ".join(condition["advice"] for condition in conditions(node))

        third.stop()
        releases.upgrade(third)
        refused_start = pool.submit(third.start_refused)
        assert wait_for(lambda: (third.state / "ctl.sock").exists(), DEADLINE_S)
        assert wait_for(lambda: all(BOTH_WAYS in advice(node) for node in cluster), DEADLINE_S)
        assert wait_for(lambda: "waits for n1, n2" in str(conditions(third)), DEADLINE_S)
        problems = {one["name"] for one in conditions(third) if one["severity"] == "problem"}
        assert problems == {"upgrade_unfinished"}
        for node in cluster:
            said = node.aspen("status", check=False).decode()
            assert "member remove" not in said
            assert "recover" not in said
        first.sh("echo meanwhile > files/meanwhile")
        os.kill(read_pid(third.state / "daemon.pid"), signal.SIGTERM)
        refused_start.result()
        older.used_by(third)
        assert third.start().sh("cat files/meanwhile") == "meanwhile\n"

        # A process of its own has the file, since each child of this one would wait to close its copy.
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        writer = subprocess.Popen([sys.executable, "-c", WRITER, client.mountpoint / "files/unsent"], **pipes)
        stack.enter_context(writer)
        stack.callback(client.kill)

        def write(word):
            print(word, file=writer.stdin)
            assert writer.stdout.readline() == "written\n"

        write("before")
        for node in cluster:
            node.stop()
            releases.upgrade(node)
        written = pool.submit(write, "during")
        for started in [pool.submit(node.start) for node in cluster]:
            started.result()
        open_secrets(cluster)
        written.result()
        assert wait_for(lambda: "install 0.11.0 on it" in str(conditions(client)), DEADLINE_S)
        with pytest.raises(OSError, match="not supported"):
            (client.mountpoint / "files/further").write_text("")
        write("refused")
        previous.used_by(client)
        client.restart()
        write("after")
        writer.stdin.close()
        assert writer.wait(DEADLINE_S) == 0
        client.sh("echo > files/further")
        assert second.sh("cat files/unsent").split() == ["before", "during", "refused", "after"]
        assert_upgraded(cluster)

        client.stop()
        older.used_by(client)
        with pytest.raises(AssertionError, match=r"release 0\.10\.0 of this client is too old"):
            client.start()


@long_only
def test_a_mount_of_release_0_4_0_is_not_taken_over_whichever_daemon_serves_it(older):
    """With pip, a crash starts the new code without any command."""
    with closing(releases.Release("0.4.0")) as oldest, Cluster(1) as cluster:
        node = cluster[1]
        installation = node.base / "installation"

        def install(path):
            installation.unlink(missing_ok=True)
            installation.symlink_to(path)

        node.environment["PYTHONPATH"] = str(installation)
        install(oldest.path)
        node.start("create").sh("echo kept > files/kept")
        install(older.path)  # the last release that takes such a mount over
        node.restart()
        install(ROOT)
        assert BOTH_WAYS in node.refused("restart")
        assert node.sh("cat files/kept") == "kept\n"
        keeper = find_keeper(node.state)
        os.kill(node.pid, signal.SIGKILL)
        assert wait_for(lambda: not alive(keeper), DEADLINE_S)
        assert OLD_MOUNT in node.new_log()
        assert node.start().sh("cat files/kept") == "kept\n"
        assert node.call("status")["release"] == installed.release()
