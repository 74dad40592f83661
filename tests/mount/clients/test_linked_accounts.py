"""A mount by login acts as the same account on each member, although `useradd` has numbered them apart."""

import json
from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import read_pid
from tests.support.mount.networks import free_port
from tests.support.portable.member import PASSWORD, Member
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
DENIED = "Permission denied"


def give(node, *, ann=5001, kim=5002, dev=6000, ops=6001):
    """Numbers a member's accounts. Kim is in dev, and Ann in ops."""
    directory = node.base / "accounts"
    directory.mkdir(exist_ok=True)
    users = {"root": 0, "ann": ann, "kim": kim}
    passwd = "".join(f"{name}:x:{uid}:100:::\n" for name, uid in users.items() if uid is not None)
    for name, text in ("passwd", passwd), ("group", f"users:x:100:\ndev:x:{dev}:kim\nops:x:{ops}:ann\n"):
        (directory / "new").write_text(text)
        (directory / "new").replace(directory / name)
    node.extra["ASPEN_ACCOUNTS_DIR"] = str(directory)


def test_a_running_mount_keeps_its_account_as_the_members_numbers_change():
    with Cluster(2, network=Loopback(2)) as cluster, closing(ClientHost(1, cluster.network)) as laptop:
        a, b = cluster
        give(a)
        member = Member(a)
        a.sh("""mkdir files/team; cd files/team
            for name in kim ann dev ops; do echo $name > $name; done
            chown 5002 kim; chown 5001 ann; chgrp 6000 dev; chgrp 6001 ops; chmod 660 *""")
        a.aspen("export", "create", "team", "files/team", "--trust", "login")
        a.aspen("account", "add", "kim", "--same-person", "--password-file", "-", stdin=PASSWORD.encode())
        a.aspen("identity", "group", "export-team", "--policies", "export-team", "--add", "kim")
        a.aspen("identity", "link", "kim", "unix:kim")

        b.extra |= dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "ASPEN_CONFIGURATION_DIR"), str(b.base))
        give(b)
        joining = "join", cluster.ticket("--setup"), str(b.mountpoint), *b.addresses, "--no-unit"
        b.aspen(*joining, "-o", f"http=127.0.0.1:{free_port()}")
        b.pid = read_pid(b.state / "daemon.pid")

        def reads(expected):
            def readable():
                return laptop.sh("cd files/team; cat kim ann dev ops 2> /dev/null", check=False).split()

            assert wait_for(lambda: readable() == expected, DEADLINE_S), readable()

        def reports(node, text):
            return wait_for(lambda: text in json.dumps(node.status()), DEADLINE_S)

        # The member of the login cannot serve Kim, and still gives her the line.
        give(a, ann=5002, kim=5001)
        laptop.extra |= {"HOME": str(laptop.base), "XDG_CONFIG_HOME": str(laptop.base / ".config")}
        login = "login", member.url, "--user", "kim", "--ca-cert", str(member.authority)
        laptop.aspen(*login, stdin=PASSWORD.encode())
        laptop.attach("", "--export", "team")
        reads(["kim", "dev"])
        assert reports(a, "this host has kim with uid 5001")
        assert "admits it on members with its linked" in a.aspen("access", "show", "kim").decode()

        give(a, dev=6001, ops=6000)
        give(b, kim=None)
        reads(["kim"])
        assert reports(b, "lacks that account")
        assert reports(a, "the group dev has gid 6001 on this host, but 6000 is recorded")

        # No member has the account any more, so calls fail and do not wait.
        give(a, kim=5003)
        assert wait_for(lambda: DENIED in laptop.sh("ls files/team 2>&1", check=False), DEADLINE_S)
        a.aspen("identity", "link", "kim", "unix:kim")
        reads(["dev"])
