"""rsync copies from every tree of a client. It opens each directory relative to its parent."""

import os
from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.jumping.sitecustomize import CLOCK
from tests.support.mount.mounting import ROOT
from tools.harness.fixtures import Loopback

pytestmark = pytest.mark.mount
TREES = "files", "kv", "secrets/secret"
TWO_DAYS_NS = 2 * 86_400 * 10**9


@pytest.fixture(scope="module")
def hosts(tmp_path_factory):
    """Yields a member, a client of everything, and one of files/share. The snapshot `old` is two days old."""
    clock = tmp_path_factory.mktemp("clock") / "ahead"
    clock.write_bytes(bytes(8))
    with (
        Cluster(1, network=Loopback(1)) as cluster,
        closing(ClientHost(1, cluster.network)) as whole,
        closing(ClientHost(1, cluster.network)) as share,
    ):
        (member,) = cluster
        for host in member, whole, share:
            host.extra |= {CLOCK: str(clock), "PYTHONPATH": f"{ROOT}/tests/support/mount/jumping:{ROOT}"}
        open_secrets(cluster.start())

        def write_reports(text):
            for tree in TREES:
                member.sh(f"mkdir -p {tree}/share/site/doc; echo {text} > {tree}/share/site/doc/report")

        write_reports("old")
        make_export(member)
        member.aspen("snapshot", "create", "old")
        with clock.open("r+b") as file:
            file.write(TWO_DAYS_NS.to_bytes(8))
        write_reports("new")
        member.aspen("snapshot", "create", "new")
        write_reports("live")
        whole.attach(add_client(member, "all", "whole"))
        share.attach(add_client(member, "all", "share"), "--subtree", "/files/share")
        yield {"member": member, "whole": whole, "share": share}


def list_by_descriptors(top, *names):
    """Lists a directory by the calls of rsync 3.5, for hosts with an older one."""
    descriptors = [os.open(top, os.O_PATH | os.O_DIRECTORY)]
    try:
        for name in names:
            flags = os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW
            descriptors.append(os.open(name, flags, dir_fd=descriptors[-1]))
        descriptors.append(os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=descriptors[-1]))
        return os.listdir(descriptors[-1])
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


@pytest.mark.parametrize(
    ("client", "directory", "report"),
    [
        *(("whole", f"{tree}/share", "live") for tree in TREES),
        ("whole", ".snapshots/new/files/share", "new"),
        ("whole", ".snapshots/new/kv/share", "new"),
        ("whole", ".snapshots/@yesterday/files/share", "old"),
        ("whole", ".snapshots/@yesterday/kv/share", "old"),
        ("share", ".", "live"),
        ("share", ".snapshots/new", "new"),
        ("share", ".snapshots/@yesterday", "old"),
    ],
)
def test_rsync_copies_a_folder(hosts, tmp_path, client, directory, report):
    host = hosts[client]
    host.extend()
    for copy in "first", "cached":
        host.sh(f"rsync -a {host.mountpoint}/{directory}/ {tmp_path}/{copy}/")
        assert (tmp_path / copy / "site/doc/report").read_text() == f"{report}\n"
        assert "report" in list_by_descriptors(host.mountpoint / directory, "site", "doc")


@pytest.mark.parametrize("tree", TREES)
def test_rsync_copies_a_folder_into_the_mount(hosts, tree):
    host = hosts["whole"]
    host.extend()
    host.sh(f"rsync -r .snapshots/@yesterday/files/share/site/ {tree}/restored/")
    assert host.sh(f"cat {tree}/restored/doc/report") == "old\n"


def test_a_snapshots_name_leads_to_the_snapshot_that_has_it_now(hosts, tmp_path):
    host, member = hosts["whole"], hosts["member"]
    for text in "first", "second":
        member.sh(f"mkdir -p files/reused/doc; echo {text} > files/reused/doc/report")
        member.aspen("snapshot", "create", "reused")
        for name in "reused", "@now":
            host.sh(f"rsync -ac .snapshots/{name}/files/reused/ {tmp_path}/{name}/")
            assert (tmp_path / name / "doc/report").read_text() == f"{text}\n"
        member.aspen("snapshot", "delete", "reused")
