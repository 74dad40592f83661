"""`aspen kv forget` on real members: one key's password goes, and everybody else keeps the undo."""

import json
import re
import shlex
from contextlib import closing

import pytest

from aspenfs.state_machine import levels
from tests.support.mount import users
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import Mount
from tools.harness.fixtures import Loopback

SMALL_LOG = True
ANN, BOB = 4001, 4002


@pytest.fixture(scope="module")
def shared():
    with Cluster(3, network=Loopback(3)) as cluster:
        cluster.start().wait_for(lambda: cluster[2].call("status")["feature_level"] >= levels.ERASED_VERSIONS)
        yield cluster


@pytest.fixture
def cluster(shared):
    shared.extend()
    return shared


def as_user(node, uid, script):
    """Runs a script in the mount. Returns all that it has printed, and its exit code."""
    words = ["setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "bash", "-c", script]
    if script.startswith("aspen "):
        words = [*users.aspen_as(uid), *script.split()[1:]]
    command = shlex.join(words)
    return node.sh(f"{command} 2>&1 && echo exit 0 || echo exit $?")


def revision_of(node, key):
    return json.loads(node.aspen("kv", "get", "--json", key))["mod_revision"]


def test_an_editors_password_is_erased_on_all_members_and_others_keep_their_undo(cluster):
    node, other, absent = cluster
    node.sh(f"install -d -o {ANN} kv/ann; install -d -o {BOB} kv/bob")
    as_user(node, BOB, "echo port=80 > kv/bob/conf; chmod 640 kv/bob/conf")
    as_user(node, ANN, "echo user=ann > kv/ann/conf; echo 1 > kv/ann/count")
    good = revision_of(node, "ann/count") + 1
    node.aspen("snapshot", "create", "clean")
    as_user(node, BOB, "mv kv/bob/conf kv/bob/old")
    as_user(node, ANN, "cd kv/ann; echo hunter2 > .conf.swp; sed -i s/ann/hunter2/ conf; rm .conf.swp")
    pasted = revision_of(node, "ann/conf")
    node.aspen("snapshot", "create", "dirty")
    as_user(node, ANN, "cd kv/ann; echo 2 > count; mv conf conf~; echo user=ann > conf; rm conf~")
    absent.catch_up()
    absent.kill()
    cluster.wait_leader(but=absent)

    planned = json.loads(other.aspen("kv", "forget", "ann/conf", "--dry-run", "--json"))
    swap, conf, backup, temporary = [one["key"] for one in planned["erased"]]
    assert (swap, conf, backup, temporary[:7]) == ("ann/.conf.swp", "ann/conf", "ann/conf~", "ann/sed")
    assert b"hunter2" in node.aspen("kv", "history", "ann/conf")
    said = other.aspen("kv", "forget", "ann/conf").decode()
    assert "`aspen snapshot delete` them: dirty\n" in said

    absent.start()
    cluster.wait_healthy()
    for member in cluster:
        assert b"hunter2" not in member.aspen("kv", "history", "--prefix", "")
        assert set(member.sh("cat .kv-history/ann/conf/*").split()) == {"user=ann"}
        assert "erased" in member.refused("kv", "get", "ann/conf", "--revision", str(pasted))
        assert "erased" in member.refused("kv", "ls", "--long", "ann/", "--revision", str(pasted))
        assert "can begin at" in member.refused("kv", "watch", "ann/", "--from-revision", str(good))
    assert b"the same state" in node.aspen("check", "--cluster")
    changes = node.aspen("changes", "--all").decode()
    assert "the value was erased later" in changes
    assert "erased the earlier values of the key ann/conf" in node.aspen("changes").decode()

    for target in ("", f"--revision {pasted}", f"--before {pasted + 1} --force"):
        assert "was erased" in node.sh(f"! aspen kv rollback ann/conf {target} 2>&1")
    assert "--keep" in node.refused("kv", "rollback", "ann/", "--before", str(pasted + 1))
    assert node.sh("cat kv/ann/conf kv/ann/count") == "user=ann\n2\n"
    assert as_user(node, BOB, f"aspen kv rollback bob/ --before {good}").endswith("exit 0\n")
    assert as_user(node, ANN, f"aspen kv rollback ann/ --before {good}").endswith("exit 0\n")
    assert node.sh("ls kv/bob; cat kv/ann/conf kv/ann/count") == "conf\nuser=ann\n1\n"
    assert node.sh("cat .snapshots/dirty/kv/ann/conf") == "user=hunter2\n"


def test_a_new_member_and_a_restored_cluster_lack_the_value_too():
    with Cluster(2, network=Loopback(2)) as cluster, closing(Mount()) as restored:
        first, second = cluster
        first.init()
        first.sh("echo hunter2 > kv/conf; echo clean > kv/conf")
        pasted = str(revision_of(first, "conf") - 1)
        first.aspen("kv", "forget", "conf")
        first.aspen("backup", str(first.base / "archive"))
        second.join(cluster.ticket())
        cluster.wait_healthy()
        assert "erased" in second.refused("kv", "get", "conf", "--revision", pasted)
        assert b"the same state" in second.aspen("check", "--cluster")
        restored.aspen("restore", str(first.base / "archive"), "--name", "restored")
        restored.start(spec="restored")
        assert b"hunter2" not in restored.aspen("kv", "history", "conf")
        assert b"clean" in restored.aspen("check")


def test_an_owner_is_told_what_hides_the_value_and_that_works(cluster):
    node = cluster[1]
    node.sh(f"install -d -o {ANN} kv/app")
    as_user(node, ANN, "echo hunter2 > kv/app/conf; echo clean > kv/app/conf")
    for command in ("forget", "history --erase"):
        said = as_user(node, ANN, f"aspen kv {command} app/conf")
        assert "`chmod 600 kv/app/conf`" in said
        assert said.endswith("exit 1\n")
    readings = "aspen kv history app/conf", "cat .kv-history/app/conf/*"
    assert all("hunter2" in as_user(node, BOB, reading) for reading in readings)
    as_user(node, ANN, "chmod 600 kv/app/conf")
    assert not any("hunter2" in as_user(node, BOB, reading) for reading in readings)


def test_a_key_that_still_has_the_value_is_named_and_a_typo_fails(cluster):
    node = cluster[1]
    node.sh("mkdir kv/moved; cd kv/moved; echo hunter2 > conf; sed -i.bak s/hunter2/clean/ conf")
    assert b"delete and forget them: moved/conf.bak\n" in node.aspen("kv", "forget", "moved/conf")
    assert b"has no earlier value" in node.aspen("kv", "forget", "moved/conf")
    assert "no such key, now or in the history" in node.refused("kv", "forget", "moved/cnof")


def test_a_replay_of_events_fails_at_an_erased_value_and_can_go_on_after_it(cluster):
    node = cluster[1]
    node.aspen("hook", "put", "keeps-the-journal", "--on", "kv.expired", "--shell", "true")
    node.sh("aspen watch kv/tick --count 1 & while kill -0 $!; do echo 1 > kv/tick; sleep 0.1; done")
    first = revision_of(node, "tick") + 1
    node.sh("echo before > kv/replayed-too; echo hunter2 > kv/replayed; echo clean > kv/replayed")
    replay = f"aspen watch kv/replayed --json --from-revision {first} --count 3"
    assert "hunter2" in node.sh(replay)
    node.aspen("kv", "forget", "replayed")

    event, _, failure = node.sh(f"! {replay} 2>&1").partition("\n")
    assert json.loads(event)["data"]["value"] == "before\n"
    assert "a value that was erased" in failure
    next_revision = re.search(r"--from-revision (\d+)", failure)[1]
    resumed = node.sh(f"aspen watch kv/replayed --json --from-revision {next_revision} --count 1")
    assert json.loads(resumed)["data"]["value"] == "clean\n"
