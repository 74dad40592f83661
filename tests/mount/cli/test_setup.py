"""`aspen setup` and what follows it, without systemd. `tools/stress boot` runs the same under the unit."""

import fcntl
import json
import re
import shutil
import sys
from pathlib import Path

import pytest

from aspenfs.host import systemd
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import read_pid
from tests.support.mount.networks import HostNetwork
from tests.support.sizes import long_only
from tests.support.waiting import wait_for

pytestmark = pytest.mark.needs("networks")

# Runs `aspen`, and kills it just before it renames the draft of the file that the first argument names.
KILLED = """
import os, sys
from aspenfs.cli.aspen import main
name = sys.argv.pop(1)
sys.addaudithook(lambda event, at: event == "os.rename" and str(at[1]).endswith(name) and os._exit(137))
main()
"""


@pytest.fixture
def hosts():
    with Cluster(2, network=HostNetwork(2)) as cluster:
        for node in cluster:
            node.extra = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "ASPEN_CONFIGURATION_DIR"), str(node.base))
        yield cluster


def line(node, *words):
    return *words, str(node.mountpoint), *node.addresses, "--no-unit", "--json"


def finish(node, *words):
    made = json.loads(node.aspen(*line(node, *words)))
    node.pid = read_pid(node.state / "daemon.pid")
    return made


def openers(node):
    return node.aspen("secrets", "opener", "ls").decode().split()


def assert_shares_unseal(node, keys):
    node.aspen("secrets", "seal")
    shares = "\n".join(re.findall("# share .*", keys))
    assert b"are open" in node.aspen("secrets", "unseal", stdin=shares.encode())


def test_a_person_clones_from_the_second_host_and_a_repetition_replaces_no_key(hosts):
    a, b = hosts
    (a.base / "demo-keys.txt.new").mkdir()  # so the first shares cannot be written
    assert "nothing is lost" in a.refused(*line(a, "setup", "demo"))
    assert "sealed" in a.refused("secrets", "put", "secret/a", "b=c")
    (a.base / "demo-keys.txt.new").rmdir()
    first = finish(a, "setup", "demo", "--if-missing")
    assert first.pop("changed"), "the interrupted run is finished"
    assert finish(a, "setup", "demo", "--if-missing") == {"changed": False}
    keys = (a.base / "demo-keys.txt").read_text()
    (a.base / "demo-keys.txt").unlink()
    assert finish(a, "setup", "demo") == first | {"keys_file": None}
    assert_shares_unseal(a, keys)

    second = finish(b, "join", ticket := hosts.ticket("--setup"))
    assert finish(b, "join", ticket, "--if-missing") == {"changed": False}
    assert "learner" not in [row["role"] for row in b.call("member.list")["members"]]
    listed = b.aspen("changes").decode()
    assert ("finished the set-up of this member" in listed, "demoted" in listed) == (True, False), listed
    assert (b.state / "backup-recipients").read_text().split() == first["backup_recipients"]
    for host in hosts:
        host.sh("touch files/shared; setfacl -m u:4001:r files/shared")
    assert len(a.aspen("secrets", "opener", "ls").split()) == 2
    ann = json.loads(b.aspen("account", "add", "ann", "--json"))
    assert "a user ann already" in a.refused("account", "add", "ann")
    a.aspen("identity", "link", "bob", "unix:70001")
    assert "the identity bob already exists" in a.refused("account", "add", "bob")
    login, password = ann["login"].split()[1:], ann["password"].encode()
    assert "a different fingerprint" in a.refused(*login[:-1], "0" * 64, stdin=password)
    a.aspen(*login, stdin=password)
    a.extra["ASPEN_ADDRESS"] = second["url"]
    a.aspen("forge", "create", "ann/notes")
    assert "denied" in a.refused("secrets", "read", "secret/data/a")
    clone = "git", "clone", f"{second['url']}/forge/ann/notes.git", f"{a.base}/notes"
    a.run("env", "-u", "GIT_SSL_CAINFO", "no_proxy=*", *clone)


def test_setup_prints_a_command_that_gives_a_user_a_folder(hosts):
    node = hosts[1]
    said = node.aspen("setup", "demo", str(node.mountpoint), *node.addresses, "--no-unit").decode()
    node.pid = read_pid(node.state / "daemon.pid")
    (command,) = re.findall("install -d .*", said)
    node.sh(command.replace("USER", "nobody"))
    node.sh("setpriv --reuid=nobody --regid=65534 --clear-groups mkdir files/nobody/first")


def test_a_revoked_key_is_not_made_an_opener_again(hosts):
    a, _ = hosts
    finish(a, "setup", "demo")
    (revoked,) = a.aspen("secrets", "opener", "ls").decode().split()
    a.aspen("secrets", "opener", "rm", revoked)
    finish(a, "setup", "demo")
    (new,) = a.aspen("secrets", "opener", "ls").decode().split()
    assert new != revoked
    next(a.base.glob("*/unseal.key")).unlink()
    finish(a, "setup", "demo")
    assert new not in openers(a), "a key that was moved away is revoked with its replacement"


@long_only
def test_a_clone_keeps_no_key_of_the_member_that_it_was_made_from(hosts):
    a, b = hosts
    key = Path(finish(a, "setup", "demo")["unseal_file"])
    cloned = b.base / systemd.instance(str(b.mountpoint))
    shutil.copytree(key.parent, cloned)
    (cloned / "unseal.key.00000000.old").write_text("the key of an older backup")
    finish(b, "join", hosts.ticket("--setup"))
    assert sorted(file.name for file in cloned.glob("unseal.key*")) == [
        "unseal.key",
        "unseal.key.00000000.old",
    ]
    assert (cloned / "unseal.key").read_text() != key.read_text()


def test_no_key_unseals_after_a_renamed_host_gives_its_own_up_and_lets_another_join(hosts):
    a, b = hosts
    finish(a, "setup", "demo")
    settings = a.state / "peer.json"
    settings.write_text(settings.read_text().replace('"n1"', '"db1"'))
    a.aspen("setup", "--no-unseal-at-boot")
    a.pid = read_pid(a.state / "daemon.pid")
    assert not openers(a)
    assert finish(b, "join", hosts.ticket("--setup"))["unseal_file"] is None
    assert not openers(a)
    assert not [*b.base.glob("*/unseal.key*")]


@long_only
def test_setup_still_manages_its_key_and_certificate_at_another_mountpoint(hosts):
    a, _ = hosts
    first = finish(a, "setup", "demo")
    a.stop()
    a.mountpoint = a.mountpoint.rename(a.base / "moved")
    assert finish(a, "setup", "demo", "--no-unseal-at-boot")["url"] == first["url"]
    assert not [*a.base.glob("*/unseal.key")]


@long_only
def test_setup_reports_truly_on_key_files_that_it_has_not_written(hosts):
    a, _ = hosts
    finish(a, "setup", "demo")
    shares, own = a.base / "shares", a.base / "own.key"
    shares.write_text("\n".join(re.findall("share .*", (a.base / "demo-keys.txt").read_text())))
    a.aspen("secrets", "opener", "add", "own", str(own))
    a.restart("-o", f"unseal={own}")
    said = " ".join(a.aspen("setup", "--keys", str(shares), "--no-unseal-at-boot").decode().split())
    a.pid = read_pid(a.state / "daemon.pid")
    assert ("but not the key of the backups" in said, f"{own} stays" in said) == (True, True)


@long_only
def test_a_removed_host_is_led_back_and_gets_a_new_key(hosts):
    a, b = hosts
    finish(a, "setup", "demo")
    joined = finish(b, "join", hosts.ticket("--setup"))
    (revoked,) = (name for name in openers(a) if name.startswith("n2-"))
    a.aspen("member", "remove", str(joined["node"]))
    assert wait_for(lambda: revoked not in openers(a), 60)
    ticket = a.aspen("ticket", "create", "--setup", "--quiet").decode().strip()
    assert wait_for(lambda: b"was removed" in b.run("aspen", "status", check=False).stdout, 30)
    assert "was removed" in b.refused(*line(b, "join", ticket))
    b.stop()
    shutil.rmtree(b.state)
    finish(b, "join", ticket)
    assert len({*a.aspen("secrets", "opener", "ls").decode().split()} - {revoked}) == 2


@long_only
def test_setup_and_join_go_on_after_a_kill_at_each_file(hosts):
    def killed(node, names, *words):
        for name in names.split():
            done = node.run(sys.executable, "-c", KILLED, name, *line(node, *words), check=False)
            assert done.returncode == 137, (name, done)
        return finish(node, *words)

    a, b = hosts
    killed(a, "cluster.json peer.json setup.json keys.txt backup-recipients unseal.key", "setup", "demo")
    killed(b, "contacts.json cluster.json unseal.key backup-recipients", "join", hosts.ticket("--setup"))
    b.kill()
    b.start().aspen("secrets", "status")
    assert_shares_unseal(b, (a.base / "demo-keys.txt").read_text())
    assert json.loads(b.aspen("setup", "--no-unseal-at-boot", "--json"))["unseal_file"] is None
    assert len(a.aspen("secrets", "opener", "ls").split()) == 1


@long_only
def test_a_new_node_opens_no_port_and_later_shares_the_locks_that_it_holds(hosts):
    a, b = hosts
    a.start("create")
    assert a.run("ss", "-Hltun").stdout == b""
    with open(a.mountpoint / "files/lock", "w") as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        b.join(hosts.ticket())
        assert b.sh("flock -n -E 9 files/lock true || echo $?") == "9\n"
    b.sh("flock files/lock true")
    hosts.wait_healthy()


@long_only
def test_the_first_host_keeps_its_quorum_if_the_second_does_not_come_back_from_its_setup(hosts):
    a, b = hosts
    finish(a, "setup", "demo")
    words = "join", hosts.ticket("--setup")
    dies = "from aspenfs.cli.setup import steps; steps.replace_daemon = lambda *_: os._exit(137)\nmain()"
    script = KILLED.replace("main()", dies)
    assert b.run(sys.executable, "-c", script, "never", *line(b, *words), check=False).returncode == 137
    b.kill()
    a.aspen("kv", "put", "a", "b")
    finish(b, *words)
    assert "learner" not in [row["role"] for row in b.call("member.list")["members"]]
