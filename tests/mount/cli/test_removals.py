"""A command that replaces a list of people says whom it has removed."""

from tests.support.mount.clusters import Cluster

SMALL_LOG = True
POLICY = b'readers = ["*"]\nwriters = ["bob"]\nadmins = ["dee"]\n'
RESTORE = "to restore the removed protection, run:\n  aspen forge set r --protect refs/heads/main=bob"


def test_only_the_people_who_are_left_out_are_named():
    with Cluster(1) as (node,):
        node.start("create")
        node.call("forge.create", name="r", writers=["ann", "bob", "@ops"])
        node.aspen("topic", "create", "jobs", "--consumer", "nobody")
        for command, removed in (
            ("forge set r --writer bob --protect main=bob,cy", "writers: ann, @ops"),
            ("forge set r --protect main=bob --json", "the pushers of refs/heads/main: cy"),
            ("forge policy r -", f"admins: root\n{RESTORE}"),
            ("topic set jobs --consumer daemon", "consumers: nobody"),
        ):
            done = node.run("aspen", *command.split(), stdin=POLICY)
            assert done.stderr.decode() == f"removed from {removed}\n"
