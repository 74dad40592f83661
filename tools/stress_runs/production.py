"""The step `production` of `tools/stress boot`: types the commands of docs/production.md on fresh hosts."""

import fcntl
import os
import re
import shlex
import signal
import struct
import subprocess
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from tests.support.mount.mounting import ROOT
from tests.support.mount.networks import HostNetwork
from tests.support.object_store.locked import store_on_bridge
from tools.stress_runs.container import Container

COMMANDS_MAX = 12
UNIT = "aspenfs@mnt-aspen.service"
EXPORTS = "/root/store.sh"  # has the line that the page asks for in root's shell
DISK_BYTES = 4 << 30
EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH = 0x8004587D, struct.pack("I", 2)


class DiskHost(Container):
    """A container whose changes go to an ext4 disk of its own, which loses unsynced writes with the power."""

    def _make_root(self, pristine: Path) -> None:
        self._pristine = pristine.resolve()
        self._run(f"mkdir root disk; truncate -s {DISK_BYTES} image; mkfs.ext4 -q image")
        self._mount()

    def _run(self, script: str, *arguments: Path) -> None:
        subprocess.run(["sh", "-ec", script, "sh", *arguments], cwd=self.base, check=True)

    def _mount(self) -> None:
        self._run("mount -o loop,noinit_itable image disk; mkdir -p -m 755 disk/upper disk/work")
        self._run(
            'mount -t overlay -o "lowerdir=$1,upperdir=disk/upper,workdir=disk/work" host root',
            self._pristine,
        )

    def _unmount(self) -> None:
        self._run(
            "for place in root disk; do if findmnt -M $PWD/$place >/dev/null; then umount -l $place; fi; done"
        )

    def _remove_files(self) -> None:
        self._unmount()
        super()._remove_files()

    def lose_unsynced(self) -> None:
        """Drops what the killed host has not synced."""
        descriptor = os.open(self.base / "disk", os.O_RDONLY)
        try:
            if os.fstat(descriptor).st_dev == self.base.stat().st_dev:
                raise OSError("the host's disk is not mounted")  # the ioctl would stop this machine's
            fcntl.ioctl(descriptor, EXT4_IOC_SHUTDOWN, NO_LOG_FLUSH)
        finally:
            os.close(descriptor)

    def reconnect_disk(self) -> None:
        """Mounts a copy, since another mount namespace may keep the stopped file system."""
        self._unmount()
        self._run("cp --sparse=always image copy; mv copy image")
        self._mount()


@contextmanager
def hosts(pristine: Path, names: str = "abcd") -> Iterator[list[DiskHost]]:
    """Boots a host for each letter, with aspenfs installed, on a network with an S3 store and no way out."""
    with ExitStack() as stack:
        network, boxes = stack.enter_context(closing(HostNetwork(len(names)))), []
        store = stack.enter_context(store_on_bridge(network))
        variables = shlex.join(f"{name}={value}" for name, value in store.environment.items())
        for name, place in zip(names, network.hosts.values(), strict=True):
            boxes.append(box := stack.enter_context(closing(DiskHost(name, f"/proc/{place.pid}/ns/net"))))
            box.install(pristine)
            box.write("/etc/resolv.conf", "")
            box.write(EXPORTS, f"export {variables}\n")
            box.boot()
            box.sh("aspen install-system; useradd --create-home ann; sync --file-system /")
        yield boxes


def cut_power(boxes: list[DiskHost]) -> None:
    """Kills the hosts at once, and boots them again."""
    for box in boxes:
        os.kill(box.pid, signal.SIGKILL)
    for step in (DiskHost.wait_off, DiskHost.lose_unsynced, DiskHost.reconnect_disk, DiskHost.power_on):
        for box in boxes:
            step(box)
    for box in boxes:
        box.sh("true")


def visit(boxes: list[DiskHost]) -> None:
    """Keeps the hosts running until this process is stopped."""
    cuts = []
    signal.signal(signal.SIGUSR1, lambda *_: cuts.append(boxes[:3]))
    for box in boxes:
        print(f"{box.name}: {box.enter} [COMMAND]; its files are in {box.root}")
    print(f"kill -USR1 {os.getpid()} cuts the power of a, b and c; kill {os.getpid()} removes all hosts")
    while True:
        for box in boxes:
            if not box.is_running:
                box.wait_off()
                box.boot()
        if cuts:
            cut_power(cuts.pop())
            print("a, b and c have booted again")
        time.sleep(0.5)


def commands(heading: str, page: str = "docs/production.md") -> list[tuple[str, str]]:
    """Returns the host and the text of each command under a heading of the page."""
    section = (ROOT / page).read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    found = re.findall(r"(?m)^(\w+)[#$] (.*)", section)
    assert found, heading
    return found


def check(a: DiskHost, b: DiskHost, c: DiskHost, d: DiskHost) -> None:
    """docs/production.md on three hosts; a power loss; a clone over HTTPS; a restore on a fourth"""
    by_name, screen = {box.name: box for box in (a, b, c, d)}, []

    def last(pattern: str) -> str:
        return re.findall(pattern, "\n".join(screen))[-1]

    def type_on(box: DiskHost, command: str, around: str = f"cd; . {EXPORTS}; {{}}") -> str:
        if "…" in command:  # it is pasted from what an earlier command has printed
            command = last(" ".join(command.split()[:2]) + " .*")
        screen.append(box.sh(around.format(command)))
        print(f"    {box.name}# {command}\n" + re.sub("(?m)^", "    ", screen[-1]))
        return screen[-1]

    typed = commands("Set up three hosts")
    assert len(typed) <= COMMANDS_MAX
    for name, command in typed:
        type_on(by_name[name], command)
    for name, command in commands("Check the result"):
        by_name[name].wait_until(command)
    a.sh("""
        cd; [ ! -e demo-keys.txt ]
        aspen secrets put secret/db password=hunter2
        git init -q -b main app; cd app; echo hello > README; git add .
        git -c user.name=root -c user.email=root@example.org commit -qm one
        git push -q /mnt/aspen/forge/team/app.git main
    """)
    secret = "grep -q hunter2 /mnt/aspen/secrets/secret/db"

    c.write("/root/unsynced", "lost")
    cut_power([a, b, c])
    assert not c.sh("cat /root/unsynced 2>/dev/null", check=False), "the power cut has lost nothing"
    for box in (a, b, c):
        box.wait_until(f"{secret} && aspen status")
        assert (box.show(UNIT, "ActiveState"), box.show(UNIT, "NRestarts")) == ("active", "0")
        box.sh("grep -q inotify /var/lib/aspenfs/mount.json")
    assert len({box.read("/etc/aspenfs/mnt-aspen/unseal.key") for box in (a, b, c)}) == 3

    url = last(r"aspen login (\S+)")
    assert "certificate" in d.sh(f"! git ls-remote {url}/forge/team/app.git")
    as_ann = f"echo {last('password: (.*)')} | runuser -l ann -c '{{}}'"
    for _, command in commands("Log in and clone over HTTPS"):
        type_on(d, re.sub("https://[^/ ]+", url, command), as_ann)
    assert d.read("/home/ann/app/README") == "hello\n"
    for other in {*re.findall(r"https://[\d.:]+", "\n".join(screen))}:
        d.sh(f"curl -fsS --cacert /home/ann/.config/aspenfs/ca-*.crt {other}/v1/sys/health")

    a.sh("aspen backup continuous --run")  # the next point would come within five minutes
    d.write("/root/demo-keys.txt", last(r"(?s)# The keys of.*?AGE-SECRET-KEY-\w+") + "\n", 0o600)
    type_on(a, "aspen status")
    for box in (a, b, c):
        box.kill()
    for name, command in commands("Restore the whole cluster", "docs/backups.md"):
        type_on(by_name[name], command)
    cut_power([d])
    d.wait_until(f"{secret} && aspen status && aspen check")
    assert d.sh("git -C /mnt/aspen/forge/team/app.git show main:README") == "hello"
    d.sh("curl -fsS --cacert /home/ann/.config/aspenfs/ca-*.crt https://d:8200/v1/sys/health")
