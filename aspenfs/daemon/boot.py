"""Lets a mount wait for its cluster while the host boots, without holding up the host's logins.

systemd starts the users of a mount as soon as that appears, and never repeats a start that has failed. So
during a boot nothing is mounted until the cluster answers, and the jobs of those users stay queued. After the
boot a start does not wait like that, since an operator may be starting the members one after the other.

Logins and many services are ordered after `remote-fs.target`, which waits for the mount. They are let through
by starting their unit out of order.
"""

import logging
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.host import systemctl, systemd

log = logging.getLogger(__name__)

LOGINS_S: Final = 5.0  # until users may log in; with a quorum, the mount is normally there by then
OTHER_SERVICES_S: Final = 900.0  # until services that do not name the mount, such as cron, start without it
_LOGINS: Final = "systemd-user-sessions.service"
_REMOTE_FS: Final = "remote-fs.target"
_EXTEND_S: Final = 30.0  # between two extensions of the service's TimeoutStartSec=
_EXTENSION: Final = f"EXTEND_TIMEOUT_USEC={600 * 10**6}"  # it also covers the rest of the start


class Boot:
    """The start of one daemon, as far as it is part of the host's boot.

    While `waits_for_cluster`, the daemon keeps trying to reach its cluster in place of mounting or failing.
    `notify` sends a message of sd_notify(3).
    """

    def __init__(self, notify: Callable[[str], None]) -> None:
        self.waits_for_cluster = False
        self._notify = notify
        self._until_mounted = trio.CancelScope()

    async def run(
        self, options: MountOptions, task_status: trio.TaskStatus = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Decides `waits_for_cluster`, reports as started, and keeps the boot going until `end`."""
        with suppress(OSError):
            self.waits_for_cluster = await trio.to_thread.run_sync(_may_wait, options)
        task_status.started()
        if not self.waits_for_cluster:
            return
        try:
            with self._until_mounted:
                await self._keep_going()
        except OSError as error:  # nobody could log in to mend the host
            log.warning("the mount no longer waits for the cluster: systemctl: %s", error)
        self.waits_for_cluster = False

    def end(self) -> None:
        self._until_mounted.cancel()

    async def _keep_going(self) -> None:
        await trio.sleep(LOGINS_S)
        self._notify("STATUS=not mounted yet; `aspen status` shows why")
        await trio.to_thread.run_sync(systemctl.start_out_of_order, _LOGINS)
        with trio.move_on_after(OTHER_SERVICES_S):
            await self._extend_timeout()
        await trio.to_thread.run_sync(_start_other_services)
        await self._extend_timeout()

    async def _extend_timeout(self) -> None:
        while True:
            self._notify(_EXTENSION)
            await trio.sleep(_EXTEND_S)


def _may_wait(options: MountOptions) -> bool:
    """Whether systemd is booting, has started this mount as root, and will not end it for taking too long."""
    if os.geteuid() or not systemd.is_running():
        return False
    if options.unit is None:
        # For a line in fstab, the limit is that of x-systemd.mount-timeout, which cannot be extended.
        mount_unit = systemd.mount_unit(options.mountpoint)
        is_in_mount_unit = os.fsencode(f"/{mount_unit}\n") in Path("/proc/self/cgroup").read_bytes()
        if not is_in_mount_unit or systemctl.value(mount_unit, "TimeoutUSec") != "infinity":
            return False
    return systemctl.is_booting()


def _start_other_services() -> None:
    """Lets the boot pass `remote-fs.target`, unless a line in fstab without `nofail` holds it too.

    A web server would otherwise write into the directory on which its bind mount is still missing.
    """
    awaited = systemctl.related(_REMOTE_FS, "After") & systemctl.jobs("start")
    if not any(unit.endswith(".mount") for unit in awaited):
        systemctl.start_out_of_order(_REMOTE_FS)
