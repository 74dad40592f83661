"""Boots, kills and shuts down a host under systemd, with a service that depends on a secret.

    tools/stress boot [--steps NAME,...]      the checks; exits 1 at the first that fails
    tools/stress boot --shell                 a root shell on a fresh host, to try the manual
    tools/stress boot --wait                  the same host without a shell; prints how to enter it
    tools/stress boot --hosts                 the four fresh hosts of the step `production`, to try that page
    tools/stress boot --release trixie        the checks with the package, on the systemd of another Debian

The host is a container with a private network; this machine's system is not changed. Needs root, FUSE, and
Debian with the packages systemd-container and debootstrap. docs/dev/testing.md is the manual.
"""

import argparse
import json
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from aspenfs.limits import UNSEAL_MAJORITY_S
from tools.harness.dispatch import ROOT
from tools.stress_runs import at_login, production, reboots, rolling_upgrade
from tools.stress_runs.container import BOOT_S, Container, add_root_arguments, prepare_root

UNIT = "aspenfs@mnt-aspen.service"
CONFIGURATION = "/etc/aspenfs/mnt-aspen.conf"
DROP_IN = f"/etc/systemd/system/{UNIT}.d/stress.conf"
SECRET = "/mnt/aspen/secrets/secret/app/db.d/password"
PATIENCE_S = 90.0
CLIENT_WAITS_S = 20.0  # longer than a client looks for a member after the boot

# It reads its secret once, as its own user, and writes to the mount while it is stopped.
APP = f"""
[Unit]
{{dependency}}
[Service]
User=www-data
RuntimeDirectory=app
ExecStartPre=cp {SECRET} /run/app/password
ExecStart=sleep infinity
ExecStop=sh -c 'sleep 1; echo stopped >> /mnt/aspen/files/app/log'
[Install]
WantedBy=multi-user.target
"""
# It ends at its first error. An append would be allowed to fail at a crash.
HOLDER = """
[Service]
WorkingDirectory=/mnt/aspen/files
ExecStart=sh -ec 'exec 3> held; flock 3; while :; do echo line >&3; ls > /dev/null; sleep 0.2; done'
"""
SLOW_DISK = "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nExecStart=sleep 15\n"
LATE_DISK = "/disk /srv/late none bind,nofail,x-systemd.requires=slow-disk.service 0 0\n"
# A folder is bound as it would be from NFS, and as from a local disk.
BINDS = """
/mnt/aspen/files/app /srv/app none bind,_netdev 0 0
/mnt/aspen/files/app /srv/habit none bind 0 0
"""
# Local file systems inside the mount, and below a bind mount of it.
INNER_MOUNTS = """
tmpfs /mnt/aspen/files/inner tmpfs defaults 0 0
tmpfs /srv/app/cache tmpfs defaults 0 0
tmpfs /srv/app/lazy tmpfs x-systemd.automount,nofail 0 0
/srv/app/cache /srv/cache none bind 0 0
"""
HOOK = "#!/bin/sh -e\nid -un > /mnt/aspen/files/app/hooked\n"

SET_UP = """
aspen install-system
aspen init demo /mnt/aspen {more} -o acl,http=127.0.0.1:8200,unseal=/etc/aspenfs/unseal.key
aspen secrets init --output /root/shares
aspen secrets opener add box /etc/aspenfs/unseal.key
aspen secrets put secret/app/db user=app password=hunter2
aspen secrets allow www-data secret/app/
cd /mnt/aspen/files
install -d -o www-data app
install -g games /etc/hostname closed
setfacl --set u::rw,u:www-data:rw,g::-,m::rw,o::- closed
cd /
umount /mnt/aspen
"""


class Host:
    """The container, with a node in `state` and a service that needs the unit `needs`.

    The service names that unit if `names_unit`, and otherwise only the path.
    """

    def __init__(self, box: Container, needs: str, state: str = "", *, names_unit: bool = True) -> None:
        self.box, self.needs, self.state = box, needs, state or "/var/lib/aspenfs"
        if state:
            box.write("/etc/systemd/system/slow-disk.service", SLOW_DISK)
            box.write("/etc/fstab", LATE_DISK)
            box.sh("mkdir /disk /srv/late; mount --bind /disk /srv/late")
        self.printed = self.sh(SET_UP.format(more=f"--state-dir {state}" if state else ""))
        dependency = (
            f"Requires={needs}\nAfter={needs}" if names_unit else "RequiresMountsFor=/mnt/aspen/files"
        )
        box.write("/etc/systemd/system/app.service", APP.format(dependency=dependency))
        box.sh("systemctl enable app")

    def sh(self, script: str, *, check: bool = True) -> str:
        return self.box.sh(f"export ASPEN_STATE_DIR={self.state}\n{script}", check=check)

    def wait_until(self, script: str) -> None:
        self.box.wait_until(f"export ASPEN_STATE_DIR={self.state}\n{script}", PATIENCE_S)

    def check_serves(self) -> None:
        """The service has its secret, and all options hold."""
        assert self.box.show("app", "ActiveState") == "active", "the dependent service does not run"
        assert self.sh("cat /run/app/password") == "hunter2"
        assert '"sealed":false' in self.sh("curl -s 127.0.0.1:8200/v1/sys/seal-status").replace(" ", "")
        reader = "setpriv --reuid=games --regid=games --clear-groups cat /mnt/aspen/files/closed"
        assert "Permission denied" in self.sh(reader, check=False), "the ACL does not hold"
        self.sh("aspen status")

    def hold(self) -> None:
        """Starts a program that works in the mount, with an open file and a lock."""
        self.box.write("/etc/systemd/system/holder.service", HOLDER)
        self.sh("rm -f /mnt/aspen/files/held; systemctl start holder")
        self.wait_until("[ -s /mnt/aspen/files/held ]")

    def check_stays(self, script: str, *, is_replaced: bool = True) -> None:
        """Runs a script after which another daemon serves, or the same one. The program of `hold` must go
        on, and systemd must start nothing anew.
        """
        invocations = f"systemctl show -P InvocationID {self.needs} app holder"
        before, pid = self.sh(invocations), self.sh(f"cat {self.state}/daemon.pid")
        self.sh(script)
        self.wait_until(f"[ $(cat {self.state}/daemon.pid) {'!=' if is_replaced else '='} {pid} ]")
        self.wait_until(f"cat {SECRET} && curl -s 127.0.0.1:8200")
        size = "$(stat -c %s /mnt/aspen/files/held)"
        self.wait_until(f"[ {size} -gt {self.sh(f'echo {size}')} ]")
        self.sh("systemctl is-active holder; ! flock -n /mnt/aspen/files/held true")
        assert self.sh(invocations) == before, "systemd has started a unit anew"
        self.check_serves()

    def check_ended(self) -> None:
        """Nothing is mounted, and neither keeper nor daemon is left."""
        self.sh("! grep ' /mnt/aspen ' /proc/mounts")
        self.wait_until("! pgrep -f 'aspenfs[.]cli[.]'")
        assert not self.sh(f"ls {self.state} | grep -E 'keeper|daemon.pid'", check=False)

    def check_restarts(self, signal: str) -> None:
        """After this signal for the keeper, systemd starts the unit and the service anew."""
        before = self.box.show("app", "InvocationID")
        self.sh(f"kill -{signal} $(cat {self.state}/keeper.pid)")
        self.wait_until(f"[ $(systemctl show -P InvocationID app) != {before} ] && systemctl is-active app")
        self.check_serves()

    def check_shutdown(self) -> None:
        """The service stops first, then the daemon, and only then the state's disk."""
        self.sh("rm -f /mnt/aspen/files/app/log")
        self.box.power_off()
        last = self.box.read(f"{self.state.replace('/srv/late', '/disk')}/daemon.log").splitlines()[-1]
        assert "the daemon exits" in last, last
        self.box.boot()
        self.check_serves()
        assert self.sh("cat /mnt/aspen/files/app/log") == "stopped"
        journal = self.sh("journalctl --boot=-1 | grep -E 'umount|/srv|/mnt'")
        assert not re.search("Failed unmounting .*(/srv|/mnt)", journal.replace(str(ROOT), "")), journal


def with_unit(box: Container, *, names_unit: bool = True) -> Host:
    host = Host(box, UNIT, names_unit=names_unit)
    host.sh('systemctl enable --now "aspenfs@$(systemd-escape --path /mnt/aspen)"; systemctl start app')
    return host


def unit(box: Container) -> None:
    """the unit as the manual enables it: shutdown, boot, kill -9 of the keeper, a crash of the host"""
    host = with_unit(box)
    host.check_shutdown()
    assert box.show(UNIT, "NRestarts") == "0"
    host.check_restarts("KILL")
    host.sh("echo kept > /mnt/aspen/files/note; sync /mnt/aspen/files/note")
    box.kill()
    box.boot()
    host.check_serves()
    assert host.sh("cat /mnt/aspen/files/note") == "kept"
    host.sh(f"systemctl stop {UNIT}")
    assert f"systemctl start {UNIT}" in host.sh("aspen status", check=False)


def binds(box: Container) -> None:
    """RequiresMountsFor= and bind mounts through a boot, a restart, a killed keeper and a stop"""
    host = with_unit(box, names_unit=False)
    box.write("/etc/fstab", BINDS)
    box.sh("mkdir /srv/app /srv/habit /srv/hand; systemctl daemon-reload; mount -a")

    def check_bound() -> None:
        host.wait_until("systemctl is-active app srv-app.mount srv-habit.mount >/dev/null")
        host.wait_until("[ $(cat /srv/app/log /srv/habit/log | grep -c stopped) -ge 2 ]")
        host.check_serves()

    host.check_shutdown()
    check_bound()
    assert "ordering cycle" not in box.console.read_text(errors="replace") + box.sh("journalctl --boot")
    box.sh("systemctl is-active local-fs.target")
    host.check_restarts("KILL")
    check_bound()
    box.sh(f"mount --bind /mnt/aspen/files/app /srv/hand; cd /srv/app; systemctl restart {UNIT}")
    check_bound()
    follow_advice(host, "/srv/hand")
    box.sh("grep stopped /srv/hand/log; umount /srv/hand")

    box.sh(f"systemctl stop {UNIT}; ! mkdir /mnt/aspen/files")
    host.check_ended()
    box.sh(f"systemctl start {UNIT}")
    follow_advice(host, "app.service", "srv-app.mount", "srv-habit.mount")
    check_bound()


def inner(box: Container) -> None:
    """local file systems inside the mount and below a bind mount, through two reboots"""
    host = with_unit(box)
    box.write("/etc/fstab", BINDS + INNER_MOUNTS)
    box.sh("mkdir /srv/app /srv/habit /srv/cache; cd /mnt/aspen/files; mkdir inner app/cache app/lazy")
    for _ in range(2):  # the second shutdown has these mounts
        host.check_shutdown()
        for path in ("/mnt/aspen/files/inner", "/srv/app/cache", "/srv/cache"):
            box.sh(f"findmnt --types tmpfs {path}")
        box.sh("systemctl is-active local-fs.target; systemd-analyze verify default.target --man=no")
    messages = box.console.read_text(errors="replace") + box.sh("journalctl")
    cycles = re.findall(".*(?:ordering cycle|Found dependency on).*", messages)
    assert not cycles, "\n".join(cycles)


def writable(box: Container) -> None:
    """without the right to make its mountpoint immutable, the status has one note, also after a restart"""
    box.write(DROP_IN, "[Service]\nCapabilityBoundingSet=~CAP_LINUX_IMMUTABLE\n")
    host = with_unit(box)
    assert host.sh("aspen restart >/dev/null; aspen status").count("`chattr +i`: /mnt/aspen") == 1
    host.sh(f"rm {DROP_IN}; systemctl daemon-reload; systemctl restart {UNIT}")
    assert "chattr" not in host.sh("aspen status")


def follow_advice(host: Host, *names: str) -> None:
    """Waits until the status names just these units or paths as down, and runs its commands."""

    def find_down() -> list[dict[str, str]]:
        conditions = json.loads(host.sh("aspen status --json"))["conditions"]
        return [condition for condition in conditions if condition["name"] == "unit_down"]

    host.wait_until(f"aspen status | grep -F {names[0]}")
    down = find_down()
    assert sorted(condition["cause"].split()[0] for condition in down) == sorted(names), down
    for condition in down:
        host.sh(condition["advice"])
    host.wait_until("! aspen status --json | grep -q unit_down")


def options(box: Container) -> None:
    """an option that `aspen restart` changes stays so, although INSTANCE.conf has the former value"""
    box.write(CONFIGURATION, "ASPEN_OPTIONS=noatime,metrics=127.0.0.1:9420\n")
    host = with_unit(box)
    host.sh(f"aspen restart -o metrics=127.0.0.1:9421; systemctl reload {UNIT}")
    box.reboot()
    host.sh("curl -sf 127.0.0.1:9421/metrics; ! curl -s 127.0.0.1:9420; findmnt -O noatime /mnt/aspen")
    host.wait_until(f"aspen status | grep '{CONFIGURATION} has metrics=127.0.0.1:9420'")
    host.sh(f"sed -i s/9420/9422/ {CONFIGURATION}")
    box.reboot()
    host.sh("curl -sf 127.0.0.1:9422/metrics")


def habits(box: Container) -> None:
    """SIGHUP and SIGUSR1 for the whole unit; then a move to another disk, with scheduled backups"""
    host = with_unit(box)
    assert "remote-fs.target" in box.show(UNIT, "Before").split()
    host.hold()
    host.check_stays(f"for one in HUP USR1; do systemctl kill -s $one {UNIT}; done", is_replaced=False)
    box.sh(f"""
        aspen backup schedule /srv/backups --encrypt-to $(aspen secrets keygen /root/backup.key)
        systemctl stop holder {UNIT}
        cp -a /var/lib/aspenfs /srv/larger
        echo ASPEN_STATE_DIR=/srv/larger >> {CONFIGURATION}
    """)
    box.reboot()
    timer = json.loads(box.sh("rm -r /var/lib/aspenfs; aspen backup schedule --json"))["schedule"]["timer"]
    assert box.sh("cd /etc/systemd/system; ls *.timer") == timer
    host.wait_until(f"systemctl is-active {timer}")
    box.sh(f"systemctl start {timer.removesuffix('.timer')}; [ $(ls /srv/backups | wc -l) -ge 2 ]")
    assert "ordering cycle" not in box.sh("journalctl --boot")


def takeover(box: Container) -> None:
    """reloads with good and bad options and kill -9 of the daemon, under a program; then a stop"""
    host = with_unit(box)
    host.hold()

    def reload(options: str) -> str:
        return f"echo ASPEN_OPTIONS={options} > {CONFIGURATION}; systemctl reload {UNIT}"

    metrics = "curl -sf 127.0.0.1:9420/metrics | grep aspen"
    host.check_stays(reload("metrics=127.0.0.1:9420"))
    host.sh(metrics)
    # The second mistake shows only when the successor starts, so a third daemon has the former options.
    for options, cause in {"nosiud": "unknown option", "metrics=127.0.0.1:8200": "cannot serve"}.items():
        host.check_stays(f"! {{ {reload(options)}; }}", is_replaced=options != "nosiud")
        host.sh(f"journalctl --unit={UNIT} | grep 'mount.aspen: .*{cause}'; {metrics}")
    host.check_stays(f"kill -KILL $(cat {host.state}/daemon.pid)")
    host.sh(metrics)
    host.check_stays("aspen restart")
    assert box.show(UNIT, "MainPID") == host.sh(f"cat {host.state}/keeper.pid")
    host.sh(f"systemctl stop holder {UNIT}")
    host.check_ended()
    assert (box.show(UNIT, "Result"), box.show(UNIT, "NRestarts")) == ("success", "0")


def confined(box: Container) -> None:
    """hooks, git, web pages and backups work under the unit's restrictions"""
    host = with_unit(box)
    box.write("/usr/local/bin/hook", HOOK, 0o755)
    box.write("/etc/aspenfs/hooks.toml", '[[exec]]\nprogram = "/usr/local/bin/hook"\nuser = "www-data"\n')
    host.sh("""
        aspen forge create site
        aspen hook put site --on forge.ref_update -- /usr/local/bin/hook
        git init -q -b main /root/site; cd /root/site; echo '# Site' > README.md; git add .
        git -c user.name=ann -c user.email=ann@example.org commit -qm one
        git push -q /mnt/aspen/forge/site.git main
        git clone -q /mnt/aspen/forge/site.git /root/clone
        curl -s -o /dev/null 127.0.0.1:8200/
        aspen backup /root/demo.aspen
        aspen check
    """)
    host.wait_until("grep -qx www-data /mnt/aspen/files/app/hooked")
    host.check_serves()
    host.sh(f"! grep -E ' (WARNING|ERROR) ' {host.state}/daemon.log | grep -v unseal.key")
    print(f"    {host.sh(f'systemd-analyze security {UNIT} | tail -n 1')}")


def watchdog(box: Container) -> None:
    """an idle daemon is left alone, one that hangs gets a successor, and a keeper that hangs a restart"""
    box.write(DROP_IN, "[Service]\nWatchdogSec=10s\n")
    host = with_unit(box)
    pid = host.sh(f"cat {host.state}/daemon.pid")
    time.sleep(25)
    assert host.sh(f"cat {host.state}/daemon.pid") == pid
    host.hold()
    host.check_stays(f"kill -STOP {pid}")
    host.sh("systemctl stop holder")
    assert box.show(UNIT, "NRestarts") == "0"
    host.check_restarts("STOP")


def mistakes(box: Container) -> None:
    """the unit is not restarted for a mistake in its configuration"""
    host = Host(box, UNIT)
    for line, cause in {
        "ASPEN_SPEC=other": "holds the cluster 'demo'",
        "ASPEN_SPEC=.:/nowhere": "does not exist",
        "ASPEN_STATE_DIR=/srv/empty": "does not contain a cluster",
        "ASPEN_OPTIONS=nosiud": "unknown option",
        "ASPEN_OPTIONS=metrics=127.0.0.1:8200": "cannot serve",
        "ASPEN_OPTIONS=http_cert=/none.crt,http_key=/none.key": "No such file",
    }.items():
        box.write(CONFIGURATION, line + "\n")
        host.sh(f"systemctl daemon-reload; systemctl reset-failed; ! systemctl start {UNIT}")
        assert box.show(UNIT, "ActiveState") == "failed", f"{line}: it is started again"
        assert cause in box.show(UNIT, "StatusText"), line
    host.sh(f"rm {CONFIGURATION}; systemctl reset-failed; systemctl start app")
    host.check_serves()  # no mistake was remembered
    other = "aspenfs@mnt-a\\x2db.service"  # its configuration must be found too
    box.write("/etc/aspenfs/mnt-a\\x2db.conf", "ASPEN_STATE_DIR=/srv/empty\n")
    host.sh(f"mkdir /mnt/a-b; systemctl daemon-reload; ! systemctl start '{other}'")
    assert "/srv/empty: does not contain a cluster" in box.show(other, "StatusText")


def late_unit(box: Container) -> None:
    """the unit, with the state on a disk that is mounted 15 s late"""
    host = Host(box, UNIT, "/srv/late/state")
    box.write(CONFIGURATION, f"ASPEN_STATE_DIR={host.state}\n")
    host.sh(f"systemctl enable --now {UNIT}; systemctl start app")
    host.check_shutdown()
    assert box.show(UNIT, "NRestarts") == "0"


def fstab(box: Container) -> None:
    """the printed line for fstab, with the state on such a disk; takeovers, kill -9, and NAME= in mount(8)"""
    host = Host(box, "mnt-aspen.mount", "/srv/late/state")
    line = host.printed.partition("in /etc/fstab: ")[2].splitlines()[0]
    box.write("/etc/fstab", f"{line}\n{LATE_DISK}")
    assert "http=" not in line
    box.write("/etc/fstab", f"{line.replace('nofail', 'nofail,http=127.0.0.1:8201')}\n{LATE_DISK}")
    box.reboot()
    host.sh("curl -s 127.0.0.1:8201; aspen restart -o http=127.0.0.1:8200")
    host.sh("mount -o remount,noexec /mnt/aspen")
    box.reboot()
    host.check_serves()
    host.check_shutdown()
    host.hold()
    host.check_stays("aspen restart")
    host.check_stays(f"kill -KILL $(cat {host.state}/daemon.pid)")
    host.sh("systemctl stop holder app; umount /mnt/aspen")
    host.check_ended()
    host.sh("mkdir /mnt/aspen/ordinary; rmdir /mnt/aspen/ordinary")
    host.sh(f"systemctl start mnt-aspen.mount; cd {host.state}; kill -KILL $(cat keeper.pid daemon.pid)")
    host.wait_until("{ aspen status || true; } | grep -q 'start one: mount /mnt/aspen$'")
    assert host.sh(f"mount /mnt/aspen 2>/dev/null; cat {SECRET}") == "hunter2"
    assert "busy" in host.sh("cd /mnt/aspen/files; ! umount /mnt/aspen")
    host.sh(f"umount /mnt/aspen; [ ! -e {host.state}/daemon.pid ]")
    assert "http=" not in host.sh("mount -o http= /mnt/aspen").partition("(")[0]
    host.sh("! curl -s 127.0.0.1:8200")


def minority(box: Container) -> None:
    """a boot without a majority admits logins, and its services start once the majority is there"""
    host = with_unit(box)
    box.write("/etc/fstab", BINDS)
    second = "--state-dir /srv/second --listen 127.0.0.1:7421 --name second"
    host.sh(f"aspen ticket create -q | aspen join - /mnt/second {second}; umount /mnt/second")
    mount_second = "mount -t aspen -o state_dir=/srv/second demo /mnt/second"
    box.power_off()
    box.power_on()
    box.wait_until("systemctl is-active systemd-user-sessions && [ ! -e /run/nologin ]")
    time.sleep(UNSEAL_MAJORITY_S + 5)
    box.sh("! findmnt /mnt/aspen; ! systemctl is-active app remote-fs.target", during_boot=True)
    assert "quorum" in box.sh("! aspen status", during_boot=True)
    box.sh(mount_second, during_boot=True)
    assert host.sh("cat /run/app/password; mountpoint -q /srv/app; mountpoint -q /srv/habit") == "hunter2"
    assert "user:www-data:rw-" in host.sh("getfacl /mnt/second/files/closed")
    assert box.show(UNIT, "NRestarts") == "0"

    # After the boot, a start waits for only 30 s.
    host.sh(f"systemctl stop {UNIT}; umount /mnt/second; systemctl start {UNIT}; {mount_second}")
    follow_advice(host, "app.service", "srv-app.mount", "srv-habit.mount")


def client(box: Container) -> None:
    """a client that boots before its cluster, by fstab and by the unit; its services start with the member"""
    member = "/mnt/member"
    printed = box.sh(f"""
        aspen install-system
        aspen init demo {member} --state-dir /srv/member --listen 127.0.0.1:7421 -o unseal=/root/unseal.key
        export ASPEN_STATE_DIR=/srv/member
        aspen secrets init --output /root/shares
        aspen secrets opener add box /root/unseal.key
        aspen secrets put secret/app/db user=app password=hunter2
        install -d -o www-data {member}/files/app
        aspen export create app files/app secrets/secret/app:ro --user www-data
    """)
    attach = re.findall(r"echo aspenclient1-\S+ \| aspen attach", printed)[0]
    printed = box.sh(f"{attach} /mnt/aspen -o uid=www-data,gid=www-data")
    line = printed.partition("for /etc/fstab: ")[2].splitlines()[0]
    box.write("/etc/systemd/system/app.service", APP.format(dependency="RequiresMountsFor=/mnt/aspen"))
    box.sh("systemctl enable app")

    def check_waits() -> None:
        box.power_off()
        box.power_on()
        box.wait_until("systemctl is-active systemd-user-sessions && [ ! -e /run/nologin ]")
        time.sleep(CLIENT_WAITS_S)
        assert "keeps trying" in box.sh("! aspen status", during_boot=True)
        box.sh(f"mount -t aspen -o state_dir=/srv/member demo {member}", during_boot=True)
        box.sh("mountpoint /srv/app; mountpoint /srv/habit")
        assert box.sh("cat /run/app/password") == "hunter2"
        box.sh("systemctl stop /mnt/aspen")  # nothing orders it before the member's mount

    box.write("/etc/fstab", f"{line}\n{BINDS}")
    check_waits()
    options = line.split()[3].partition(",bg")[0]
    box.write("/etc/fstab", BINDS)
    box.write(CONFIGURATION, f"ASPEN_SPEC=demo\nASPEN_OPTIONS={options}\n")
    box.sh(f"systemctl enable {UNIT}")
    check_waits()


def disasters(box: Container) -> None:
    """the procedures of docs/troubleshooting.md for a host, a majority, everything and the shares lost"""
    host = with_unit(box)

    def join(name: str, port: int) -> None:
        own = f"--state-dir /srv/{name} --listen 127.0.0.1:{port} --name {name}"
        host.sh(f"aspen ticket create -q | aspen join - /mnt/{name} {own} -o unseal=/etc/aspenfs/unseal.key")
        assert host.sh(f"cat {SECRET.replace('/aspen/', f'/{name}/')}") == "hunter2"
        host.wait_until("aspen status")

    def lose(name: str) -> None:
        host.sh(f"cd /srv/{name}; kill -KILL $(cat keeper.pid daemon.pid)")
        host.sh(f"umount -l /mnt/{name}; rm -r /srv/{name}")

    join("b", 7421)
    join("c", 7422)
    lose("c")
    host.wait_until("aspen member remove c")
    join("d", 7423)

    lose("b")
    lose("d")
    host.sh(f"systemctl stop {UNIT}")
    assert "Its log ends with entry" in host.sh("aspen recover --force-new-cluster", check=False)
    host.sh(f"aspen recover --force-new-cluster --yes; systemctl start {UNIT}; aspen check")
    host.sh("systemctl start app")
    host.check_serves()
    join("e", 7424)

    host.sh("aspen secrets opener add rescue /root/rescue.key; aspen backup /root/demo.aspen")
    lose("e")
    box.kill()
    shutil.rmtree(box.root / "var/lib/aspenfs")
    box.boot()
    assert box.show(UNIT, "NRestarts") == "0"
    host.sh(f"""
        rm /root/shares /etc/aspenfs/unseal.key
        aspen restore /root/demo.aspen
        install -m 400 /root/rescue.key /etc/aspenfs/unseal.key
        mount -t aspen -o http=127.0.0.1:8200,unseal=/etc/aspenfs/unseal.key demo /mnt/aspen
        aspen check
        aspen ticket create
        umount /mnt/aspen
        systemctl start {UNIT} app
    """)
    host.check_serves()
    join("f", 7425)


def full_disk(box: Container) -> None:
    """the procedure for a full disk, with a restart of the daemon on that disk"""
    box.sh("mkdir /var/lib/aspenfs; mount -t tmpfs -o size=500M,mode=700 small /var/lib/aspenfs")
    host = with_unit(box)
    host.sh("aspen restart -o headroom=0")  # so that the file takes the last bytes too
    host.sh("aspen trash keep 7d; ! dd if=/dev/urandom of=/mnt/aspen/files/big bs=1M count=600 conv=fsync")
    assert "full" in host.sh("aspen status", check=False)
    host.sh(f"systemctl restart {UNIT}; systemctl start app")
    assert host.sh("cat /run/app/password") == "hunter2"
    host.sh("rm /mnt/aspen/files/big; aspen trash empty --all; aspen kv compact")
    host.wait_until("dd if=/dev/urandom of=/mnt/aspen/files/new bs=1M count=20 conv=fsync && aspen status")
    host.sh(f"""
        systemctl stop {UNIT}
        cp -a /var/lib/aspenfs /srv/larger
        echo ASPEN_STATE_DIR=/srv/larger > {CONFIGURATION}
        systemctl daemon-reload
        systemctl start {UNIT} app
    """)
    host.state = "/srv/larger"
    host.check_serves()


STEPS: dict[str, Callable[[Container], None]] = {
    step.__name__: step
    for step in (
        *(unit, binds, inner, writable, options, takeover, confined, watchdog, mistakes),
        *(habits, late_unit, fstab, minority, client, disasters, full_disk),
    )
} | {"at-login": at_login.check}


OF_PACKAGES = {"upgrade": rolling_upgrade.check, "reboots": reboots.check}
ABOUT = {
    name: step.__doc__ for name, step in {"production": production.check, **STEPS, **OF_PACKAGES}.items()
}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.epilog = "steps:\n" + "\n".join(f"  {name:10} {text}" for name, text in ABOUT.items())
    way = parser.add_mutually_exclusive_group()
    way.add_argument("--steps", type=names, default=list(ABOUT), metavar="NAME,...", help="only these")
    way.add_argument("--shell", action="store_true", help="a shell there; `reboot` works, `exit` ends it all")
    way.add_argument("--wait", action="store_true", help="keep the host running until SIGINT or SIGTERM")
    way.add_argument("--hosts", action="store_true", help="likewise four hosts; SIGUSR1 cuts their power")
    parser.add_argument(
        "--release", metavar="CODENAME", help="install the package on that Debian, such as trixie"
    )
    parser.add_argument("--seed", type=int, default=1, help="of the step `reboots`")
    parser.add_argument("--reboots", type=int, default=10, metavar="N", help="how many that step makes")
    parser.add_argument(
        "--gap", type=float, default=180, metavar="S", help="the longest gap between two hosts"
    )
    add_root_arguments(parser, "boot-root")


def names(text: str) -> list[str]:
    if unknown := set(text.split(",")) - set(ABOUT):
        raise argparse.ArgumentTypeError(f"no step {min(unknown)}; there are {', '.join(ABOUT)}")
    return text.split(",")


def run(arguments: argparse.Namespace) -> int:
    if arguments.release and arguments.root == arguments.parser.get_default("root"):
        arguments.root = Path(f"{arguments.root}-{arguments.release}")
    prepare_root(arguments, suite=arguments.release)
    with tempfile.TemporaryDirectory(prefix="aspen-boot-") as scratch:
        packages = reboots.PackagedRoots(arguments.root, Path(scratch), is_foreign=bool(arguments.release))
        # The checkout's environment needs this machine's libfuse, which another Debian lacks.
        return run_on(packages.with_checkout() if arguments.release else arguments.root, packages, arguments)


def run_on(root: Path, packages: reboots.PackagedRoots, arguments: argparse.Namespace) -> int:
    if arguments.hosts:
        with production.hosts(root) as boxes, suppress(KeyboardInterrupt):
            production.visit(boxes)
        return 0
    if arguments.shell or arguments.wait:
        with closing(Container()) as box, suppress(KeyboardInterrupt):
            box.install(root)
            box.boot()
            visit(box, has_shell=arguments.shell)
        return 0
    for name in arguments.steps:
        print(f"{name}: {ABOUT[name]}", flush=True)
        began = time.monotonic()
        if name == "production":
            with production.hosts(root) as boxes:
                is_passed = passes(name, production.check, *boxes)
        elif name == "upgrade":
            with production.hosts(packages.with_last_release) as boxes:
                is_passed = passes(name, rolling_upgrade.check, *boxes)
        elif name == "reboots":
            plan = reboots.Plan(arguments.seed, arguments.reboots, arguments.gap)
            with production.hosts(packages.with_last_release, "abc") as boxes:
                is_passed = passes(name, partial(reboots.check, plan), *boxes)
        else:
            with closing(Container()) as box:
                box.install(root)
                box.boot()
                is_passed = passes(name, STEPS[name], box)
        if not is_passed:
            return 1
        print(f"    ok, {time.monotonic() - began:.0f} s", flush=True)
    return 0


def passes(name: str, step: Callable[..., None], *boxes: Container) -> bool:
    try:
        step(*boxes)
    except AssertionError, subprocess.TimeoutExpired:
        sys.excepthook(*sys.exc_info())
        for box in boxes:
            if box.is_running:
                print(box.sh("journalctl --no-pager --lines=40", check=False, during_boot=True))
        print(f"FINDING in the step {name}")
        return False
    return True


def visit(box: Container, *, has_shell: bool) -> None:
    """Boots the host again whenever it has shut down, until the shell ends on a running host."""
    print(
        "A fresh host runs, with aspen on the PATH and nothing set up: begin with `aspen install-system`.\n"
        f"`reboot` keeps its disk. From another terminal: {box.enter} [COMMAND]",
        flush=True,
    )
    while True:
        if has_shell:
            subprocess.run([str(box.enter)], check=False)
            if box.is_running and not is_stopping(box):
                return
        while box.is_running:
            time.sleep(0.2)
        box.wait_off()
        print("booting", flush=True)
        box.boot()


def is_stopping(box: Container) -> bool:
    command = ["nsenter", "--all", f"--target={box.pid}", "systemctl", "is-system-running"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=BOOT_S, check=False)
    return done.stdout.strip() not in ("running", "degraded")
