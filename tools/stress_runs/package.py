"""Installs, upgrades and removes the Debian package on a fresh host, under programs that use its mounts.

The host is a container with a private network; this machine's system is not changed. Needs root, FUSE, and
micromamba, and Debian with the packages systemd-container and debootstrap. docs/dev/testing.md is the manual.
"""

import argparse
import os
import platform
import shutil
import subprocess
import sysconfig
import tempfile
import time
from contextlib import closing
from pathlib import Path

from aspenfs.host.installation import releases
from tests.support import history
from tests.support.mount.mounting import BIN, ROOT
from tests.support.waiting import wait_for
from tools.stress_runs.chroot import CHECKOUT, put_checkout, run_in
from tools.stress_runs.container import Container, add_root_arguments, prepare_root

PACKAGES = "systemd,systemd-sysv,dbus,procps,curl,man-db"  # nothing that the package must depend on
HOUSEKEEPERS = "needrestart plocate"
HOST_SETTINGS = "ca-certificates tzdata"
PYTHON = "/usr/lib/aspenfs/current/bin/python"
UNIT = "aspenfs@mnt-aspen.service"
BUILDS = "/usr/lib/aspenfs/builds"
ANNS_STATE = "/home/ann/.local/state/aspenfs"
PATIENCE_S = 120.0

# It appends numbered lines through one descriptor, from a working directory in the mount, until /run/stop.
WRITER = """#!/bin/sh -e
cd "$1/files"
exec 3>>lines
count=0
until [ -e /run/stop ]; do count=$((count + 1)); echo $count >&3; sleep 0.05; done
seq $count | cmp - lines
echo $count > done
"""
SERVE_HTTPS = """
cd /root
new="openssl req -x509 -newkey rsa:2048 -nodes"
$new -subj /CN=company -keyout ca.key -out ca.crt
$new -subj /CN=localhost -addext subjectAltName=DNS:localhost \
    -CA ca.crt -CAkey ca.key -keyout web.key -out web.crt
systemd-run --quiet openssl s_server -www -accept 127.0.0.1:8443 -key /root/web.key -cert /root/web.crt
"""
FETCH = f"""{PYTHON} -c '
from urllib.request import urlopen
from aspenfs.outgoing.tls import client_context
print(urlopen("https://localhost:8443", context=client_context()).status)'"""
LEGACY_PROVIDER = """
[openssl_init]
providers = both
[both]
default = active
legacy = active
[active]
activate = 1
"""


class Host:
    """The container, with the packages in /root. Each step goes on from the previous one."""

    def __init__(self, box: Container) -> None:
        self.box = box

    def sh(self, script: str, *, check: bool = True) -> str:
        """Runs a script with a PATH that lacks the checkout's programs."""
        start = "export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive"
        return self.box.sh(f"{start}\n{script}", check=check)

    def apt(self, words: str) -> str:
        said = self.sh(f"apt-get --yes --quiet {words}")
        print("".join(f"    {line}\n" for line in said.splitlines() if line.startswith("aspenfs:")), end="")
        assert self.sh("dpkg --audit") == ""
        return said

    def wait_until(self, script: str) -> None:
        if not wait_for(lambda: self.sh(f"{script} && echo yes", check=False).endswith("yes"), PATIENCE_S):
            self.sh(script)

    def open_fuse_device(self) -> None:
        """Gives the host a device node with Debian's usual mode: this machine's may be closed to users."""
        self.sh("umount --lazy /dev/fuse; rm /dev/fuse; mknod -m 666 /dev/fuse c 10 229")

    def current(self) -> str:
        return self.sh("readlink -f /usr/lib/aspenfs/current")

    def build_of(self, state: str = "/var/lib/aspenfs") -> str:
        """Returns the installation that the daemon of this state directory runs from."""
        return self.sh(f"cat /proc/$(cat {state}/daemon.pid)/cmdline").partition("/bin/python")[0]

    def crash(self, state: str) -> None:
        pid = self.sh(f"cat {state}/daemon.pid")
        self.sh(f"kill -KILL {pid}")
        self.wait_until(f"[ $(cat {state}/daemon.pid) != {pid} ] && aspen --state-dir {state} status")


def install(host: Host) -> None:
    """apt installs all that a host needs, and `aspen init` mounts"""
    assert host.sh("command -v python3 fusermount3 aspen", check=False) == ""
    host.apt("install --no-install-recommends /root/old.deb")
    assert (
        host.sh("command -v cc gcc pip pip3 python3; find /usr/local ! -type d ! -name man", check=False)
        == ""
    )
    assert host.sh("dpkg --verify aspenfs") == ""
    assert "aspen kv get" in host.sh("man aspen")
    assert "state_dir" in host.sh("man mount.aspen")
    assert "install-system" not in host.sh("aspen init demo /mnt/aspen -o http=127.0.0.1:8200")
    assert "status" in host.sh("COMP_WORDS='aspen sta' COMP_CWORD=1 _ASPEN_COMPLETE=bash_complete aspen")
    assert "apt remove" in host.sh("! aspen install-system --remove")
    host.sh(f"""
        bash -n /usr/share/bash-completion/completions/aspen
        ls /usr/share/aspenfs/alerts.yml /usr/bin/git-remote-aspen /usr/share/doc/aspenfs/docs/README.md
        aspen install-system
        echo kept > /mnt/aspen/files/note
        umount /mnt/aspen
        mount -t aspen -o _netdev demo /mnt/aspen
        umount /mnt/aspen
        [ ! -e /var/lib/aspenfs/daemon.pid ]
        systemctl enable --now {UNIT}
        ls /run/systemd/generator/aspenfs@.service.d
    """)
    assert host.sh(f"find {BUILDS} -type f -links 1") == "", "Python had to compile something"


def host_settings(host: Host) -> None:
    """the bundled Python has the host's CAs, OpenSSL settings and time zones, and no packages of a user"""
    host.apt(f"install --no-install-recommends {HOST_SETTINGS}")
    host.sh(SERVE_HTTPS)
    host.wait_until("curl --insecure --silent https://localhost:8443")
    assert "CERTIFICATE_VERIFY_FAILED" in host.sh(f"! {FETCH}")
    host.sh("cp /root/ca.crt /usr/local/share/ca-certificates; update-ca-certificates")
    assert host.sh(FETCH) == "200"
    host.sh("rm /usr/local/share/ca-certificates/ca.crt; update-ca-certificates --fresh")
    assert "CERTIFICATE_VERIFY_FAILED" in host.sh(f"! {FETCH}")

    use_md4 = f"""{PYTHON} -c 'import hashlib; hashlib.new("md4")'"""
    assert "unsupported" in host.sh(f"! {use_md4}")
    configuration = host.box.read("/etc/ssl/openssl.cnf")
    host.box.write("/etc/ssl/openssl.cnf", configuration + LEGACY_PROVIDER)
    host.sh(use_md4)
    host.box.write("/etc/ssl/openssl.cnf", configuration)

    host.sh(f"""{PYTHON} -c 'import zoneinfo; zoneinfo.ZoneInfo("Asia/Tokyo")'""")
    assert host.sh(f"{PYTHON} -c 'import site; print(site.ENABLE_USER_SITE)'") == "False"


def python_variables(host: Host) -> None:
    """an application's variables for Python reach its programs, and steer no process of the package"""
    host.box.write("/srv/vendor/click.py", "raise SystemExit('the click of an application')")
    host.box.write("/srv/vendor/sitecustomize.py", "open('/run/steered', 'w')")
    variables = "export PYTHONPATH=/srv/vendor PYTHONHOME=/usr PYTHONINSPECT=1"
    host.sh("aspen topic create jobs; echo job | aspen topic publish jobs")
    for command in (
        "run --watch /etc/hostname -- {}",
        "lock job -- {}",
        "topic consume jobs -g g --exec '{}'",
    ):
        said = host.sh(f"{variables}; aspen {command.format('printenv PYTHONPATH PYTHONHOME')}")
        assert "/srv/vendor\n/usr" in said, said
    host.sh(f"""
        {variables}
        aspen init other /mnt/other --state-dir /srv/other --listen 127.0.0.1:7423
        aspen --state-dir /srv/other restart
        aspen --state-dir /srv/other secrets init >/dev/null
        umount /mnt/other
        [ ! -e /run/steered ]
    """)


def housekeeping(host: Host) -> None:
    """updatedb skips the mount, and needrestart leaves it alone after an update of a library"""
    host.apt(f"install --no-install-recommends {HOUSEKEEPERS}")
    search = "updatedb --prune-bind-mounts no -U /mnt {} && locate files/note"  # the root is a bind mount
    assert host.sh(search.format(""), check=False) == ""
    assert "/mnt/aspen/files/note" in host.sh(search.format("--prunefs nfs"))
    invocation = host.box.show(UNIT, "InvocationID")
    host.sh("cd /usr/lib/*-linux-gnu*; file=$(readlink -f libfuse3.so.?); cp $file new; mv new $file")
    assert UNIT in host.sh("needrestart -l -r a").partition("deferred")[2]
    assert host.box.show(UNIT, "InvocationID") == invocation
    host.sh("dpkg --remove needrestart")


def moved_state(host: Host) -> None:
    """after a move to another disk the unit mounts at boot, and commands find its node"""
    host.sh(f"""
        systemctl stop {UNIT}
        cp -a /var/lib/aspenfs /srv/larger
        echo ASPEN_STATE_DIR=/srv/larger > /etc/aspenfs/mnt-aspen.conf
    """)
    host.box.reboot()
    assert host.build_of("/srv/larger") == host.current()
    host.sh("aspen backup /root/backup; aspen kv put moved yes; rm -r /var/lib/aspenfs")
    assert host.sh("runuser -u nobody aspen kv get moved") == "yes"
    host.sh(f"""
        systemctl stop {UNIT}
        mv /srv/larger /var/lib/aspenfs
        rm /etc/aspenfs/mnt-aspen.conf
        systemctl start {UNIT}
    """)


def upgrade(host: Host) -> None:
    """an upgrade restarts the mounts of root and of another user, and their programs see no error"""
    host.box.write("/usr/bin/writer", WRITER, 0o755)
    host.open_fuse_device()
    host.apt("install --no-install-recommends git")
    host.sh("""
        useradd --create-home ann
        runuser -l ann -c 'aspen init own ~/mnt --listen 127.0.0.1:7421'
        aspen init bare /mnt/bare --state-dir /srv/bare --listen 127.0.0.1:7422 \
            -o nokeeper,http=127.0.0.1:8202
        systemd-run --quiet writer /mnt/aspen
        systemd-run --quiet --uid=ann writer /home/ann/mnt
    """)
    host.wait_until("[ -s /mnt/aspen/files/lines ] && runuser -u ann -- test -s /home/ann/mnt/files/lines")
    old, invocation = host.current(), host.box.show(UNIT, "InvocationID")
    host.sh(
        "dpkg --unpack /root/new.deb; aspen secrets init >/dev/null; curl -fs 127.0.0.1:8200/v1/sys/health"
    )
    assert host.build_of() == host.current() == old, "until it is configured, the old build is whole"
    said = host.apt("install /root/new.deb")
    assert "FAILED" not in said
    assert "has no keeper" in said
    assert host.build_of() == host.build_of(ANNS_STATE) == host.current() != old
    assert host.box.show(UNIT, "InvocationID") == invocation
    host.sh("sleep 1; touch /run/stop")
    host.wait_until("[ -s /mnt/aspen/files/done ] && runuser -u ann -- test -s /home/ann/mnt/files/done")
    assert "is installed" not in host.sh("aspen status")

    assert host.build_of("/srv/bare") == old
    assert "another build is installed" in host.sh("aspen --state-dir /srv/bare status")
    host.sh(
        "aspen --state-dir /srv/bare secrets init; curl -fs 127.0.0.1:8202/v1/sys/health; umount /mnt/bare"
    )


def failed_restart(host: Host) -> None:
    """a restart that fails leaves dpkg in order, and the mount on its whole build, also after a crash"""
    before = host.current()
    host.sh(f"mv {ANNS_STATE}/keeper {ANNS_STATE}/keeper.away")
    assert "FAILED to restart the mount of ann" in host.apt("install --allow-downgrades /root/old.deb")
    host.sh(f"mv {ANNS_STATE}/keeper.away {ANNS_STATE}/keeper")
    assert host.build_of() == host.current() != before
    host.crash(ANNS_STATE)
    assert host.build_of(ANNS_STATE) == before
    host.sh(f"aspen --state-dir {ANNS_STATE} restart")
    assert host.build_of(ANNS_STATE) == host.current()
    host.sh("runuser -u ann -- fusermount3 -u /home/ann/mnt")
    host.apt("install --reinstall /root/old.deb")
    assert host.sh(f"echo {BUILDS}/*") == host.current(), "a build that nothing runs from is deleted"


def remove(host: Host) -> None:
    """removal leaves the mount running and the data in place; purging frees the mountpoint"""
    host.box.write(f"/run/systemd/system/{UNIT}.d/sooner.conf", "[Service]\nWatchdogSec=10s\n")
    host.sh(f"systemctl daemon-reload; systemctl restart {UNIT}")
    said = host.apt("remove aspenfs")
    assert "/var/lib/aspenfs" in said
    assert "/mnt/aspen" in said
    assert host.sh("command -v aspen mount.aspen", check=False) == ""
    assert host.sh(f"sleep 25; systemctl is-active -q {UNIT}; cat /mnt/aspen/files/note") == "kept"
    host.sh(f"systemctl stop {UNIT}; ! touch /mnt/aspen/stranded")
    host.apt("purge aspenfs")
    host.sh("rmdir /mnt/aspen; mkdir /mnt/aspen")
    host.sh("[ ! -e /usr/lib/aspenfs ]; ls /var/lib/aspenfs/*; ! findmnt /mnt/aspen")
    host.sh(f"[ ! -d /home/ann ] || ls {ANNS_STATE}/*")
    assert host.sh("dpkg --verify plocate") == ""


def over_checkout(host: Host) -> None:
    """the package takes over from a checkout's `aspen install-system`, and its unit mounts at boot"""
    host.sh(f"{BIN}/aspen install-system; systemctl daemon-reload; systemctl reenable --now {UNIT}")
    host.sh(f"systemctl start {UNIT}")
    assert "to move it to this package" in host.apt("install /root/new.deb")
    assert host.sh("command -v aspen") == "/usr/bin/aspen"
    assert host.box.show(UNIT, "FragmentPath").endswith("/lib/systemd/system/aspenfs@.service")
    assert host.sh("find /usr/local ! -type d ! -name man") == "/usr/local/share/aspenfs/alerts.yml"
    assert "apt remove" in host.sh(f"! {BIN}/aspen install-system")
    host.sh("aspen restart")
    assert host.build_of() == host.current()
    host.box.reboot()
    assert host.build_of() == host.current()
    assert host.sh("cat /mnt/aspen/files/note") == "kept"
    host.sh("aspen check")


def refused_upgrade(host: Host) -> None:
    """on a host with the previous release, a forbidden upgrade unpacks nothing"""
    host.apt("install --no-install-recommends /root/release.deb")
    host.box.write("/usr/bin/writer", WRITER, 0o755)
    host.open_fuse_device()
    host.sh(f"""
        aspen init demo /mnt/aspen; umount /mnt/aspen; systemctl enable --now {UNIT}
        aspen secrets init >/dev/null; aspen secrets put secret/db password=hunter2
        useradd --create-home ann
        runuser -l ann -c 'aspen init own ~/mnt --listen 127.0.0.1:7421'
        systemd-run --quiet writer /mnt/aspen
        systemd-run --quiet --uid=ann writer /home/ann/mnt
    """)
    # This process passes for a keeper of release 0.4.0, since it has no handler for SIGHUP.
    host.sh("systemd-run --quiet --unit old-keeper --uid=ann sh -c 'sleep infinity; :' aspenfs.cli.keeper")
    keeper_pid = host.sh(f"cat {ANNS_STATE}/keeper.pid")
    host.sh(f"echo {host.box.show('old-keeper', 'MainPID')} > {ANNS_STATE}/keeper.pid")
    host.wait_until("[ -s /mnt/aspen/files/lines ] && runuser -u ann -- test -s /home/ann/mnt/files/lines")
    said = host.sh("! apt-get --yes --quiet install --no-install-recommends /root/new.deb")
    assert "REFUSED for the mount of ann" in said, said
    assert releases.OLD_MOUNT in said, said
    assert "REFUSED for the mount of root" not in said, said
    assert host.sh("dpkg --audit; dpkg --verify aspenfs") == ""
    assert host.sh("ls /usr/lib/aspenfs").split() == ["builds", "current", "packaged"]
    assert history.PREVIOUS in host.sh("aspen --version")
    host.sh(f"echo {keeper_pid} > {ANNS_STATE}/keeper.pid; systemctl stop old-keeper")


def change_of_release(host: Host) -> None:
    """the mounts go to this release, back, and there again, and their programs see no error"""
    invocation = host.box.show(UNIT, "InvocationID")
    for name in ("new", "release", "new"):
        before = host.current()
        assert "FAILED" not in host.apt(
            f"install --no-install-recommends --allow-downgrades /root/{name}.deb"
        )
        assert host.build_of() == host.build_of(ANNS_STATE) == host.current() != before
        assert "hunter2" in host.sh("cat /mnt/aspen/secrets/secret/db")
    assert host.sh("readlink /proc/$(cat /var/lib/aspenfs/daemon.pid)/exe") == f"{host.current()}/bin/python"
    # The keeper's build stays. Its /proc/PID/exe says "deleted", since the way back has unpacked it again.
    keepers_python = host.sh("cat /proc/$(cat /var/lib/aspenfs/keeper.pid)/cmdline").partition("\0")[0]
    assert history.PREVIOUS in keepers_python
    host.sh(f"[ -x {keepers_python} ]")
    host.crash("/var/lib/aspenfs")
    assert host.build_of() == host.current()
    assert host.box.show(UNIT, "InvocationID") == invocation
    host.sh("touch /run/stop")
    host.wait_until("[ -s /mnt/aspen/files/done ] && runuser -u ann -- test -s /home/ann/mnt/files/done")
    host.box.reboot()
    assert host.build_of() == host.current()
    host.sh("[ -s /mnt/aspen/files/done ]; aspen check")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--packages", nargs=2, type=Path, metavar=("OLD", "NEW"), help="in place of building")
    parser.add_argument(
        "--release", metavar="CODENAME", help="another Debian than this machine's, such as trixie"
    )
    parser.add_argument(
        "--no-upgrades", action="store_true", help="build one package, and leave out the upgrades"
    )
    add_root_arguments(parser, "package-root")


def build(revision: int, directory: str, other_root: Path | None, source: Path | None = None) -> Path:
    """Builds on this machine, or in a copy of `other_root` that is kept with its compiler and libraries.

    `source` is another tree than this checkout.
    """
    options = ["--revision", str(revision), *([] if shutil.which("lintian") else ["--uncompressed"])]
    if other_root is None:
        command = [(source or ROOT) / "tools/package", *options, "--output", directory]
        # Earlier releases let dpkg-shlibdeps find the libgcc of a compiler that is not Debian's.
        libraries = {"LD_LIBRARY_PATH": f"/lib/{sysconfig.get_config_var('MULTIARCH')}"} if source else {}
        return Path(subprocess.check_output(command, env=os.environ | libraries, text=True).strip())
    builder = Path(f"{other_root}-builder")
    if not builder.exists():
        subprocess.run(["cp", "-aT", other_root, f"{builder}.new"], check=True)
        Path(f"{builder}.new").rename(builder)
    put_checkout(builder, source)
    package = run_in(builder, f"{CHECKOUT}/tools/package {' '.join(options)}")
    return Path(shutil.move(builder / package[1:], directory))


def build_release(release: str, directory: str, other_root: Path | None) -> Path:
    """Builds the package of a released commit, like `build`."""
    with tempfile.TemporaryDirectory(prefix="aspen-release-") as source:
        archive = subprocess.check_output(["git", "archive", history.COMMITS[release], ":!tests"], cwd=ROOT)
        subprocess.run(["tar", "-x", "--no-same-owner"], input=archive, cwd=source, check=True)
        return build(1, directory, other_root, Path(source))


def take_steps(box: Container, steps: list) -> None:
    for step in steps:
        print(f"{step.__name__}: {step.__doc__}", flush=True)
        began = time.monotonic()
        step(Host(box))
        print(f"    ok, {time.monotonic() - began:.0f} s", flush=True)


def try_on_fresh_host(root: Path, packages: dict[str, Path], steps: list) -> None:
    """The host has each package as /root/NAME.deb, and apt has downloaded all that the steps install."""
    with closing(Container()) as box:
        box.install(root)
        run_in(box.root, "apt-get -qq update")
        for name, package in packages.items():
            shutil.copy(package, box.root / f"root/{name}.deb")
            wanted = f"/root/{name}.deb git {HOUSEKEEPERS} {HOST_SETTINGS}"
            run_in(box.root, f"apt-get -qq install --download-only --no-install-recommends {wanted}")
        box.boot()
        take_steps(box, steps)


def run(arguments: argparse.Namespace) -> int:
    is_other = arguments.release not in (None, platform.freedesktop_os_release()["VERSION_CODENAME"])
    if is_other and arguments.root == arguments.parser.get_default("root"):
        arguments.root = Path(f"{arguments.root}-{arguments.release}")
    prepare_root(arguments, PACKAGES, arguments.release)
    steps = [
        install,
        host_settings,
        python_variables,
        housekeeping,
        moved_state,
        *([] if arguments.no_upgrades else [upgrade, failed_restart]),
        remove,
    ]
    if not (is_other or arguments.no_upgrades):  # the checkout's environment needs this machine's libfuse
        steps.append(over_checkout)
    builder = arguments.root if is_other else None
    with tempfile.TemporaryDirectory(prefix="aspen-package-") as scratch:
        revisions = [1] if arguments.no_upgrades else [1, 2]
        packages = arguments.packages or [build(revision, scratch, builder) for revision in revisions]
        files = dict(zip(("old", "new"), packages, strict=False))
        try_on_fresh_host(arguments.root, files, steps)
        if not arguments.no_upgrades:
            files = {"release": build_release(history.PREVIOUS, scratch, builder), "new": packages[-1]}
            try_on_fresh_host(arguments.root, files, [refused_upgrade, change_of_release])
        if not arguments.packages and shutil.which("lintian"):
            return subprocess.call(["lintian", "--allow-root", "--fail-on", "error,warning", packages[-1]])
    return 0
