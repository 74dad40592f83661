"""The step `upgrade` of `tools/stress boot`: three members and a client change their package under load."""

import json
import re

from aspenfs.host.state_directory.paths import client_directory
from aspenfs.state_machine.levels import KNOWN
from tools.stress_runs import reboots
from tools.stress_runs.package import Host
from tools.stress_runs.production import DiskHost

STATE = "/var/lib/aspenfs"
CLIENTS_STATE = str(client_directory(0, "/mnt/aspen").path)
# It appends numbered lines through one descriptor, and rewrites a key and reads a secret, until /run/stop.
WRITER = """#!/bin/sh -e
cd /mnt/aspen/files/www
name=$(cat /etc/hostname)
exec 3>>$name
count=0
until [ -e /run/stop ]; do
    count=$((count + 1))
    echo $count >&3
    echo $count > /mnt/aspen/kv/load/$name
    grep -q hunter2 /mnt/aspen/secrets/secret/db
    sleep 0.1
done
sync $name
echo $count > /run/count
"""


def check(a: DiskHost, b: DiskHost, c: DiskHost, client: DiskHost) -> None:
    """three members and a client of the last release upgrade, go back and upgrade, with open files"""
    reboots.set_up(a, b, c)
    printed = a.sh("""
        mkdir /mnt/aspen/kv/load
        aspen export create app files/www kv/load secrets/secret/db:ro --trust root
    """)
    client.sh(re.findall(r"echo aspenclient1-\S+ \| aspen attach", printed)[0] + " /mnt/aspen")
    for box in (a, b, c, client):
        box.write("/etc/dpkg/dpkg.cfg.d/quick", "force-unsafe-io\n")  # no host loses its power here
        box.write("/usr/bin/writer", WRITER, 0o755)
        box.sh("systemd-run --quiet --unit writer writer")
        box.wait_until(f"[ -s /mnt/aspen/files/www/{box.name} ]")

    assert level(c) == KNOWN - 1
    for package in ("new", "first", "new"):
        install(a, package)
        install(b, package)
        install(client, package, CLIENTS_STATE)
        assert level(c) == KNOWN - 1

    finish_writer(c, judge=a)  # a crash may fail the writes of the last moment
    last = Host(c)
    old_build = last.current()
    last.sh("dpkg --unpack /root/new.deb")
    last.crash(STATE)
    assert last.build_of() == old_build
    install(c, "new")
    c.wait_until(f"aspen status --json | grep -Eq '\"feature_level\": ?{KNOWN}'")
    for box in (a, b, client):
        finish_writer(box, judge=c)
    c.sh("aspen check")


def level(box: DiskHost) -> int:
    return json.loads(box.sh("aspen status --json || true"))["daemon"]["feature_level"]


def install(box: DiskHost, package: str, state: str = STATE) -> None:
    """Installs a package, which restarts the host's daemon, and checks that its writer has gone on."""
    host = Host(box)
    before = host.build_of(state)
    assert "FAILED" not in host.apt(f"install --allow-downgrades /root/{package}.deb")
    assert host.build_of(state) == host.current() != before
    wait_for_voters = "--wait 0" if state == STATE else ""  # a client cannot check them
    box.wait_until(f"aspen --state-dir {state} status {wait_for_voters}")
    box.sh("[ -e /run/count ] || systemctl is-active -q writer || { journalctl -u writer; exit 1; }")


def finish_writer(box: DiskHost, judge: DiskHost) -> None:
    """Stops a host's writer, and looks for all its lines and its last value on another host."""
    box.sh("systemctl is-active -q writer || { journalctl -u writer; exit 1; }; touch /run/stop")
    box.wait_until("[ -s /run/count ]")
    count = box.sh("cat /run/count")
    judge.sh(f"seq {count} | cmp - /mnt/aspen/files/www/{box.name}")
    assert judge.sh(f"cat /mnt/aspen/kv/load/{box.name}") == count
    print(f"    {box.name}: all {count} lines are there", flush=True)
