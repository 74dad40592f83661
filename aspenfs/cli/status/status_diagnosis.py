"""Works out why no daemon responds to `aspen status`, and what to do about it.

It takes no lock. It reads the state directory, the kernel's lock and mount tables, and the kernel's list of
unix sockets, which also reveals other users' nodes.
"""

import errno
import os
import pwd
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Final

from aspenfs.cli.mounts.mount_advice import mount_line
from aspenfs.client.connection import is_listening
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.state_lock import holder_pid
from aspenfs.fuse import mounts
from aspenfs.host.mount_table import read_mounts
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import (
    ROOT_STATE_DIR,
    StateDirectory,
    credentials_directory,
    runtime_path,
)
from aspenfs.monitoring.problem import ClusterProblem

UNIX_SOCKETS: Final = Path("/proc/net/unix")
_TAIL_BYTES: Final = 4096  # of daemon.log, for its last line
# The error with which a daemon has ended, as logged by itself or by its keeper.
# A keeper outlasts upgrades, and one from before release 0.12.0 logs as `daemon.keeper`.
_LAST_WORDS: Final = re.compile(r" ERROR aspenfs\.daemon\.(?:process|takeover\.keeper|keeper) (.*)")
_WAITING: Final = re.compile(r" INFO aspenfs\.daemon\.client (not mounted yet: .*)")
_DISK_FAILURES: Final = (errno.EIO, errno.EUCLEAN, errno.EBADMSG)  # the last two: a damaged file system
_BOUND: Final = "/ctl.soc~"  # the name under which the daemon binds its socket (control/server.py)
_MAKE: Final = "create one: aspen init NAME MOUNTPOINT; or join a cluster: aspen join TICKET MOUNTPOINT"


def diagnose(directory: StateDirectory) -> ClusterProblem:
    """Returns the most likely reason why the state directory's control socket does not respond."""
    path = directory.path
    try:
        cluster = identity.read(path)
    except OSError as error:
        if error.errno not in _DISK_FAILURES:
            raise
        return ClusterProblem(
            f"the disk of this node's state has failed: {path} cannot be read ({error.strerror})",
            "`dmesg` has the cause; repair or mount the disk, and mount again. If it is lost, run `aspen "
            "member remove NAME` on another member and join again, or restore a single node's backup",
        )
    if is_locked(directory):
        return _diagnose_unresponsive(directory, holder_pid(directory))
    if cluster is None and path.parent == runtime_path(os.geteuid()):
        words = _last_line(directory.log, _LAST_WORDS)
        cause = "no daemon is running for this client"
        if words:
            cause += f": the last one exited with an error: {words}"
        return ClusterProblem(
            cause, f"mount it again, by fstab or `aspen attach`; its log is {directory.log}"
        )
    if cluster is None:
        missing = f"{path} holds no cluster" if path.exists() else f"{path} does not exist"
        problem = _diagnose_other_node(missing) or _diagnose_saved_client(missing)
        return problem or ClusterProblem(f"no node here yet: {missing}", _MAKE)
    start = f"start one: {mount_line(cluster.name, directory, _stale_mountpoint(directory))}"
    if words := _last_line(directory.log, _LAST_WORDS):
        return ClusterProblem(
            f"no daemon runs: the last one exited with an error: {words}",
            f"{directory.log} has the details; fix the cause, then {start}",
        )
    if (pid := holder_pid(directory)) is not None:
        advice = f"written data is safe, and {directory.log} has its last messages; {start}"
        return ClusterProblem(f"no daemon runs: the daemon with pid {pid} was killed or failed", advice)
    if (last := last_mount.find(directory)) and last.unit:
        start += f"; if that fails, `{shlex.join(['systemctl', 'status', last.unit])}` has the cause"
    return ClusterProblem(f"no daemon runs on {path}", start)


def _diagnose_saved_client(missing: str) -> ClusterProblem | None:
    with suppress(OSError):
        for file in sorted(credentials_directory(os.environ, os.geteuid()).glob("*.client")):
            return ClusterProblem(
                f"no client is mounted, and no node is here: {missing}",
                f"mount the client again: aspen attach MOUNTPOINT < {shlex.quote(str(file))}",
            )
    return None


def is_locked(directory: StateDirectory) -> bool:
    """Whether a daemon holds the state lock.

    It reads /proc/locks, because trying the lock could disturb a starting daemon.
    """
    try:
        names = _names_in_lock_table(directory.lock)
    except OSError:  # it is missing or another user's, or its disk has failed
        return False
    if is_listening(directory.keeper_socket):  # /proc/locks may omit a lock whose first holder has ended
        return True
    return any(
        "FLOCK" in line and not names.isdisjoint(line.split())
        for line in Path("/proc/locks").read_text().splitlines()
    )


def _names_in_lock_table(file: Path) -> set[str]:
    """Returns the words MAJOR:MINOR:INODE by which /proc/locks may name a file.

    The table has the device of the superblock, like the table of mounts. On Btrfs stat(2) shows another one.
    """
    descriptor = os.open(file, os.O_PATH)
    try:
        status = os.fstat(descriptor)
        descriptor_info = Path(f"/proc/self/fdinfo/{descriptor}").read_text()
    finally:
        os.close(descriptor)
    devices = {(os.major(status.st_dev), os.minor(status.st_dev))}
    for mount in read_mounts():
        if f"mnt_id:\t{mount.mount_id}\n" in descriptor_info:
            devices.add((mount.major, mount.minor))
    return {f"{major:02x}:{minor:02x}:{status.st_ino}" for major, minor in devices}


def _diagnose_unresponsive(directory: StateDirectory, pid: int | None) -> ClusterProblem:
    """Returns the problem for a daemon that holds the lock but does not respond."""
    who = "a daemon" if pid is None else f"the daemon with pid {pid}"
    if pid is not None and _is_stopped(pid):
        return ClusterProblem(f"{who} is stopped (SIGSTOP, or a debugger)", f"resume it: kill -CONT {pid}")
    if words := _last_line(directory.log, _WAITING):
        return ClusterProblem(words, f"{who} keeps trying, and mounts as soon as a member admits it")
    end = "stop it" if pid is None else f"stop it (kill -KILL {pid})"
    if not is_listening(directory.keeper_socket):
        end += " and mount again"
    elif pid is not None and Path(f"/proc/{pid}").exists():
        end += ", and a successor takes over"
    else:
        advice = f"programs wait meanwhile; {directory.log} shows the cause of the delay"
        return ClusterProblem(f"{who} has exited, and no successor has taken over yet", advice)
    return ClusterProblem(
        f"{who} is running on {directory.path} but does not answer",
        f"it may be starting, or its disk may be slow: read {directory.log} and try again; if this "
        f"persists, {end}: written data is safe",
    )


def _is_stopped(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[0] in (b"T", b"t")
    except OSError:
        return False


def _stale_mountpoint(directory: StateDirectory) -> str | None:
    """Returns the mountpoint of the stale mount that a killed daemon has left, or None."""
    try:
        connection = int(directory.lock.read_text(encoding="ascii"))
    except OSError, ValueError:
        return None
    table = read_mounts()
    return next((mount.mountpoint for mount in table if mounts.is_of(mount, connection)), None)


def _last_line(log: Path, pattern: re.Pattern[str]) -> str:
    """Returns the group of `pattern` in the last line of the daemon's log, or "" if it does not match."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, log.stat().st_size - _TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
    except OSError:
        return ""
    match = pattern.search(lines[-1]) if lines else None
    return match[1] if match else ""


# --- nodes in other state directories ---


def _diagnose_other_node(missing: str) -> ClusterProblem | None:
    """Returns a problem that points to a node in another state directory on this host, if there is one."""
    running = running_nodes()
    if not running:
        if os.geteuid() != 0 and ROOT_STATE_DIR.exists():
            where = f"you have no node ({missing}); root's is in {ROOT_STATE_DIR}"
            return ClusterProblem(where, "sudo aspen status")
        return None
    path = min(running, key=lambda path: _owner(path) != os.geteuid())  # this user's own, if any
    owner = _owner(path)
    if os.geteuid() in (0, owner):
        whose = "" if owner == os.geteuid() else f" of {_user(owner)}"
        return ClusterProblem(
            f"no node here: {missing}; a node{whose} is running with its state in {path}",
            _status_command(path),
        )
    who = "root" if not owner else f"root and {_user(owner)}"
    advice = f"only {who} can query it: sudo {_status_command(path)}"
    if readable := _readable_status(owner):
        advice += f"; for its public status: cat {shlex.quote(readable)}"
    return ClusterProblem(
        f"you have no node ({missing}); another user's node is running on this host", advice
    )


def running_nodes() -> list[Path]:
    """Returns the state directories of all users' daemons that listen in this network namespace."""
    directories = set()
    for line in UNIX_SOCKETS.read_text(encoding="utf-8", errors="surrogateescape").splitlines():
        fields = line.split(maxsplit=7)  # Num RefCount Protocol Flags Type St Inode Path
        if len(fields) < 8:
            continue
        is_listener = fields[3] == "00010000"
        path = fields[7]
        # Any user can make a socket with such a name, and it is printed on root's terminal.
        if is_listener and path.isprintable() and path.endswith(_BOUND):
            directories.add(Path(path.removesuffix(_BOUND)))
    return sorted(directories)


def _status_command(path: Path) -> str:
    return "aspen status" if path == ROOT_STATE_DIR else f"aspen --state-dir {shlex.quote(str(path))} status"


def _owner(path: Path) -> int | None:
    try:
        return path.stat().st_uid
    except OSError:
        return None


def _user(uid: int | None) -> str:
    if uid is None:
        return "another user"
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"uid {uid}"


def _readable_status(owner: int | None) -> str | None:
    """Returns the path of a `cluster/status` that this user can read in one of `owner`'s mounts, or None."""
    for mount in read_mounts():
        if mount.fs_type != "fuse.aspen" or f"user_id={owner or 0}" not in mount.super_options:
            continue
        if mounts.probe(mount.mountpoint) is mounts.MountState.SERVED:
            file = f"{mount.mountpoint}/cluster/status"
            if os.access(file, os.R_OK):
                return file
    return None
