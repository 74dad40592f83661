"""Mounts, caches and inotify watches outlast the removal or replacement of what they show."""

import os
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.machine import require
from tests.support.mount import losses
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.watching import Watcher
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
PATHS = "files/cached", "files/watched", "kv/watched"


@pytest.fixture(scope="module")
def hosts():
    require("tracing")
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
    assert wait_for(here.exists, DEADLINE_S)
    assert here.read_text() == "old\n"
    member.sh("mv files/cached files/former")
    assert wait_for(lambda: "is missing" in str(client.call("status")["warnings"]), DEADLINE_S)
    calls = client.figure("calls_total")
    wait_for(lambda: client.figure("calls_total") > calls + 2, 2)  # time for a refresh of its cache
    member.sh("mv files/next files/cached")
    assert wait_for(here.exists, DEADLINE_S)
    assert here.read_text() == "new\n"


def test_a_client_is_not_pinned_to_an_iroh_key_that_no_member_has(hosts):
    said = hosts[0].refused("client", "add", "site", "typo", "--address", f"iroh:{'a' * 64}@127.0.0.1:7420")
    assert "no member has this Iroh key" in said
    assert "typo" not in str(hosts[0].call("client.list"))


def test_a_client_shows_a_mounted_directory_that_is_made_again(hosts):
    member = hosts[0]
    member.sh("mkdir -p files/app/sub")
    line = make_export(member, "app", "files/app")
    with closing(ClientHost(1, member.network)) as host:
        host.attach(line, "--subtree", "/files/app/sub")
        assert host.sh("ls") == ""
        member.sh("cd files/app; rmdir sub; mkdir sub; echo new > sub/f")
        assert wait_for(lambda: os.path.exists(host.mountpoint / "f"), DEADLINE_S)
        assert host.sh("touch g; ls") == "f\ng\n"


@long_only
def test_attach_warns_of_hidden_files_and_refuses_options_without_effect(hosts):
    line = make_export(hosts[0], "warned", "files").encode()
    with closing(ClientHost(1, hosts[0].network)) as host:
        host.attach(line.decode()).stop()
        (host.mountpoint / "mine").touch()
        command = str(BIN / "aspen"), "attach", str(host.mountpoint), "--file", host.credentials_file
        command += "-o", f"state_dir={host.state},noatime"
        assert b"is not empty" in host.run(*command, stdin=line).stderr
        assert b"credentials are saved" in host.run(*command, stdin=line).stdout
        for more in (("-o", "ro"), ("--subtree", "/files")):
            refused = host.run(*command, *more, stdin=line, check=False)
            assert (refused.returncode, b"unmount it first" in refused.stderr) == (1, True)
        host.attach(line.decode())


@long_only
def test_an_outage_shows_the_new_target_of_a_symbolic_link(hosts):
    member, client = hosts
    top, size = client.mountpoint / "files/cached", 500_000
    deploy = "cd files/cached; mkdir {0}a {0}b; truncate -s {1} {0}a/f {0}b/f; "
    deploy += f"ln -sfn ../cached/{{0}}a relative; ln -sfn {top}/{{0}}b absolute"
    member.sh(deploy.format("old", 1))
    member.sh(deploy.format("new", size).replace(" relative", " r").replace(" absolute", " a"))
    assert wait_for(lambda: "a" in os.listdir(top), DEADLINE_S)
    sent, there = member.figure("clients_sent_bytes_total") + 2 * size, member.mountpoint / "files/cached"
    for link in ("relative", "absolute"):  # each is switched right after its first use
        assert (top / link / "f").read_bytes() == b"\0"
        (there / link[0]).rename(there / link)
    assert wait_for(lambda: member.figure("clients_sent_bytes_total") > sent, DEADLINE_S)
    read = "cat files/cached/relative/f files/cached/absolute/f | wc -c"
    sent = member.figure("clients_sent_bytes_total") + 2 * size
    member.sh(deploy.format("third", size))
    assert wait_for(lambda: member.figure("clients_sent_bytes_total") > sent, DEADLINE_S)
    with losses.reconnecting(client):
        member.pause()
        try:
            assert wait_for(lambda: client.member() is None, DEADLINE_S)
            assert int(client.sh(read)) == 2 * size
        finally:
            member.resume()


@long_only
def test_a_member_shows_a_mounted_directory_that_is_made_again():
    with Cluster(2, network=ProxyNetwork(2)) as cluster:
        whole, part = cluster.start()
        whole.sh("mkdir files/app; touch files/app/old")
        part.stop()
        assert part.start(spec="demo:/files/app").sh("ls") == "old\n"
        whole.sh("cd files; mv app former; rm -r former; mkdir app; touch app/f")
        assert wait_for(lambda: os.path.exists(part.mountpoint / "f"), DEADLINE_S)
        assert part.sh("touch g; ls") == whole.sh("ls files/app") == "f\ng\n"


def test_a_bind_mount_outlasts_the_widening_of_its_export(hosts):
    member, paths = (
        hosts[0],
        ("secrets/secret/ro/web:ro", "secrets/secret/rw/web", "kv/app/web", "files/app/web"),
    )
    member.sh("for d in kv/app files/app; do mkdir -p $d/web; printf pw | tee $d/web/db $d/common; done")
    for name in ("ro/web/db", "ro/common", "rw/web/db", "rw/common"):
        member.aspen("secrets", "put", f"secret/{name}", "value=pw")
    with closing(ClientHost(1, member.network)) as client, ExitStack() as stack:
        client.attach(make_export(member, "volumes", *paths))
        bound = [client.mountpoint / path.removesuffix(":ro") for path in paths]
        held = [os.open(path, os.O_PATH) for path in bound]  # like a bind mount, each keeps only its inode
        for descriptor in held:
            stack.callback(os.close, descriptor)
        client.restart()
        make_export(member, "volumes", *(path.replace("/web", "") for path in paths), "--replace")
        for index, (path, descriptor) in enumerate(zip(bound, held, strict=True)):
            assert wait_for((path.parent / "common").exists, DEADLINE_S)
            volume = Path(f"/proc/self/fd/{descriptor}")
            for place in (path, volume, path, volume)[index % 2 :]:
                assert (os.listdir(place), (place / "db").read_text()) == (["db"], "pw"), path
