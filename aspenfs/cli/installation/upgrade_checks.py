"""The checks that this release makes before it replaces the daemon of an earlier one. `CHECKS` lists them.

`aspen restart` and the Debian package's preinst run them while the old daemon still serves. The preinst lacks
the large libraries that `tools/package` lists in `NOT_FOR_PREINST`.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from aspenfs.host.installation import installed, releases
from aspenfs.host.installation.releases import PREVIOUS, PREVIOUS_LEVEL
from aspenfs.host.state_directory.paths import StateDirectory

_ANSWER_S: Final = 10.0


class OldDaemon(NamedTuple):
    """The running daemon of an earlier release."""

    directory: StateDirectory
    release: str
    control: ControlClient
    status: Mapping[str, Any]  # empty if it has not answered in time


def _longer_step(old: OldDaemon) -> str:
    if not releases.is_before(old.release, PREVIOUS):
        return ""
    return (
        f"this host runs release {old.release}, and a running mount can go to {installed.release()} only "
        f"from {PREVIOUS}: {releases.BOTH_WAYS}"
    )


def _old_mount(old: OldDaemon) -> str:
    try:
        keeper_pid = int(old.directory.keeper_pid.read_bytes())
    except FileNotFoundError, ValueError:  # it was mounted on a full disk; the successor checks again
        return ""
    return releases.OLD_MOUNT if releases.is_old_keeper(keeper_pid) else ""


def _low_level(old: OldDaemon) -> str:
    """A single node may have any level, since its successor raises that by itself."""
    is_cluster = len(old.status.get("members", ())) > 1
    if not is_cluster or old.status["feature_level"] >= PREVIOUS_LEVEL:
        return ""
    cause = f"the cluster is at feature level {old.status['feature_level']}, and must reach {PREVIOUS_LEVEL}"
    if "upgrade" not in old.status:
        return f"{cause}, which takes a few seconds with a quorum: check `aspen status`, and try again"
    awaited = ", ".join(old.status["upgrade"]["members"])
    return f"{cause}, for which it waits for {awaited}: {releases.BOTH_WAYS}"


def _older_clients(old: OldDaemon) -> str:
    """Looks at the clients of all members, since each of them may move to this one."""
    if not old.status.get("leader"):  # it is a client, or a member that cannot list them without a quorum
        return ""
    try:
        sessions = old.control.call("client.list").result["sessions"]
    except errors.Sealed:  # it serves no client, and the members that do will refuse their upgrade
        return ""
    awaited = {
        f"{session['client']} on {session['host']} ({session['release']})"
        for session in sessions
        if session["connected"] and releases.is_before(session["release"], PREVIOUS)
    }
    if not awaited:
        return ""
    return (
        f"older clients are connected: {', '.join(sorted(awaited))}; upgrade each to release {PREVIOUS} "
        "first, or unmount it"
    )


# Each returns why the upgrade must wait and what to do, or "". The first cause is reported.
CHECKS: Final[Sequence[Callable[[OldDaemon], str]]] = (
    _longer_step,
    _old_mount,
    _low_level,
    _older_clients,
)


def check(directory: StateDirectory) -> None:
    """Raises UpgradeNeeded if the running daemon is of an earlier release, and must not be replaced yet.

    A daemon that does not even greet may be replaced, since a restart is the remedy for one that hangs.
    """
    with ControlClient(str(directory.control_socket), timeout_s=_ANSWER_S) as control:
        status = {}
        with suppress(errors.AspenError):
            status = control.call("status").result
        release = str(control.greeting.get("release", ""))
        if not releases.is_before(release, installed.release()):
            return
        old = OldDaemon(directory, release, control, status)
        for find_obstacle in CHECKS:
            if cause := find_obstacle(old):
                raise errors.UpgradeNeeded(
                    f"the upgrade is refused, and the old daemon keeps running: {cause}"
                )
