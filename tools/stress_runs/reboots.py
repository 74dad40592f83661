"""The step `reboots` of `tools/stress boot`: three hosts with the package go down and return in any order."""

import random
import re
import shutil
import subprocess
import time
from functools import cached_property
from pathlib import Path
from typing import NamedTuple

from tests.support import history
from tools.stress_runs import package
from tools.stress_runs.chroot import run_in
from tools.stress_runs.production import UNIT, DiskHost

LAST_RELEASE = list(history.COMMITS)[-1]
LOGIN_S = 60.0  # from power on, with three hosts that boot on two cores
TIMED_BOOTS = 5
BIND = "/mnt/aspen/files/www /srv/www none bind,_netdev 0 0\n"
SITE = "server { listen 80 default_server; root /srv/www; dav_methods PUT; }\n"
# It has no Restart=, so one start that comes too early shows.
APP = """
[Unit]
RequiresMountsFor=/mnt/aspen
[Service]
User=www-data
RuntimeDirectory=app
ExecStartPre=cp /mnt/aspen/secrets/secret/db.d/password /run/app/password
ExecStart=sleep infinity
[Install]
WantedBy=multi-user.target
"""
ALLOW_LOGIN = """
runuser -l ann -c 'ssh-keygen -q -N "" -t ed25519 -f ~/.ssh/id_ed25519; cp .ssh/*.pub .ssh/authorized_keys'
"""
# A newer sshd shuts an address out for a while after failed attempts, so none is made too early.
LOG_IN = (
    "systemctl is-active -q systemd-user-sessions && "
    "runuser -u ann -- ssh -o BatchMode=yes -o StrictHostKeyChecking=no 127.0.0.1 true"
)
# A bind mount of the root that is not recursive shows what the other mounts cover.
COVERED = "unshare --mount sh -c 'mount --bind / /media; find /media/mnt/aspen /media/srv/www -mindepth 1'"


class PackagedRoots:
    """Makes copies of a pristine root in which a package is installed. `is_foreign` means another Debian."""

    def __init__(self, pristine: Path, scratch: Path, *, is_foreign: bool) -> None:
        self._pristine = pristine
        self._scratch = scratch
        self._builder = pristine if is_foreign else None

    @cached_property
    def _new_package(self) -> Path:
        return package.build(1, str(self._scratch), self._builder)

    def with_checkout(self) -> Path:
        return self._install("checkout", self._new_package, "ca-certificates")

    @cached_property
    def with_last_release(self) -> Path:
        """A root that also has nginx and sshd, and the checkout's package as /root/new.deb."""
        old_package = package.build_release(LAST_RELEASE, str(self._scratch), self._builder)
        root = self._install("release", old_package, "nginx openssh-server e2fsprogs")
        shutil.copy(self._new_package, root / "root/new.deb")
        return root

    def _install(self, name: str, file: Path, others: str) -> Path:
        root = self._scratch / name
        subprocess.run(["cp", "-aT", self._pristine, root], check=True)
        shutil.copy(file, root / "root/first.deb")
        policy = root / "usr/sbin/policy-rc.d"  # so that no server starts in this machine's network
        policy.write_text("#!/bin/sh\nexit 101\n")
        policy.chmod(0o755)
        run_in(
            root, f"apt-get -qq update; apt-get -qq install --no-install-recommends /root/first.deb {others}"
        )
        policy.unlink()
        return root


class Plan(NamedTuple):
    seed: int
    reboots: int
    gap_s_max: float


def check(plan: Plan, *boxes: DiskHost) -> None:
    """three hosts, upgraded from the last release, with nginx on a bind mount; reboots in any order"""
    set_up(*boxes)
    print(f"    {LAST_RELEASE}: {time_boots(boxes[2])}", flush=True)
    for box in boxes:
        assert "FAILED" not in box.sh("apt-get --yes --quiet install /root/new.deb")
        box.wait_until("aspen status --wait 0")
    print(f"    upgraded: {time_boots(boxes[2])}", flush=True)
    for box in boxes:
        add_services(box)
    chance = random.Random(plan.seed)
    for number in range(plan.reboots):
        reboot(chance, boxes, plan.gap_s_max)
        for box in boxes:
            check_serves(box, f"{box.name}{number}")
        assert len(boxes[0].sh("ls /mnt/aspen/files/www").split()) == len(boxes) * (number + 1)
    downgrade_and_purge(boxes[2])


def set_up(first: DiskHost, *others: DiskHost) -> None:
    first.sh("cd; aspen setup demo /mnt/aspen --yes")
    for box in others:
        box.sh(re.findall("aspen join .*", first.sh("aspen ticket create --setup"))[-1])
    first.sh("""
        aspen secrets put secret/db password=hunter2
        aspen secrets allow www-data secret/db
        install -d -o www-data /mnt/aspen/files/www
    """)


def add_services(box: DiskHost) -> None:
    box.write("/etc/fstab", BIND)
    box.write("/etc/nginx/sites-available/default", SITE)
    box.write("/etc/systemd/system/app.service", APP)
    box.sh(f"""
        mkdir /srv/www; systemctl daemon-reload; mount -a
        systemctl restart nginx; systemctl enable --now app
        {ALLOW_LOGIN}
        sync --file-system /
    """)


def time_boots(box: DiskHost) -> str:
    """Reboots one host beside a quorum, and returns the median time in which its unit has started."""
    times_s = []
    for _ in range(TIMED_BOOTS):
        box.reboot()
        began, ready = (
            int(box.show(UNIT, f"{at}TimestampMonotonic")) for at in ("InactiveExit", "ActiveEnter")
        )
        times_s.append((ready - began) / 1e6)
    return f"with a quorum, the unit starts in {sorted(times_s)[TIMED_BOOTS // 2]:.1f} s"


def reboot(chance: random.Random, boxes: tuple[DiskHost, ...], gap_s_max: float) -> None:
    """Takes two or three hosts down, each by a power cut or in order, and boots them one after the other."""
    chosen = chance.sample(boxes, chance.choice([2, 3, 3, 3]))
    story = []
    for box in chosen:
        if chance.random() < 0.5:
            story.append(f"{box.name} shuts down")
            box.power_off()
        else:
            story.append(f"{box.name} loses power")
            box.kill()
            box.lose_unsynced()
            box.reconnect_disk()
    chance.shuffle(chosen)
    for box in chosen:
        box.power_on()
        boots_next_s = time.monotonic()
        box.wait_until(LOG_IN, LOGIN_S)
        story.append(f"{box.name} boots, admits a login after {time.monotonic() - boots_next_s:.0f} s")
        if box is not chosen[-1]:
            gap_s = chance.choice([0, chance.uniform(0, gap_s_max), gap_s_max])
            story.append(f"{gap_s:.0f} s pass")
            time.sleep(max(0, boots_next_s + gap_s - time.monotonic()))
    print(f"    {'; '.join(story)}", flush=True)


def check_serves(box: DiskHost, upload: str) -> None:
    for unit in (UNIT, "srv-www.mount", "nginx", "app"):
        assert box.show(unit, "ActiveState") == "active", f"{unit} does not run on {box.name}"
    assert box.sh("cat /run/app/password") == "hunter2"
    box.wait_until("aspen status")
    box.sh(f"curl -fsS -T /etc/hostname 127.0.0.1/{upload}")
    assert box.sh(COVERED) == ""


def downgrade_and_purge(box: DiskHost) -> None:
    """The mount outlasts both, and the host says what that means for the next boot and for the mountpoint."""
    assert "FAILED" in box.sh("apt-get --yes --quiet --allow-downgrades install /root/first.deb")
    box.wait_until("aspen status | grep 'at a boot, the node would not mount'")
    box.sh("apt-get --yes --quiet install /root/new.deb")
    box.wait_until("! aspen status | grep 'would not mount'")
    assert "run: chattr -i '/mnt/aspen'" in box.sh("apt-get --yes --quiet purge aspenfs")
    box.sh(f"sleep 70; curl -fsS -T /etc/hostname 127.0.0.1/purged; systemctl stop {UNIT}")
    box.sh("chattr -i /mnt/aspen; rmdir /mnt/aspen")
