"""A client through rotations of its token and the CA, a boot before its member, and a long outage."""

import json
from contextlib import closing
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.features.client_mounts.core import credentials
from aspenfs.features.client_mounts.service import dial, link
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import WAIT_S, Cluster
from tests.support.mount.evaluating import Caller
from tests.support.sizes import long_only
from tests.support.waiting import wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def members():
    with Cluster(1, network=Loopback(1)) as cluster:
        open_secrets(cluster.start())
        make_export(cluster[1])
        yield cluster


@pytest.fixture
def member(members):
    members.extend()
    yield members[1]
    members.mend()


@pytest.fixture
def host(member):
    with closing(ClientHost(1, member.network)) as host:
        yield host


def caller_on(host):
    caller = Caller(host.mountpoint / "files", WAIT_S)
    host.left.append(caller.process)
    return caller


def test_a_lock_outlasts_rotations_and_a_restart_with_a_file_that_is_read_only(member, host):
    host.attach(add_client(member, "all", "web"))
    caller = caller_on(host).prepare("f = new('locked')", "flock(f, LOCK_EX)")
    old = next(one["accessor"] for one in member.call("client.list")["clients"] if one["name"] == "web")
    line, before = (
        member.aspen("client", "rotate", "web", "--overlap", "1h", "-q"),
        host.figure("connections_total"),
    )
    Path(host.credentials_file).chmod(0o400)
    Path(host.credentials_file).write_bytes(line)
    assert wait_for(lambda: host.figure("connections_total") > before)
    member.aspen("secrets", "write", "auth/token/revoke-accessor", f"accessor={old}")

    member.aspen("ca", "rotate", "--overlap", "1h")
    trio.run(dial.check, credentials.decode(line))  # as a client that was away
    assert wait_for(lambda: "replaced CA" in str(host.call("status")["warnings"]))
    host.restart()
    assert caller("put(f)", "fsync(f)") == "ok ok"
    assert not member.sh("flock -n files/locked echo free", check=False)


@long_only
@pytest.mark.parametrize("overlap", [(), ("--overlap", "1s")])
def test_after_the_overlap_only_a_client_that_was_connected_knows_the_new_ca(member, host, overlap):
    host.attach(line := add_client(member, "all", f"late{len(overlap)}"))
    Path(host.credentials_file).chmod(0o400)
    member.aspen("ca", "rotate", *overlap)
    assert wait_for(lambda: "replaced CA" in str(host.call("status")["warnings"]))

    def is_shut_out():
        try:
            return trio.run(dial.check, credentials.decode(line.encode()))
        except errors.ForeignCluster:
            return True

    assert wait_for(is_shut_out)
    host.restart()
    host.wait_connected()


@long_only
def test_the_printed_line_for_fstab_mounts_when_the_member_opens(members, member, host):
    line = add_client(member, "all", "early")
    again = "attach", str(host.mountpoint), "--file", host.credentials_file, "-o", f"state_dir={host.state}"
    printed = json.loads(host.attach(line).aspen(*again, "--json", stdin=line.encode()))
    host.stop()
    member.aspen("secrets", "seal")
    try:
        assert "in the background" in host.start(printed["fstab"].split()[3], "demo:/files").said
        assert not host.is_mounted()
    finally:
        open_secrets(members)
    assert wait_for(host.is_mounted)
    host.sh("touch early")


@long_only
def test_a_hard_mount_waits_beyond_the_limit_of_a_soft_one(member, host):
    host.attach(add_client(member, "all", "patient"), "-o", "hard")
    caller = caller_on(host).prepare("listdir()")
    member.pause()
    assert wait_for(lambda: host.member() is None)
    assert not caller.begin("mkdir('patient')").has_result(link.WAIT_S + 3)
    member.resume()
    assert caller.result() == "ok"
