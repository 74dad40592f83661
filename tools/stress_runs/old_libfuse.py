"""Installs with `tools/up --conda` on Debian 11, whose libfuse is 3.10 as on Ubuntu 22.04 and RHEL 9.

Then the host boots, and mounts under the unit and as an ordinary user. Needs what `tools/stress boot` needs,
and micromamba.
"""

import argparse
import shutil
from contextlib import closing

from tools.stress_runs.chroot import CHECKOUT, put_checkout, run_in
from tools.stress_runs.container import Container, add_root_arguments, prepare_root
from tools.stress_runs.package import UNIT, WRITER, Host, take_steps


def install(host: Host) -> None:
    """tools/up refuses the system's libfuse before it installs anything, and --conda installs"""
    said = run_in(host.box.root, f"if {CHECKOUT}/tools/up 2>&1; then exit 1; fi; ! command -v gcc")
    assert "has libfuse 3.10" in said, said
    run_in(host.box.root, f"{CHECKOUT}/tools/up --conda --install >&2")
    host.box.boot()


def serve(host: Host) -> None:
    """the unit mounts at boot, and an open file survives a restart and a crash"""
    host.sh(
        f"{CHECKOUT}/tools/up; echo kept > /mnt/aspen/kv/note; {CHECKOUT}/tools/down; systemctl enable {UNIT}"
    )
    host.box.reboot()
    assert host.sh("aspen kv get note") == "kept"
    libraries = host.sh("grep -o '/.*libfuse3.*' /proc/$(cat /var/lib/aspenfs/daemon.pid)/maps").split()
    assert all(path.startswith(f"{CHECKOUT}/.conda/") for path in libraries), libraries
    host.box.write("/usr/bin/writer", WRITER, 0o755)
    host.sh("systemd-run --quiet writer /mnt/aspen")
    host.wait_until("[ -s /mnt/aspen/files/lines ]")
    host.sh("aspen restart")
    host.crash("/var/lib/aspenfs")
    host.sh("touch /run/stop")
    host.wait_until("[ -s /mnt/aspen/files/done ]")
    host.sh("""
        cd /mnt/aspen
        flock files/lines sh -c '! flock --nonblock files/lines true'
        aspen secrets init >/dev/null
        aspen secrets put secret/db password=hunter2
        grep -q hunter2 secrets/secret/db
        aspen check
    """)


def as_user(host: Host) -> None:
    """an ordinary user mounts through the system's fusermount3"""
    host.open_fuse_device()
    host.sh("""
        useradd --create-home ann
        runuser -l ann -c 'aspen init own ~/mnt --listen 127.0.0.1:7421 && echo hers > mnt/kv/note'
    """)
    assert host.sh("runuser -l ann -c 'aspen kv get note && fusermount3 -u mnt'") == "hers"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add_root_arguments(parser, "old-libfuse-root")


def run(arguments: argparse.Namespace) -> int:
    if not shutil.which("micromamba"):
        arguments.parser.error("micromamba is not on the PATH")
    prepare_root(arguments, "systemd,systemd-sysv,dbus,fuse3", "bullseye")
    with closing(Container()) as box:
        box.install(arguments.root)
        put_checkout(box.root)
        take_steps(box, [install, serve, as_user])
    return 0
