"""A client's cache and its inotify watches outlast the moment in which an exported directory is missing."""

from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import WAIT_S, Cluster
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.watching import Watcher
from tests.support.waiting import wait_for

SMALL_LOG = True
PATHS = "files/cached", "files/watched", "kv/watched"


@pytest.fixture(scope="module")
def hosts():
    with Cluster(1, network=ProxyNetwork(1)) as cluster:
        open_secrets(cluster.start())
        cluster[1].sh(f"mkdir {' '.join(PATHS)}")
        paths = (f"{path}:ro" for path in PATHS)
        line = make_export(cluster[1], "site", *paths, "--cached-reads", "--outage-reads=1h")
        with closing(ClientHost(1, cluster.network, "inotify")) as client:
            yield cluster[1], client.attach(line)


@pytest.mark.parametrize("tree", ["files", "kv"])
def test_a_watch_of_an_exported_directory_follows_a_deploy(hosts, tree):
    member, client = hosts
    with Watcher(client.mountpoint / tree, "watched") as watcher:
        for script, event in [
            ("echo 1 > watched/a", "CLOSE_WRITE watched/a"),
            ("mv watched old", "DELETE watched/a"),
            ("mkdir new; echo 2 > new/b; mv new watched", "CLOSE_WRITE watched/b"),
        ]:
            member.sh(f"cd {tree}; {script}")
            assert "DELETE_SELF [watched]" not in watcher.until(event)
    assert client.sh(f"cat {tree}/watched/*") == "2\n"


def test_what_was_asked_for_between_two_renames_is_not_absent_for_ever(hosts):
    member, client = hosts
    here = client.mountpoint / "files/cached/d/index"
    member.sh("cd files; mkdir -p next/d cached/d; echo old > cached/d/index; echo new > next/d/index")
    assert wait_for(here.exists, WAIT_S)
    assert here.read_text() == "old\n"
    member.sh("mv files/cached files/former")
    assert wait_for(lambda: "is missing" in str(client.call("status")["warnings"]), WAIT_S)
    calls = client.figure("calls_total")
    wait_for(lambda: client.figure("calls_total") > calls + 2, 2)  # time for a refresh of its cache
    member.sh("mv files/next files/cached")
    assert wait_for(here.exists, WAIT_S)
    assert here.read_text() == "new\n"
