"""Installs and removes the systemd timer and service that run a node's scheduled backups."""

import os
import re
import subprocess
import zlib
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.backup import schedule as schedule_file
from aspenfs.backup.schedule import BackupSchedule
from aspenfs.console.output import Failure
from aspenfs.daemon.options import last_mount
from aspenfs.host import systemd
from aspenfs.host.disk import sync_directory
from aspenfs.host.installation import installed
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import ROOT_STATE_DIR, StateDirectory

UNITS: Final = Path("/etc/systemd/system")
_HEAD: Final = """\
# Written by `aspen backup schedule`, which replaces this file. Use `systemctl edit` for your own settings.
[Unit]
Description=Backup of aspenfs
Documentation=man:aspen(1)
"""


def name(state: Path) -> str:
    """Returns the units' name. For another state directory than the default, it ends in a checksum."""
    return "aspenfs-backup" + ("" if state == ROOT_STATE_DIR else f"-{zlib.crc32(bytes(state)):08x}")


def check() -> None:
    """Raises Failure unless a timer can be installed."""
    if os.geteuid() or not systemd.is_running():
        advice = "add --no-timer, and have cron run `aspen backup schedule --run`"
        raise Failure("the timer needs root, and a host that runs systemd", advice=advice)


def unit_texts(state: Path, schedule: BackupSchedule) -> dict[str, str]:
    """Returns both units by their file names."""
    # `at` is HH:MM, of which an hourly timer takes only the minutes.
    calendar = {"hour": f"*{schedule.at[2:]}", "day": schedule.at, "week": f"Sun {schedule.at}"}
    last = last_mount.find(StateDirectory(state))
    program = systemd.quoted(installed.program("aspen"))
    service = f"""\
After=remote-fs.target {last.unit if last else ""}
RequiresMountsFor={systemd.quoted(schedule.disk)}

[Service]
Type=oneshot
ExecStart={program} --state-dir {systemd.quoted(state).replace("$", "$$")} backup schedule --run
# A run after a boot may find no quorum yet.
Restart=on-failure
RestartSec=20min
Nice=10
LimitCORE=0
"""
    timer = f"""
[Timer]
OnCalendar={calendar[schedule.every]}
Persistent=true

[Install]
WantedBy=timers.target
"""
    return {f"{name(state)}.service": _HEAD + service, f"{name(state)}.timer": _HEAD + timer}


def install(state: Path, schedule: BackupSchedule) -> None:
    for file, text in unit_texts(state, schedule).items():
        identity.write_file(UNITS / file, os.fsencode(text))
        (UNITS / file).chmod(0o644)
    systemctl("enable", f"{name(state)}.timer")  # which also reloads the units
    sync_directory(UNITS / "timers.target.wants")
    systemctl("restart", "--no-block", f"{name(state)}.timer")  # at a boot, it may wait for the clock


def follow_move(state: Path) -> str:
    """Gives a node whose state directory was moved its timer again. Returns a warning if that fails.

    It also removes stale timers: those of other directories that hold this same node, or no node. If such a
    directory's disk was only missing, its node gets its timer back by its own call of this function.
    """
    if os.geteuid() or not systemd.is_running() or (UNITS / f"{name(state)}.timer").exists():
        return ""
    try:
        if (schedule := schedule_file.read(state)) and schedule.has_timer:
            install(state, schedule)
            for service in sorted(UNITS.glob("aspenfs-backup*.service")):
                match = re.search(r' --state-dir "([^"]+)"', service.read_text(errors="replace"))
                if match and (former := Path(match[1])) != state and name(former) == service.stem:
                    with suppress(errors.Corrupt):
                        if identity.read(former) in (None, identity.read(state)):
                            remove(former)
    except (Failure, errors.InvalidArgument, OSError) as error:
        return f"cannot move the backup timer, so repeat `aspen backup schedule DIR`: {error}"
    return ""


def remove(state: Path) -> None:
    timer, service = (UNITS / f"{name(state)}.{kind}" for kind in ("timer", "service"))
    if timer.exists():
        systemctl("disable", "--now", timer.name)
        systemctl("stop", service.name)
        identity.remove_file(timer)
        identity.remove_file(service)
        systemctl("daemon-reload")


def systemctl(*words: str, advice: str = "") -> None:
    done = subprocess.run(["systemctl", *words], capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failure(f"systemctl {' '.join(words)} failed: {done.stderr.strip()}", advice=advice)
