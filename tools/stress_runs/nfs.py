"""Follows docs/nfs.md on three members and a client, with the page's own commands.

It copies a directory with ACLs, and tries each user's rights on a member, on the client and through Samba.
Then writers wait through an outage, and an SQLite service fails over. It needs the packages samba,
samba-vfs-modules and smbclient. Samba runs in a network namespace of its own.
"""

import argparse
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from contextlib import closing, suppress
from pathlib import Path

from tests.support.mount.clients import ClientHost, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.waiting import wait_for
from tools.harness.dispatch import ROOT
from tools.harness.fixtures import CLEANUP, new_cluster, scratch

PAGE = ROOT / "docs/nfs.md"
OUTAGE_S = 35  # longer than a soft client waits
# Accounts that every Debian has. An ACL shares the owner's folder with the guest, but not with its group.
OWNER, GUEST, COLLEAGUE = "daemon", "bin", "sys"
EXPORT = f"""
mkdir app; install -d -m 700 -o {OWNER} -g {COLLEAGUE} hr
echo salaries | install -m 600 -o {OWNER} -g {COLLEAGUE} /dev/stdin hr/pay
setfacl -R -m u:{GUEST}:rwX hr; setfacl -d -m u:{GUEST}:rwX hr; setfattr -n user.note -v text hr/pay
ln hr/pay hr/link; ln -s hr/pay symlink; truncate -s 20M sparse; chmod 755 .
"""
SERVICE = """
import sqlite3, sys, time
database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.executescript("pragma journal_mode=wal; create table if not exists jobs (name)")
assert database.execute("pragma integrity_check").fetchone() == ("ok",)
while True:
    print(database.execute("insert into jobs values ('job')").lastrowid, flush=True)
    time.sleep(0.2)
"""


def block(language: str, node: Node) -> str:
    (text,) = re.findall(rf"```{language}\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return text.replace("/mnt/aspen", str(node.mountpoint))


def start(script: str) -> subprocess.Popen:
    """Starts a script, which ends with this run at the latest."""
    process = subprocess.Popen(["bash", "-ec", script], stdin=subprocess.PIPE, start_new_session=True)
    CLEANUP.callback(kill, process)
    return process


def kill(process: subprocess.Popen) -> None:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def type_commands(cluster: Cluster, client: ClientHost) -> None:
    source = scratch()
    subprocess.run(["bash", "-ec", EXPORT], cwd=source, check=True)
    output = ""
    for prompt, command in re.findall(r"^(\w+)\$ (.*)", PAGE.read_text(), re.MULTILINE):
        print(f"{prompt}$ {command}")
        if prompt == "web":
            client.attach(output.strip(), *command.partition("/mnt/share")[2].split())
            continue
        node = cluster[1 if prompt == "a" else 2]
        output = node.sh(
            command.replace("/mnt/aspen", str(node.mountpoint)).replace("/srv/share", str(source))
        )
        node.pid = int((node.state / "daemon.pid").read_text().split()[0])  # a restart changes it
        assert not (command.startswith("rsync") and output), output


def check_rights(share: Path) -> None:
    for user in (OWNER, GUEST, COLLEAGUE):
        done = subprocess.run(["cat", share / "hr/pay"], user=user, group=user, capture_output=True)
        assert (done.stdout == b"salaries\n") == (user != COLLEAGUE), (user, done)


def check_samba(node: Node, other: Node) -> None:
    home = scratch()
    home.chmod(0o755)
    places = (
        "private dir",
        "lock directory",
        "state directory",
        "cache directory",
        "pid directory",
        "ncalrpc dir",
    )
    settings = ["[global]", "interfaces = lo", "load printers = no", f"log file = {home}/log"]
    settings += [f"{place} = {home}" for place in places]
    config = home / "smb.conf"
    config.write_text("\n".join([*settings, block("ini", node)]))
    for user in (GUEST, COLLEAGUE):
        node.run("smbpasswd", "-c", str(config), "-sa", user, stdin=b"pw\npw\n")
    server = start(f"exec unshare -n sh -c 'ip link set lo up; exec smbd -F --no-process-group -s {config}'")
    assert wait_for((home / "smbd.pid").exists), "Samba has not started"

    def ask(user: str, commands: str) -> str:
        client = f"smbclient -s {config} //127.0.0.1/share -U {user}%pw -c {shlex.quote(commands)}"
        return node.sh(f"nsenter -n -t {server.pid} {client} 2>&1", check=False)

    assert wait_for(lambda: "salaries" in ask(GUEST, "get hr/pay -")), ask(GUEST, "get hr/pay -")
    assert "ACCESS_DENIED" in ask(COLLEAGUE, "get hr/pay -")
    answer = ask(GUEST, f"cd hr; put {config} new; put {config} new:stream; rename new report")
    assert "NT_STATUS" not in answer, answer
    assert other.sh("cat files/share/hr/report") == config.read_text()
    other.sh("echo changed > files/share/hr/report")
    assert "changed" in ask(GUEST, "get hr/report -")
    kill(server)
    print("Samba keeps to the ACL, and shares changes with another member")


def check_outage(cluster: Cluster, client: ClientHost) -> None:
    cluster[2].pause()
    cluster[3].pause()
    files = cluster[1].mountpoint / "files/share/hr/by-member", client.mountpoint / "hr/by-client"
    writers = [start(f"echo x | runuser -u {OWNER} -- dd of={file} conv=fsync status=none") for file in files]
    time.sleep(OUTAGE_S)
    assert [writer.poll() for writer in writers] == [None, None]
    cluster.mend()
    assert [writer.wait(60) for writer in writers] == [0, 0]
    cluster.wait_healthy()
    print(f"writers on a member and on the client have waited through {OUTAGE_S} s without a quorum")


def check_failover(first: Node, second: Node) -> None:
    logs = scratch()

    def serve(node: Node) -> subprocess.Popen:
        line = (
            block("sh", node)
            .strip()
            .replace("/usr/local/bin/app", shlex.join([sys.executable, "-c", SERVICE]))
        )
        (logs / str(node.number)).touch()
        return start(f"{line} >> {logs}/{node.number}")

    def commits(node: Node) -> list[int]:
        return [*map(int, (logs / str(node.number)).read_text().split())]

    active = serve(first)
    assert wait_for(lambda: commits(first))
    serve(second)
    assert wait_for(lambda: len(commits(first)) >= 20)
    assert not commits(second)
    first.kill()
    kill(active)
    died_s = time.monotonic()
    assert wait_for(lambda: commits(second), 90), "the standby has not started"
    assert commits(second)[0] > commits(first)[-1], "commits are lost"
    print(
        f"the standby began after {time.monotonic() - died_s:.0f} s, with all {len(commits(first))} commits"
    )


def add_arguments(parser: argparse.ArgumentParser) -> None:
    pass


def run(arguments: argparse.Namespace) -> None:
    if not (shutil.which("smbd") and shutil.which("smbclient")):
        raise SystemExit("install the packages samba, samba-vfs-modules and smbclient")
    cluster = new_cluster(3)
    cluster[1].options = "acl"
    open_secrets(cluster.start())
    client = CLEANUP.enter_context(closing(ClientHost(1, cluster.network)))
    type_commands(cluster, client)
    check_rights(cluster[3].mountpoint / "files/share")
    check_rights(client.mountpoint)
    check_samba(cluster[1], cluster[2])
    check_outage(cluster, client)
    check_failover(cluster[1], cluster[2])
