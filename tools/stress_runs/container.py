"""A Debian host in a container of systemd-nspawn: systemd is its PID 1, and it has no network but loopback.

The checkout and its environment are visible there, read-only and at the same paths. Everything else is a copy
of a root file system that debootstrap(8) has made, and is removed at the end.
"""

import argparse
import os
import platform
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from aspenfs.host.mountpoint import set_immutable
from tests.support.mount.mounting import BIN, ROOT, alive
from tests.support.waiting import wait_for

PACKAGES = "systemd,systemd-sysv,dbus,python3,fuse3,git,acl,procps,curl,less,iproute2,man-db"
BOOT_S = 240.0
PATH = f"/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:{BIN}"
HIERARCHIES = {"": ("/sys/fs/cgroup/unified", "/sys/fs/cgroup"), "name=systemd": ("/sys/fs/cgroup/systemd",)}

# The shell ends with the container, so a script's next line is not run before the boot.
PROFILE = f"""
PATH={PATH}
reboot() {{ command reboot "$@" && sleep infinity; }}
"""
ENTER = """#!/bin/sh
# Runs a command, or else a shell, as root in the container; waits while that boots.
enter() {{ nsenter --all --target "$pid" env -i HOME=/root TERM="${{TERM:-dumb}}" PATH={path} "$@"; }}
is_up() {{
    pid=$(cat {base}/pid 2>/dev/null) &&
        enter systemctl is-system-running --wait </dev/null 2>/dev/null | grep -qE 'running|degraded'
}}
until is_up; do
    [ -d {base} ] || {{ echo "the container is gone" >&2; exit 255; }}
    sleep 0.2
done
[ $# -gt 0 ] || set -- bash -c 'cd && exec bash --login'
enter "$@"
"""


def add_root_arguments(parser: argparse.ArgumentParser, name: str) -> None:
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    parser.add_argument(
        "--root",
        type=Path,
        default=cache / "aspenfs" / name,
        metavar="DIR",
        help="the root to copy; made if missing (default: %(default)s)",
    )
    parser.add_argument("--mirror", default="http://deb.debian.org/debian", metavar="URL", help="of Debian")


def prepare_root(arguments: argparse.Namespace, packages: str = PACKAGES, suite: str | None = None) -> None:
    """Makes the root of `add_root_arguments` if it is missing. Exits if no container can run here."""
    programs = ["systemd-nspawn", *([] if arguments.root.exists() else ["debootstrap"])]
    if os.geteuid() or not all(map(shutil.which, programs)):
        arguments.parser.error("this needs root, and: apt-get install systemd-container debootstrap")
    build_root(arguments.root, arguments.mirror, packages, suite)


def build_root(path: Path, mirror: str, packages: str, suite: str | None) -> None:
    """Without `suite` it is of this machine's release, so that the checkout's environment works there."""
    if not path.exists():
        print(f"making {path} with debootstrap; later runs use it again", flush=True)
        draft = path.with_name(f"{path.name}.new")
        shutil.rmtree(draft, ignore_errors=True)
        draft.mkdir(parents=True)
        suite = suite or platform.freedesktop_os_release()["VERSION_CODENAME"]
        command = ["debootstrap", "--variant=minbase", f"--include={packages}", suite, str(draft), mirror]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        shutil.rmtree(draft / "var/cache/apt/archives")
        draft.rename(path)


class Container:
    """Not running until `boot`. Close it, whatever happens."""

    def __init__(self, name: str = "box", namespace: str = "") -> None:
        """`namespace` is the file of a network namespace, for a host that reaches others."""
        self.name, self._namespace = name, namespace
        self.base = Path(tempfile.mkdtemp(prefix="aspen-boot-"))
        self.root, self.enter, self.console = self.base / "root", self.base / "enter", self.base / "console"
        self.pid = 0  # of its systemd
        self._nspawn: subprocess.Popen[bytes] | None = None
        self._groups: list[Path] = []

    def _make_root(self, pristine: Path) -> None:
        subprocess.run(["cp", "-a", "--reflink=auto", str(pristine), str(self.root)], check=True)

    def _remove_files(self) -> None:
        for mountpoint in [*self.root.glob("mnt/*"), *self.root.glob("srv/*")]:
            with suppress(OSError):
                set_immutable(mountpoint, False)
        shutil.rmtree(self.base)

    def install(self, pristine: Path) -> None:
        self._make_root(pristine)
        self.write("/etc/profile.d/aspenfs.sh", PROFILE)
        self.write("/etc/hostname", f"{self.name}\n")
        self.write("/etc/hosts", f"127.0.0.1 localhost\n127.0.1.1 {self.name}\n")
        self.write("/etc/fstab", "")
        self.write("/etc/tmpfiles.d/tmp.conf", "")  # the checkout may be below /tmp
        self.enter.write_text(ENTER.format(base=self.base, path=shlex.quote(PATH)))
        self.enter.chmod(0o755)
        if not Path("/run/systemd/system").exists():  # else systemd gives the container a scope
            self._make_groups()

    def write(self, path: str, text: str, mode: int = 0o644) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        file.chmod(mode)

    def read(self, path: str) -> str:
        """A file of its disk, also while it is off."""
        return (self.root / path.lstrip("/")).read_text()

    def _make_groups(self) -> None:
        """Control groups below those of this process, which the container's systemd may manage."""
        for line in Path("/proc/self/cgroup").read_text().splitlines():
            _, controllers, own = line.split(":", 2)
            for top in HIERARCHIES.get(controllers, ()):
                if Path(top, "cgroup.procs").exists():
                    self._groups.append(Path(top + own, self.base.name))
                    self._groups[-1].mkdir()
                    break

    def _command(self) -> list[str]:
        places = {ROOT, Path(sys.prefix), Path(sys.base_prefix)} - {Path("/usr")}
        words = [f"--bind-ro={place}" for place in sorted(places)]
        if vault := shutil.which("vault"):
            words.append(f"--bind-ro={os.path.realpath(vault)}:/usr/local/bin/vault")
        words.append("--keep-unit" if self._groups else "--property=DeviceAllow=/dev/fuse rw")
        moves = "".join(f"echo $$ > {shlex.quote(str(group))}/cgroup.procs; " for group in self._groups)
        return [
            "sh",
            "-ec",
            f'{moves}exec "$@"',
            "sh",
            "systemd-nspawn",
            "--boot",
            "--quiet",
            f"--directory={self.root}",
            f"--machine=aspen-boot-{os.getpid()}-{self.name}",
            "--register=no",
            f"--network-namespace-path={self._namespace}" if self._namespace else "--private-network",
            "--link-journal=no",
            "--resolv-conf=off",
            "--console=read-only",
            "--bind=/dev/fuse",
            "--capability=CAP_IPC_LOCK",
            *words,
        ]

    # --- power ---

    def boot(self) -> None:
        """Returns when systemd has started all units, or failed to."""
        self.power_on()
        self.sh("true")

    def power_on(self) -> None:
        self._remove_groups(keep_top=True)
        with self.console.open("ab") as console:
            self._nspawn = nspawn = subprocess.Popen(
                self._command(),
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                start_new_session=True,
            )
        wait_for(lambda: nspawn.poll() is not None or bool(self._find_systemd()), BOOT_S)
        self.pid = self._find_systemd()
        assert self.pid, f"the container does not boot:\n{self.console.read_text(errors='replace')[-2000:]}"
        (self.base / "pid").write_text(str(self.pid))

    def _find_systemd(self) -> int:
        assert self._nspawn is not None
        with suppress(OSError):
            own = self._nspawn.pid
            for child in Path(f"/proc/{own}/task/{own}/children").read_text().split():
                if Path(f"/proc/{child}/comm").read_text() == "systemd\n":
                    return int(child)
        return 0

    @property
    def is_running(self) -> bool:
        return self._nspawn is not None and self._nspawn.poll() is None

    def wait_off(self) -> None:
        if self._nspawn is not None:
            self._nspawn.wait(BOOT_S)
        (self.base / "pid").unlink(missing_ok=True)

    def power_off(self) -> None:
        os.kill(self.pid, signal.SIGRTMIN + 4)  # poweroff.target: systemd(1), SIGNALS
        self.wait_off()

    def reboot(self) -> None:
        self.power_off()
        self.boot()

    def kill(self) -> None:
        """Ends every process at once, as a crash of the host does."""
        if self.is_running:
            assert self._nspawn is not None
            os.kill(self._find_systemd() or self._nspawn.pid, signal.SIGKILL)
        self.wait_off()

    def close(self) -> None:
        self.kill()
        wait_for(lambda: not self.pid or not alive(self.pid), BOOT_S)
        self._remove_groups(keep_top=False)
        self._remove_files()

    def _remove_groups(self, *, keep_top: bool) -> None:
        for group in self._groups:
            for directory, _, _ in os.walk(group, topdown=False):
                if directory != str(group) or not keep_top:
                    os.rmdir(directory)

    # --- commands ---

    def sh(self, script: str, *, check: bool = True, during_boot: bool = False) -> str:
        """What bash prints there, as root, with stderr. Unless `during_boot`, the boot ends first."""
        enter = [str(self.enter)]
        if during_boot:
            enter = ["nsenter", "--all", f"--target={self.pid}", "env", "-i", "HOME=/root", f"PATH={PATH}"]
        done = subprocess.run(
            [*enter, "bash", "-ec", script],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=BOOT_S,
            check=False,
        )
        assert not check or done.returncode == 0, f"exit {done.returncode}: {script.strip()}\n{done.stdout}"
        return done.stdout.strip()

    def wait_until(self, script: str, patience_s: float = BOOT_S) -> None:
        """Repeats a script until it succeeds, also during the boot."""

        def succeeds() -> bool:
            return self.sh(f"{script} && echo yes || sleep 0.5", check=False, during_boot=True).endswith(
                "yes"
            )

        if not wait_for(succeeds, patience_s):
            self.sh(script, during_boot=True)

    def show(self, unit: str, name: str) -> str:
        """A property of a unit."""
        return self.sh(f"systemctl show --value --property={name} {shlex.quote(unit)}")
