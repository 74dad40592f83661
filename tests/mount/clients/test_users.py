"""Several users on one client, with and without an export that trusts them."""

import os
import shlex
import struct
from collections.abc import Iterator
from contextlib import closing

import pytest

from aspenfs.vfs import acl
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
ANN, BOB, EVE, TEAM = 1234, 1235, 1236, 4000
DENIED = "Permission denied"


@pytest.fixture(scope="module")
def member() -> Iterator[Node]:
    with Cluster(1, network=Loopback(1), options="acl") as cluster:
        open_secrets(cluster.start())
        yield cluster[1]


@pytest.fixture
def host(member: Node) -> Iterator[ClientHost]:
    member.extend()
    with closing(ClientHost(1, member.network)) as host:
        yield host


def run(host: ClientHost, uid: int, script: str) -> str:
    """Returns the output and the errors of a user's commands. Ann and Bob are in the team."""
    groups = f"--groups {TEAM}" if uid in (ANN, BOB) else "--clear-groups"
    command = f"setpriv --reuid {uid} --regid {uid} {groups} bash -c {shlex.quote(script)} 2>&1"
    return " ".join(host.sh(command, check=False).split())


def test_a_user_owns_what_it_has_made_also_after_the_next_mount(member: Node, host: ClientHost) -> None:
    places = "files/tmp", "kv/tmp"
    member.sh("install -d -o 1000 -g 1000 -m 1777 files/tmp kv/tmp")
    host.attach(make_export(member, "tmp", *places))
    for place in places:
        assert run(host, ANN, f"cd {place}; umask 077; echo a > f; mkdir d; ln -s f l; cp -p f d") == ""
    host.stop()
    host.start()
    for place in places:
        assert member.sh(f"stat -c %u:%g {place}/f") == "1000:1000\n"
        assert DENIED in run(host, BOB, f"cat {place}/f")
        assert "not permitted" in run(host, BOB, f"rm -f {place}/f")
        assert "not permitted" in run(host, 0, f"chown 0 {place}/f")
        script = f"cd {place}; echo b >> f; chown {ANN}:{ANN} f; cat l d/f; stat -c %u:%g f; rm -r f d l"
        assert run(host, ANN, script) == f"a b a {ANN}:{ANN}"


def test_trusted_users_have_their_own_rights_and_root_has_none(member: Node, host: ClientHost) -> None:
    member.sh(
        f"install -d -o {ANN} -m 700 files/home/ann; install -d -g {TEAM} -m 770 files/home/team kv/team"
    )
    member.aspen("secrets", "put", "secret/home/db", "value=pw")
    host.attach(
        make_export(member, "home", "files/home", "kv/team", "secrets/secret/home", "--trust", "users")
    )
    for place in ("files/home/team", "kv/team"):
        assert (
            run(host, ANN, f"cd {place}; mkdir d; chgrp {TEAM} d; chmod g+s d; umask 7; echo a > d/f") == ""
        )
        assert run(host, BOB, f"cd {place}; echo b >> d/f; cat d/f; ls") == "a b d"
        assert {one.sh(f"stat -c %u:%g {place}/d/f") for one in (member, host)} == {f"{ANN}:{TEAM}\n"}
        for uid in (EVE, 0):
            assert run(host, uid, f"ls {place}; cat {place}/d/f; mkdir {place}/new").count(DENIED) == 3
    assert DENIED in run(host, 65534, "cat secrets/secret/home/db")
    assert run(host, 0, "cat secrets/secret/home/db") == "pw"

    unnamed = "import os; print(os.fstat(os.open('files/home/ann', os.O_TMPFILE | os.O_RDWR)).st_uid)"
    assert run(host, ANN, f'/usr/bin/python3 -ISc "{unnamed}"; echo a > files/home/ann/f') == str(ANN)

    member.sh(f"install -d -g {TEAM} files/home/acl; echo a > files/home/acl/f")
    entries = (acl.USER_OBJ, 7), (acl.USER, 5), (acl.GROUP_OBJ, 0), (acl.MASK, 5), (acl.OTHER, 0)
    packed = b"".join(struct.pack("<HHi", tag, bits, EVE if tag == acl.USER else -1) for tag, bits in entries)
    os.setxattr(member.mountpoint / "files/home/acl", acl.ACCESS, b"\2\0\0\0" + packed)
    assert run(host, EVE, "cat files/home/acl/f") == "a"
    assert DENIED in run(host, BOB, "cat files/home/acl/f")
