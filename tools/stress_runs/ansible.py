"""Runs the playbook of docs/ansible/ on three fresh hosts: twice, and again after the first one is rebuilt.

A fourth host runs Debian's Ansible, and reaches the others by SSH. All are containers on a network that has
no way out. Needs what `tools/stress boot` needs.
"""

import argparse
import json
import re
import shutil
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import HostNetwork
from tests.support.object_store.locked import store_on_bridge
from tests.support.object_store.servers import SECRET_KEY
from tools.harness.dispatch import CLEANUP
from tools.stress_runs import container
from tools.stress_runs.production import UNIT, DiskHost

# debootstrap cannot resolve the virtual package by which Ansible needs cffi.
PACKAGES = f"{container.PACKAGES},openssh-server,ansible-core,python3-cffi-backend,python3-apt"
NODES = {"a": 1, "b": 2, "c": 3, "control": 4}  # each host's number in the network
PLAY_S = 900
CREATE = "-e aspen_create=true"
KEYS = "/root/demo-keys.txt"
MOUNT_SHARE = "mkdir -p /srv/backups; mount -t tmpfs share /srv/backups"
# What a run without changes must leave as it is, whatever Ansible reports.
STATE = f"""
aspen config
aspen ticket list --json
aspen secrets history secret/example --json
cat /var/lib/aspenfs/daemon.pid
systemctl show -P InvocationID {UNIT}
find /etc/aspenfs /etc/systemd/system /srv -type f -printf '%p %T@\\n'
"""


class Site:
    """The four hosts. Each step goes on from the previous one."""

    def __init__(self, pristine: Path, package: Path) -> None:
        self._pristine = pristine
        self._network = CLEANUP.enter_context(closing(HostNetwork(len(NODES))))
        self.printed = ""  # by all runs of the playbook
        self.control = self._boot("control")
        self.control.sh("mkdir -p /root/.ssh; ssh-keygen -q -t ed25519 -N '' -f /root/.ssh/id_ed25519")
        self.control.write("/root/.ssh/config", "StrictHostKeyChecking accept-new\nConnectTimeout 10\n")
        folder = shutil.copytree(ROOT / "docs/ansible", self.control.root / "root/ansible")
        shutil.copy(package, folder / "aspenfs.deb")
        self.store = CLEANUP.enter_context(store_on_bridge(self._network))
        settings = {"aspen_backup_environment": self.store.environment, "aspen_backup_disk": "/srv/backups"}
        (folder / "host_vars").mkdir()  # which take precedence over the inventory's
        for name in "abc":
            (folder / f"host_vars/{name}.json").write_text(json.dumps(settings))
        self.hosts = {name: self.fresh_host(name) for name in "abc"}

    def _boot(self, name: str) -> DiskHost:
        namespace = f"/proc/{self._network.hosts[NODES[name]].pid}/ns/net"
        box = CLEANUP.enter_context(closing(DiskHost(name, namespace)))
        box.install(self._pristine)
        lines = [f"{self._network.listen(node).partition(':')[0]} {host}\n" for host, node in NODES.items()]
        box.write("/etc/hosts", "127.0.0.1 localhost\n" + "".join(lines))
        box.write("/etc/resolv.conf", "")
        box.write("/etc/apt/sources.list", "")
        box.boot()
        return box

    def fresh_host(self, name: str) -> DiskHost:
        box = self._boot(name)
        box.write("/root/.ssh/authorized_keys", self.control.read("/root/.ssh/id_ed25519.pub"))
        return box

    def play(self, options: str = "", *, refusal: str = "") -> int:
        """Runs the playbook, which must succeed or else give the `refusal`. Returns how much has changed."""
        script = f"cd /root/ansible; LANG=C.UTF-8 ansible-playbook -v -i hosts.yml aspenfs.yml {options} 2>&1"
        command = [self.control.enter, "bash", "-c", script]
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=PLAY_S, check=False)
        self.printed += done.stdout
        failures = "\n".join(re.findall("(?m)^fatal: .*", done.stdout))
        assert bool(done.returncode) == bool(refusal), done.stdout
        assert refusal in failures, done.stdout
        recap = re.findall(r"(?m)^\w+ +: ok=.*", done.stdout)
        assert recap, done.stdout
        print(f"  ansible-playbook {options}", *failures.splitlines()[:1], *recap, sep="\n    ")
        return sum(map(int, re.findall(r"changed=(\d+)", "".join(recap))))

    def check_no_member(self, name: str) -> None:
        self.hosts[name].sh("test ! -e /var/lib/aspenfs/cluster.json")

    def check_no_open_ticket(self) -> None:
        tickets = json.loads(self.hosts["b"].sh("aspen ticket list --json"))
        assert {ticket["state"] for ticket in tickets} == {"used"}, tickets

    def check_cluster(self) -> None:
        for box in self.hosts.values():
            members = json.loads(box.sh("aspen member list --json"))
            assert sorted(one["name"] for one in members) == ["a", "b", "c"], members
            assert sorted(one["role"] for one in members) == ["leader", "voter", "voter"], members
            assert box.sh("cat /mnt/aspen/secrets/secret/example.d/password") == "hunter2"
            box.sh(f"systemctl is-enabled {UNIT}; test -d /mnt/aspen/forge/team/app.git")
        self.check_no_open_ticket()


def first_run(site: Site) -> None:
    """only a run that is told to creates the cluster, and its keys overwrite no file"""
    site.hosts["a"].sh(MOUNT_SHARE)
    site.play(refusal="aspen_create=true")
    site.check_no_member("a")
    site.control.write(KEYS, "of another cluster")
    site.play(CREATE, refusal="has other content")
    assert site.control.sh(f"cat {KEYS}; rm {KEYS}") == "of another cluster"
    assert site.play(CREATE)
    site.check_cluster()
    assert site.control.sh(f"stat -c %a {KEYS}") == "600"
    site.hosts["a"].sh("! ls /root/*keys*")
    assert "KEEPS" in site.hosts["a"].sh("aspen snapshot schedule")
    assert "7d" in site.hosts["a"].sh("aspen trash list 2>&1")
    (backup,) = Path(f"/proc/{site.hosts['a'].pid}/root/srv/backups/demo").iterdir()
    shutil.copy(backup, site.control.root / "root/backup.age")
    site.control.sh(f"aspen backup --verify --identity {KEYS} /root/backup.age")
    variables = " ".join(f"{name}={value}" for name, value in site.store.environment.items())
    site.control.sh(f"{variables} aspen backup --verify --identity {KEYS} s3://backups/demo")
    assert json.loads(site.hosts["b"].sh("aspen backup continuous --json"))["unable_members"] == []


def second_run(site: Site) -> None:
    """the same command changes nothing, and does not bring back a schedule of snapshots"""
    site.hosts["a"].sh("aspen snapshot schedule off")
    before = [box.sh(STATE) for box in site.hosts.values()]
    assert site.play(CREATE) == 0
    assert site.play("--check") == 0
    assert [box.sh(STATE) for box in site.hosts.values()] == before


def logs(site: Site) -> None:
    """no ticket, key or password is in Ansible's output or in a journal"""
    journals = [box.sh("journalctl --no-pager --all") for box in (site.control, *site.hosts.values())]
    for text in (site.printed, *journals):
        assert not re.findall(f"aspen1-|AGE-SECRET-KEY|hunter2|{SECRET_KEY}", text)


def rebuilt_host(site: Site) -> None:
    """a rebuilt first host makes no second cluster, and joins once its former member is removed"""
    site.hosts["a"].sh("echo kept > /mnt/aspen/kv/before")
    site.hosts["a"].kill()
    site.hosts["a"] = site.fresh_host("a")
    site.play(f"{CREATE} --limit a", refusal="without --limit")
    for name in "bc":  # the run cannot reach the hosts that have the cluster
        site.hosts[name].sh("systemctl stop ssh")
    site.control.sh("rm -r /root/.ansible/cp")  # or it would use its open connections
    site.play(CREATE, refusal="UNREACHABLE")
    for name in "bc":
        site.hosts[name].sh("systemctl start ssh")
    site.play(CREATE, refusal="aspen member remove")
    site.check_no_member("a")
    site.check_no_open_ticket()
    site.hosts["b"].sh("aspen member remove a")
    site.play(refusal="mountpoint")
    site.hosts["a"].sh(MOUNT_SHARE)
    assert site.play() == 2  # its schedule of archives, and its login at the bucket
    site.check_cluster()
    assert site.hosts["a"].sh("cat /mnt/aspen/kv/before") == "kept"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--package", type=Path, metavar="FILE", help="default: tools/package builds one")
    container.add_root_arguments(parser, "ansible-root")


def build_package() -> Path:
    folder = Path(CLEANUP.enter_context(tempfile.TemporaryDirectory(prefix="aspen-ansible-")))
    subprocess.run([ROOT / "tools/package", "--uncompressed", "--output", folder], check=True)
    return next(folder.glob("*.deb"))


def run(arguments: argparse.Namespace) -> int:
    container.prepare_root(arguments, PACKAGES)
    site = Site(arguments.root, arguments.package or build_package())
    for step in (first_run, second_run, logs, rebuilt_host, logs):
        print(f"{step.__name__}: {step.__doc__}")
        step(site)
    print("ok")
    return 0
