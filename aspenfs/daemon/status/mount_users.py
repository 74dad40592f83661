"""Names the bind mounts and services that have not come back with a mount, and the command that starts each.

systemd neither repeats a start that has failed, nor starts what was stopped together with the mount. A bind
mount that it does not manage still refers to the former mount. All of that shows soon after a start, so the
search ends once it has found nothing for a while. A service that fails later has a cause of its own.
"""

import os
import shlex
from collections.abc import Iterator, Mapping
from typing import Final

import trio

from aspenfs.fuse import mounts
from aspenfs.host import fstab, systemctl, systemd
from aspenfs.host.loop import recurring
from aspenfs.host.mount_table import MountInfo, aspen_mounts
from aspenfs.monitoring import conditions

LOOK_S: Final = 5.0
_SLOW_LOOK_S: Final = 30.0
_EARLY_S: Final = 120.0  # after a start, in which a unit may still fail for lack of the mount
_PROPERTIES: Final = (
    *("Id", "ActiveState", "Job", "Type", "RemainAfterExit", "RequiredBy", "WantedBy"),
    *("InactiveExitTimestampMonotonic", "ConditionTimestampMonotonic"),
)


class MountUsers:
    def __init__(self, mountpoint: str) -> None:
        self._mountpoint = mountpoint
        self._findings: list[conditions.Finding] = []

    def warnings(self) -> list[conditions.Finding]:
        return self._findings

    async def run(self) -> None:
        if not self._mountpoint or os.geteuid() or not systemd.is_running():
            return
        early_until_s = trio.current_time() + _EARLY_S

        async def look() -> float | None:
            self._findings = await trio.to_thread.run_sync(self._search, abandon_on_cancel=True)
            if trio.current_time() < early_until_s:
                return None
            if not self._findings:
                searching.cancel()
            return _SLOW_LOOK_S

        with trio.CancelScope() as searching:
            await recurring.EARLY_WARNINGS.repeat(LOOK_S, look)

    def _search(self) -> list[conditions.Finding]:
        mount_unit = systemd.mount_unit(self._mountpoint)
        if not systemctl.value(mount_unit, "FragmentPath"):  # it was mounted by hand, and has no unit
            return []
        mounted_us = int(systemctl.value(mount_unit, "ActiveEnterTimestampMonotonic"))
        users = _dependents({mount_unit, systemd.service(self._mountpoint)})
        pairs = [*self._dead_bind_mounts()]
        for unit in users:
            if is_down(unit, mounted_us):
                state = "has failed" if unit["ActiveState"] == "failed" else "is not running"
                cause = f"{unit['Id']} needs {self._mountpoint}, and {state}"
                pairs.append((cause, shlex.join(["systemctl", "start", unit["Id"]])))
        return [conditions.UNIT_DOWN(cause, advice, subject=conditions.HOST) for cause, advice in pairs]

    def _dead_bind_mounts(self) -> Iterator[tuple[str, str]]:
        own = mounts.find_mount(self._mountpoint)
        for mount in aspen_mounts():
            is_of_former_mount = own is not None and mount.source == own.source and mount.minor != own.minor
            if is_of_former_mount and mounts.probe(mount.mountpoint) is mounts.MountState.STALE:
                cause = f"{mount.mountpoint} is a bind mount of the former mount, and gives ENOTCONN"
                yield cause, f"umount -l {shlex.quote(mount.mountpoint)} && {self._bind_command(mount)}"

    def _bind_command(self, former: MountInfo) -> str:
        if any(line.mountpoint == former.mountpoint for line in fstab.lines()):
            return shlex.join(["mount", former.mountpoint])
        flags = ["--bind", "-o", "ro"] if "ro" in former.options else ["--bind"]
        return shlex.join(["mount", *flags, self._mountpoint + former.root, former.mountpoint])


def _dependents(units: set[str]) -> Iterator[Mapping[str, str]]:
    """Yields the properties of the mounts and services that require one of `units`, directly or not."""
    seen = set(units)
    layer = systemctl.show(sorted(units), *_PROPERTIES)
    while layer:
        requiring = {name for unit in layer for name in shlex.split(unit["RequiredBy"])}
        names = {name for name in requiring - seen if name.endswith((".mount", ".service"))}
        seen |= names
        layer = systemctl.show(sorted(names), *_PROPERTIES)
        yield from layer


def is_down(unit: Mapping[str, str], mounted_us: int) -> bool:
    """Whether a boot would start this unit, but it has failed, or has not started since `mounted_us`."""
    pulling_units = shlex.split(f"{unit['WantedBy']} {unit['RequiredBy']}")
    starts_at_boot = any(name.endswith(".target") for name in pulling_units)
    if not starts_at_boot or unit.get("Job"):
        return False
    if unit["ActiveState"] != "inactive":
        return unit["ActiveState"] == "failed"
    started_us = int(unit["InactiveExitTimestampMonotonic"])
    is_finished = unit.get("Type") == "oneshot" and unit.get("RemainAfterExit") == "no" and started_us > 0
    # A unit whose Condition…= does not hold was tried, and never started.
    tried_us = max(started_us, int(unit["ConditionTimestampMonotonic"]))
    return not is_finished and tried_us < mounted_us
