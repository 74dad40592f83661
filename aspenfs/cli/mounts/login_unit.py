"""Installs and starts the systemd user unit of `aspen attach --at-login`.

The unit runs `mount.aspen -f` with `bg`, so its daemon waits for a member or for a new login by itself.
It has no --unit, which stands for the system's `aspenfs@.service`. It only names the file of the credentials.
"""

import os
import shlex
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from aspenfs.cli.mount import FIRST_ANSWER_S
from aspenfs.cli.mounts.keeper_client import KeptMount
from aspenfs.console.output import Failure
from aspenfs.daemon.options.mount_options import MountOptions, join_options
from aspenfs.fuse import mounts
from aspenfs.host.installation import installed
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory, client_directory, user_units_directory
from aspenfs.host.systemd import quoted

_POLL_S: Final = 0.1


def check_systemd() -> None:
    """Raises Failure unless this user's systemd answers."""
    try:
        _systemctl("show-environment")
    except Failure as failure:
        raise Failure(
            f"--at-login needs your user's systemd, so nothing was mounted: {failure}",
            advice="run it in a login session of your own, without su or sudo; or leave --at-login out, and "
            "have your desktop or /etc/fstab run the line that is printed then",
        ) from None


def unit_text(options: MountOptions) -> str:
    spec = options.name if options.subtree == "/" else f"{options.name}:{options.subtree}"
    words = dict.fromkeys((*options.words, f"state_dir={options.state_dir}", "bg"))
    mountpoint = _argument(options.mountpoint)
    program = quoted(installed.program("mount.aspen"))
    return f"""\
# Written by `aspen attach --at-login`, which replaces this file. Use `systemctl --user edit` for changes.
[Unit]
Description=aspenfs on {quoted(options.mountpoint)}
Documentation=man:mount.aspen(8)
# Being offline or logged out is no failure. Any other cause ends the attempts after five.
StartLimitIntervalSec=2min
StartLimitBurst=5

[Service]
# The login must not wait for the mount.
Type=exec
# A mount that was made by hand may have outlasted the logout. One whose daemon is gone is replaced.
ExecCondition=/bin/sh -c '! (mountpoint -q "$$0" && stat -f "$$0" > /dev/null)' {mountpoint}
ExecStart={program} -f {_argument(spec)} {mountpoint} -o {_argument(join_options(words))}
# The keeper passes SIGTERM on, and the daemon unmounts. One that has not mounted yet ends by that signal.
KillMode=mixed
SuccessExitStatus=143
Restart=on-failure
RestartSec=5s
# A core file would hold secrets that were read lately.
LimitCORE=0

[Install]
WantedBy=default.target
"""


def _argument(text: str) -> str:
    return quoted(text).replace("$", "$$")


class LoginUnit:
    """The unit of one mountpoint, which need not be installed. The methods raise Failure or OSError."""

    def __init__(self, mountpoint: str) -> None:
        self._mountpoint = mountpoint
        self.name = f"aspenfs-{client_directory(os.geteuid(), mountpoint).path.name}.service"
        self.file = user_units_directory(os.environ) / self.name

    @property
    def removal_command(self) -> str:
        return f"systemctl --user disable --now {self.name}; rm {shlex.quote(str(self.file))}"

    def install(self, options: MountOptions) -> None:
        """Has each login repeat the running mount, which may have more than these options."""
        if kept_mount := KeptMount.find(StateDirectory(Path(options.state_dir))):
            options = kept_mount.options
        self.file.parent.mkdir(parents=True, exist_ok=True)
        identity.write_file(self.file, os.fsencode(unit_text(options)))
        # By its path, since systemd may have another XDG_CONFIG_HOME than this shell. This also reloads.
        _systemctl("enable", str(self.file))

    def replace_mount(self, options: MountOptions) -> None:
        """Ends a new mount that nothing uses yet, and waits until the unit has mounted it again.

        So a unit that cannot work is noticed now, and not at the next login.
        """
        directory = StateDirectory(Path(options.state_dir))
        if (kept_mount := KeptMount.find(directory)) is None:  # it has the option nokeeper
            return
        kept_mount.stop()
        _succeeds("reset-failed", self.name)  # earlier attempts would count against its limit
        _systemctl("restart", self.name)
        end_s = time.monotonic() + FIRST_ANSWER_S
        while (kept_mount := KeptMount.find(directory)) is None or not kept_mount.is_mounted:
            if time.monotonic() > end_s:
                raise Failure(
                    f"{self.name} is installed, but has not mounted {options.mountpoint}",
                    advice=f"`systemctl --user status {self.name}` shows why; to remove it, run: "
                    f"{self.removal_command}",
                )
            time.sleep(_POLL_S)

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Stops a unit that has not mounted yet for a block that mounts, and starts it again if that fails.

        Its daemon holds the state directory's lock while it waits for a member.
        """
        is_waiting = (
            os.path.exists(self.file) and not self._is_mounted() and _succeeds("is-active", self.name)
        )
        if is_waiting:
            _systemctl("stop", self.name)
        try:
            yield
        except BaseException:
            if is_waiting:
                _succeeds("reset-failed", self.name)
                _systemctl("start", self.name)
            raise

    def _is_mounted(self) -> bool:
        # The second test is for a symbolic link. It could hang in a mount, which the first one rules out.
        return bool(
            mounts.find_mount(self._mountpoint) or mounts.find_mount(os.path.realpath(self._mountpoint))
        )


def _succeeds(*words: str) -> bool:
    try:
        _systemctl(*words)
    except Failure:
        return False
    return True


def _systemctl(*words: str) -> None:
    command = ["systemctl", "--user", *words]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    except FileNotFoundError:
        raise Failure("this host has no systemctl") from None
    if done.returncode:
        raise Failure(f"`{shlex.join(command)}` failed: {done.stderr.strip()}")
