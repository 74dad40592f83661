"""Sets continuous backups up by docs/backups.md, destroys all three hosts, and gets everything back by it."""

import os
import re

import pytest

from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import read_pid
from tests.support.mount.networks import HostNetwork
from tests.support.mount.sessions import read_page, type_in
from tests.support.object_store.locked import store_on_bridge
from tests.support.sizes import long_only

SMALL_LOG = True
pytestmark = [pytest.mark.needs("mounts", "networks"), pytest.mark.timeout(600)]
STEP = re.compile(r"(?m)^[a-d]# (.*\n)((?:(?![a-d]# |```).*\n)*)")
WRITE = """
    aspen secrets put secret/db password=hunter2
    echo blue > kv/color
    git init -q -b main ~/app && cd ~/app && echo hello > README && git add .
    git -c user.name=ann -c user.email=ann@example.org commit -qm one
    git push -q "$(aspen forge create team/app)" main
"""


def section(heading):
    return re.split(r"\n##+ ", read_page("docs/backups.md").split(f"## {heading}\n")[1])[0]


def type_section(host, heading):
    """Types a section's session. No host runs systemd, and lines of progress take the place of a bar."""
    steps = [("cd /root/\n", "")]
    for command, output in STEP.findall(section(heading)):
        if command.startswith("aspen setup"):
            command = command.replace("\n", " --no-unit --name d\n")
        # The host's state is not in the default place, so its line for mounting differs too.
        own_output = re.sub("/var/lib/aspenfs|mount -t aspen", "…", output)
        steps.append((command, output and f"…\n{own_output}"))
    assert len(steps) > 1
    type_in(host, steps)


@long_only
def test_a_new_host_gets_everything_back_after_all_three_are_destroyed():
    network = HostNetwork(4)
    with Cluster(4, network=network) as cluster, store_on_bridge(network) as store:
        a, b, c, d = cluster
        for host in cluster:
            host.extra = dict.fromkeys(("HOME", "XDG_CONFIG_HOME", "ASPEN_CONFIGURATION_DIR"), str(host.base))
            host.extra |= store.environment
        a.aspen("setup", "demo", str(a.mountpoint), "--no-unit", "--name", "a")
        a.pid = read_pid(a.state / "daemon.pid")
        a.aspen("snapshot", "schedule", "daily=7")
        type_section(a, "Back up into a bucket")
        for name, host in ("b", b), ("c", c):
            ticket = a.aspen("ticket", "create", "--setup", "--quiet").decode().strip()
            host.aspen("join", ticket, str(host.mountpoint), "--no-unit", "--name", name)
            host.pid = read_pid(host.state / "daemon.pid")
        video = os.urandom(3_000_000)
        (c.mountpoint / "files/video").write_bytes(video)
        b.sh(f"set -e; cd {b.mountpoint}\n{WRITE}")
        assert b"cannot take them" not in c.aspen("backup", "continuous", "--run")
        (d.base / "demo-keys.txt").write_text((a.base / "demo-keys.txt").read_text())
        for host in a, b, c:
            host.kill()

        for heading in "Test the backups", "Restore one secret", "Restore the whole cluster":
            type_section(d, heading)
        d.pid = read_pid(d.state / "daemon.pid")
        assert (d.mountpoint / "files/video").read_bytes() == video
        assert (d.mountpoint / "kv/color").read_text() == "blue\n"
        assert (d.mountpoint / "secrets/secret/db.d/password").read_text() == "hunter2"
        assert d.sh(f"git -C {d.mountpoint}/forge/team/app.git show main:README").strip() == "hello"

        d.aspen("backup", "continuous", "s3://backups/demo2")
        replace_key = section("Replace the backups' key").split("```")[1].removeprefix("sh")
        assert "upload all data again" in d.sh("exec 2>&1" + replace_key.replace("/root", str(d.base)))
        d.aspen("backup", "--verify", "--identity", f"{d.base}/new-backup.key", "s3://backups/demo2")
