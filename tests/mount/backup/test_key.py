"""The backups' key in a cluster from `aspen setup`: through a replacement, an upgrade and a recovery."""

import json
import re
import shlex
import shutil
from contextlib import closing

import pytest

from tests.support.mount.clients import ClientHost, make_export
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import ROOT, read_pid
from tests.support.mount.networks import HostNetwork
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
pytestmark = [pytest.mark.needs("networks"), pytest.mark.timeout(400)]


@pytest.fixture
def hosts():
    with Cluster(2, network=HostNetwork(2)) as cluster:
        for node in cluster:
            node.extra = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "ASPEN_CONFIGURATION_DIR"), str(node.base))
        yield cluster


def set_up(node, *words):
    said = node.aspen(*words, str(node.mountpoint), *node.addresses, "--no-unit")
    node.pid = read_pid(node.state / "daemon.pid")
    return " ".join(said.decode().split())


def schedule(node, *words):
    return node.aspen("backup", "schedule", *words).decode()


def schedule_anew(node, *words):
    schedule(node, "--off")
    shutil.rmtree(node.base / "backups", ignore_errors=True)
    return schedule(node, f"{node.base}/backups", "--no-timer", *words)


def newest(node):
    return str(max(node.base.glob("backups/*.age")))


def opens(key, node):
    return b"is whole" in node.aspen("backup", "--verify", "--identity", str(key), newest(node), check=False)


def steps(page, heading, node):
    """Returns the first script under a heading, with its files in the node's directory."""
    script = (ROOT / page).read_text().split(f"## {heading}\n")[1].split("```")[1]
    return re.sub("/root|/etc/aspenfs|/etc", str(node.base), script.removeprefix("sh"))


def test_a_replaced_key_outlasts_setup_a_ticket_a_seal_and_a_restore(hosts):
    a, b = hosts
    old = a.base / "demo-keys.txt"
    new = b.base / "new-backup.key"
    set_up(a, "setup", "demo")
    set_up(b, "join", hosts.ticket("--setup"))
    for node in hosts:
        assert "another key" not in schedule_anew(node)
    said = b.sh(steps("docs/backups.md", "The key of nightly backups", b))
    assert "n1 still has another key" in said
    assert not opens(old, b)
    assert b"backup.recipients" in b.aspen("audit", "search", "--json")
    first = shutil.copy(newest(b), b.base / "first")

    hosts.extend()
    assert "New backups need another key" in set_up(a, "setup", "demo")
    a.aspen("ticket", "create", "--setup")
    remedy = shlex.split(said.partition("run there: aspen")[2])
    assert list(a.call("setup.shared")["backup_recipients"]) == remedy[-1:]
    assert "this host still has another key" in schedule(a, "--run")
    assert opens(old, a)
    a.aspen("secrets", "seal")
    schedule_anew(a)
    assert opens(new, a)
    assert b"another key" not in a.aspen(*remedy)

    hosts.extend()
    for node in hosts:
        node.kill()
    shutil.rmtree(a.state)
    a.aspen("restore", str(first), "--identity", str(new))
    set_up(a, "setup", "demo")
    schedule_anew(a)
    assert opens(new, a)


@long_only
def test_setup_hands_over_no_second_key_and_says_if_https_is_on_another_address(hosts):
    a, _ = hosts
    a.init()
    schedule_anew(a, "--encrypt-to", a.aspen("secrets", "keygen", f"{a.base}/own").decode().strip())
    said = set_up(a, "setup", "demo")
    assert "but not the key of the backups" in said
    assert "listens only" not in said
    a.restart("-o", "http=127.0.0.1:8200")
    (remedy,) = re.findall(
        r"listens only on 127.0.0.1:8200.*?`aspen restart (.*?)`", set_up(a, "setup", "demo")
    )
    a.restart(*shlex.split(remedy))
    assert "listens only" not in set_up(a, "setup", "demo")


@long_only
def test_the_steps_after_a_theft_name_the_backups_key_and_leave_no_opener(hosts):
    a, _ = hosts
    set_up(a, "setup", "demo")
    script = steps("docs/troubleshooting.md", "A host is stolen", a)
    lines = "\n".join(re.findall("(?m)^aspen secrets .*", script))
    assert "new backups need it too" in a.sh(f"exec < {a.base}/demo-keys.txt\n{lines}")
    assert wait_for(lambda: "`aspen setup`" in str(a.call("status")["warnings"]), DEADLINE_S)
    set_up(a, "setup", "demo", "--no-unseal-at-boot")
    assert not a.aspen("secrets", "opener", "ls").split()


@long_only
def test_what_a_recovery_advises_brings_clients_and_backups_back(hosts):
    a, _ = hosts
    set_up(a, "setup", "demo")
    schedule_anew(a)
    a.sh("echo kept > files/page")
    with closing(ClientHost(2, hosts.network)) as client:
        client.attach(make_export(a, "site", "files", "--client", "web"))
        a.stop()
        said = a.aspen("recover", "--force-new-cluster", "--yes")
        assert b"aspen ticket create --setup" in said
        assert b"aspen client rotate NAME" in said
        a.start()
        client.attach(a.aspen("client", "rotate", "web", "--quiet").decode())
        assert client.sh("cat files/page") == "kept\n"
    assert "1 of other or former members" in schedule(a)
    assert "from before this cluster was recovered" in json.dumps(a.call("status")["warnings"])
    schedule(a, "--run")
    assert "backup_missing" not in json.dumps(a.call("status")["warnings"])
