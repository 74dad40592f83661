"""Asks the keeper of a node about its mount, and has it replace the daemon."""

import json
import os
import socket
import time
from dataclasses import fields, replace
from pathlib import Path
from typing import Final, Self

from aspenfs import errors
from aspenfs.cli.installation import upgrade_checks
from aspenfs.cli.mounts import remount
from aspenfs.daemon import waiting_record
from aspenfs.daemon.options.mount_options import FIXED_FIELDS, MountOptions
from aspenfs.daemon.state_lock import holder_pid, is_serving
from aspenfs.daemon.takeover.keeper_messages import Message, Plan, receive, send
from aspenfs.errors import Reason
from aspenfs.fuse import mounts
from aspenfs.host.processes import echo
from aspenfs.host.state_directory.paths import StateDirectory
lazy from aspenfs.daemon import start_files

_ANSWER_S: Final = 10.0  # for a question that the keeper answers by itself
_ELECTION_S: Final = 5.0  # writes that wait for an election, or for a restart of a member, go on by then
_POLL_S: Final = 0.1


def _ask(directory: StateDirectory, request: Message, timeout_s: float | None = None) -> Message:
    """Returns the keeper's answer, which is empty if there is no keeper or it has ended. The keeper bounds
    the time of each request. Raises AccessDenied, or Busy after `timeout_s`.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as channel:
        channel.settimeout(timeout_s)
        try:
            channel.connect(str(directory.keeper_socket))
            send(channel, request)
            answer = receive(channel)[0]
            if request["do"] == "stop":
                receive(channel)  # returns when the keeper has ended
            return answer
        except FileNotFoundError, NotADirectoryError, ConnectionRefusedError:
            return {}
        except PermissionError:
            raise errors.AccessDenied(f"{directory.path} belongs to the user who runs the daemon").because(
                Reason.NOT_OWNER
            ) from None
        except TimeoutError:
            raise errors.Busy(
                f"the keeper process is not responding; its pid is in {directory.keeper_pid}"
            ) from None


class KeptMount:
    """A mount as its keeper has described it. `was_interrupted` means that it is in a pause, or that its
    daemon has crashed since the last `wait` or `restart`.
    """

    def __init__(self, directory: StateDirectory, description: Message) -> None:
        self._directory = directory
        self._described_options = description["options"]
        known = {field.name for field in fields(MountOptions)}  # another release may have more
        running = {name: value for name, value in json.loads(description["options"]).items() if name in known}
        self.options = MountOptions.from_json(json.dumps(running))
        self.uid: int = description["uid"]
        self.was_interrupted: bool = description["has_crashed"] or description["is_paused"]
        mount = mounts.find_mount(self.options.mountpoint)
        self.is_mounted = mount is not None and mounts.is_of(mount, description["connection"])

    @classmethod
    def find(cls, directory: StateDirectory) -> Self | None:
        """Returns the mount of this node, or None if this user can reach no keeper there."""
        try:
            description = _ask(directory, {"do": "describe"}, _ANSWER_S)
        except errors.AccessDenied:
            return None
        return cls(directory, description) if description else None

    @classmethod
    def require(cls, directory: StateDirectory) -> Self:
        """Returns the mount of this node. Raises Unreachable, Unavailable, NotSupported or AccessDenied."""
        if description := _ask(directory, {"do": "describe"}, _ANSWER_S):
            return cls(directory, description)
        if (pid := holder_pid(directory)) is not None and Path(f"/proc/{pid}").exists():
            if not is_serving(directory):
                raise errors.Unavailable(
                    f"the daemon with pid {pid} has not mounted yet; `aspen status` shows what it waits for"
                )
            raise errors.NotSupported(
                f"the daemon with pid {pid} has no keeper: it runs release 0.2.0 or older, has the option "
                "nokeeper, or has lost its keeper; unmount it, and mount it again"
            )
        raise errors.Unreachable(f"no daemon is running on {directory.path}")

    def at_same_place(self, options: MountOptions) -> MountOptions:
        """Returns `options` as this mount's keeper would run them. It does not touch the mount."""
        mount = mounts.find_mount(options.mountpoint)
        resolved = os.path.realpath(options.mountpoint) if mount is None else mount.mountpoint
        running = self.options
        is_same_acl = options.acl is not None and options.acl == remount.has_acl(running)
        return replace(
            options,
            mountpoint=options.mountpoint and resolved,
            acl=running.acl if is_same_acl else options.acl,
            foreground=running.foreground,
            unit=running.unit,
            create=running.create,
        )

    def is_same(self, options: MountOptions) -> bool:
        return options == self.options

    def wait(self) -> Message | None:
        """Waits until a daemon is ready, and returns its report; None if the keeper has given up."""
        report = _ask(self._directory, {"do": "wait"})
        return report if report.get("ready") else None

    def stop(self) -> str:
        """Ends the mount and its daemon as SIGTERM does, and waits for that. Returns why the daemon has not
        ended in order, or "".
        """
        if answer := _ask(self._directory, {"do": "stop", "reports": True}):
            return str(answer["error"])
        # A keeper that is killed, or is of release 0.5.0, reports nothing. A daemon removes this file last.
        return "it or its keeper was killed" if self._directory.keeper_pid.exists() else ""

    def restart(self, options: MountOptions, plan: Plan) -> Message:
        """Replaces the daemon by that of `plan`, which has `options`, and returns the report of the new one.

        Raises InvalidArgument for options that cannot change, Conflict if another restart has changed them
        since this description, UpgradeNeeded if the old daemon must not be upgraded yet, Busy while writes
        wait in an outage, and Unavailable if the restart fails.
        """
        self._check(options)
        upgrade_checks.check(self._directory)
        self._check_no_writes_wait()
        remount.change_flags(self.options, options)
        answer = _ask(self._directory, {"do": "restart", "plan": plan, "replaces": self._described_options})
        if not answer.get("ready"):
            if answer:
                remount.change_flags(options, self.options)
            if answer.get("outdated"):
                raise errors.Conflict(answer["error"])
            raise errors.Unavailable(
                f"{answer.get('error', 'the keeper has exited')}; see {self._directory.log}"
            )
        return answer

    def _check_no_writes_wait(self) -> None:
        """Refuses a restart while writes wait in an outage, since a successor does not inherit them."""
        end_s = time.monotonic() + _ELECTION_S
        while (waiting := waiting_record.read(self._directory.path)) is not None:
            if time.monotonic() > end_s:
                raise errors.Busy(
                    f"nothing was restarted, because writes to these files wait in an outage: {waiting}; "
                    "restart when the outage is over, or else mount anew: "
                    f"{waiting_record.price(self.options.mountpoint)}"
                )
            time.sleep(_POLL_S)

    def _check(self, options: MountOptions) -> None:
        """Raises InvalidArgument for `options` that a restart cannot apply, before the old daemon stops."""
        self._check_needs_no_new_mount(options)
        self._check_successor_can_start(options)

    def _check_needs_no_new_mount(self, options: MountOptions) -> None:
        """Refuses a change of a fixed field, and of a flag of the kernel that this caller cannot change."""
        running = self.options
        fixed = [name for name in FIXED_FIELDS if getattr(options, name) != getattr(running, name)]
        if "mountpoint" in fixed:
            raise errors.InvalidArgument(
                f"this node is {running.place}, not {options.mountpoint or 'without a mount'}"
            )
        if fixed and not running.mountpoint:
            raise errors.InvalidArgument(
                f"{fixed[0]} cannot be changed while this member runs: run `aspen stop`, and start it again"
            )
        new = options.fuse_options()
        old = running.fuse_options()
        flags = sorted(new - old or old - new) if running.mountpoint else []
        can_remount = os.geteuid() == 0 and self.is_mounted
        if flags and not fixed and not can_remount:
            raise errors.InvalidArgument(
                f"only root can change {flags[0]}, and only where the mount is visible: unmount it, and "
                "mount it again"
            )
        if fixed:
            # The field `keeper` is on by default, so users know it by the option `nokeeper`.
            raise errors.InvalidArgument(
                f"{fixed[0].replace('keeper', 'nokeeper')} cannot be changed while {running.mountpoint} is "
                "mounted: unmount it, and mount it again"
            )

    def _check_successor_can_start(self, options: MountOptions) -> None:
        """Checks inotify, the unseal file and the files for TLS, each only if its option is new or changed.

        A member's own files are checked at every restart, since a flaw in them would stop the successor.
        """
        running = self.options
        # With `ro` or without a mount, `options.inotify` is off even if it was asked for, and
        # `inotify_conflict` says why. `words` has the options as given. If the running daemon was given
        # inotify too, an obstacle does not block the restart: the successor reports it as a condition.
        obstacle: str | None = options.inotify_conflict
        if options.inotify:
            obstacle = echo.obstacle(self.uid, is_private_client=options.is_private_client)
        if obstacle and "inotify" not in running.words:
            raise errors.InvalidArgument(f"option inotify: {obstacle}")
        if options.of_features.get("unseal") != running.of_features.get("unseal"):
            options.check_unseal_file()
        if running.client is None and (cause := start_files.obstacle(self._directory.path)):
            raise errors.InvalidArgument(f"cannot start a new daemon, so the old one keeps running: {cause}")
        for path in sorted({*options.files(only_tls=True)} - {*running.files(only_tls=True)}):
            if options.covers(path):
                raise errors.InvalidArgument(
                    f"{path} is inside the mount, which the daemon cannot read while it starts"
                )
