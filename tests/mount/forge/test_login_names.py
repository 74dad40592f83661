"""A login's name in a repository's roles or rules matches nobody, and the command that stores it says so."""

import json

from tests.support.mount.clusters import Cluster

SMALL_LOG = True
POLICY = b'readers = ["*"]\nwriters = []\nadmins = ["root"]\nreporters = ["userpass:ann"]\n'
WARNING = (
    "aspen: warning: userpass:ann matches no login: write the name of the person's identity instead, such as "
    "ann; `aspen identity show userpass:ann` prints it"
)


def warnings(node, command):
    done = node.run("aspen", "forge", *command.split(), stdin=POLICY)
    return [line for line in done.stderr.decode().splitlines() if "warning" in line]


def test_a_login_among_the_people_is_stored_as_given_with_a_warning():
    with Cluster(1) as (node,):
        node.start("create")
        node.run("git", "init", "--bare", source := str(node.base / "source.git"))
        for command in (
            "create r --reader userpass:ann",
            f"import {source} copy --writer userpass:ann",
            f"import {source} ruled --policy -",
            "set r --reader * --protect main=userpass:ann",
            "set r --protect main= --approvals 1 --reviewer userpass:ann",
            "policy r -",
            "set r --writer userpass:ann --json",
        ):
            assert warnings(node, command) == [WARNING], command
        assert json.loads(node.aspen("forge", "show", "r", "--json"))["writers"] == ["userpass:ann"]
        for command in (
            "set r --description other",
            "policy r",
            "create s --writer ann --writer approle:ci --writer @policy:deploy",
            "set s --protect main --check lint:python",
        ):
            assert not warnings(node, command), command
