"""Moves a mounted node under its instance of `aspenfs@.service`."""

import os
import subprocess
from pathlib import Path
from typing import Final

from aspenfs.cli.backup.backup_timer import systemctl
from aspenfs.cli.mounts import umount
from aspenfs.console.output import Failure
from aspenfs.daemon.options.boot_options import fstab_entries
from aspenfs.daemon.options.mount_options import MountOptions, is_for_daemon, is_remembered, join_options
from aspenfs.host import fstab, presence, systemd, user_files
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import ROOT_STATE_DIR, StateDirectory, credentials_directory

_NO_UNIT_ADVICE: Final = "pass --no-unit to skip the systemd unit, and arrange the mount at boot yourself"


def host_files(mountpoint: str) -> Path:
    """Returns the directory for the host's keys. A copy of the state directory must not include them."""
    chosen = os.environ.get("ASPEN_CONFIGURATION_DIR") or credentials_directory(os.environ, os.geteuid())
    return Path(chosen, systemd.instance(mountpoint)).absolute()


def check(cluster: str, directory: StateDirectory) -> None:
    """Raises Failure if no unit can mount this node."""
    if os.geteuid():
        raise Failure(
            "only root can enable the systemd unit", advice=f"run it with sudo, or {_NO_UNIT_ADVICE}"
        )
    if not systemd.is_running():
        raise Failure("systemd is not running on this host", advice=_NO_UNIT_ADVICE)
    if any(fstab_entries(cluster, directory)):
        raise Failure(
            f"{fstab.FILE} already mounts this node", advice=f"remove that line, or {_NO_UNIT_ADVICE}"
        )
    systemctl("cat", "aspenfs@.service", advice="`aspen install-system` installs the unit")


def is_enabled(mountpoint: str) -> bool:
    return not subprocess.run(
        ["systemctl", "--quiet", "is-enabled", systemd.service(mountpoint)], check=False
    ).returncode


def start(mountpoint: str) -> None:
    unit = systemd.service(mountpoint)
    systemctl("start", unit, advice=f"`journalctl --unit '{unit}'` has the cause; then repeat this command")


def enable(mountpoint: str) -> None:
    systemctl("enable", systemd.service(mountpoint))
    user_files.sync(Path("/etc/systemd/system/multi-user.target.wants"))  # systemctl does not sync its link


def take_over(running: MountOptions) -> None:
    """Enables the unit, unmounts the node, and starts it again under the unit. Raises Failure."""
    _configure(running)
    enable(running.mountpoint)
    if umount.main([running.mountpoint]):
        raise Failure(
            f"{running.mountpoint} is in use, and must be unmounted once to move under the unit",
            advice=f"stop the programs that `fuser -vm {running.mountpoint}` lists, and repeat this command",
            name="Busy",
        )
    start(running.mountpoint)


def _configure(running: MountOptions) -> None:
    """Adds what the node does not remember to the unit's file, in which the last assignment wins."""
    words = [word for word in running.words if is_for_daemon(word) and not is_remembered(word)]
    file = Path(f"{host_files(running.mountpoint)}.conf")
    old = text = file.read_text() if presence.exists(file) else ""
    assigned = systemd.read_variables(file)
    for variable, value, default in (
        ("ASPEN_STATE_DIR", running.state_dir, str(ROOT_STATE_DIR)),
        ("ASPEN_SPEC", f".:{running.subtree}", ".:/"),
        ("ASPEN_OPTIONS", join_options(words) or "rw", "rw"),
    ):
        if assigned.get(variable, default) != value:
            text = f"{text.rstrip()}\n{systemd.assignment(variable, value)}".lstrip()
    if text != old:
        identity.write_file(file, text.encode())
        file.chmod(0o644)  # the commands of other users find the node by it
