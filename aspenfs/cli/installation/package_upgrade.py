"""Moves this host to the build of the Debian package that runs this module. The package's postinst calls it.

It runs as root, and any user can start a process that looks like a keeper. So it reads only /proc, and runs
each `aspen restart` as the keeper's own user. It exits 1 if a mount could not be restarted.
"""

import os
import pwd
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.cli.installation.install_system import LEFT_UNIT, remove_local_files
from aspenfs.host import systemd
from aspenfs.host.installation import installed

RESTART_S: Final = 900.0  # longer than `aspen restart` waits by itself; dpkg must not wait for ever
_OUTPUT_BYTES_MAX: Final = 4096  # of one `aspen restart`
_KEEPER: Final = "aspenfs.cli.keeper"
_DAEMON: Final = "aspenfs.cli.daemon"


class NodeProcess(NamedTuple):
    """A keeper or a daemon, by its command line."""

    uid: int
    pid: int
    parent: int
    gid: int
    groups: Sequence[int]
    python: str
    module: str
    arguments: Sequence[str]


def node_processes() -> Iterator[NodeProcess]:
    """Yields the keepers and daemons of all users. Those of containers belong to other installations."""
    for place in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):  # it has ended, or has another command line
            python, *words = os.fsdecode((place / "cmdline").read_bytes()).removesuffix("\0").split("\0")
            option, module, *arguments = words[1:] if words[:1] == ["-P"] else words
            if option != "-m" or module not in (_KEEPER, _DAEMON) or not (place / "root").samefile("/"):
                continue
            # The caller of a set-user-ID program chooses its command line, but it runs as root.
            if not (place / "exe").readlink().name.startswith("python"):
                continue
            rows = (line.partition(b":") for line in (place / "status").read_bytes().split(b"\n"))
            status = {name: values.split() for name, _, values in rows}
            uid, parent, gid = (int(status[name][0]) for name in (b"Uid", b"PPid", b"Gid"))
            groups = [*map(int, status[b"Groups"])]
            yield NodeProcess(uid, int(place.name), parent, gid, groups, python, module, arguments)


def _keepers(processes: Sequence[NodeProcess]) -> Iterator[tuple[NodeProcess, str]]:
    """Yields each keeper, with the Python from which its mount runs."""
    daemons = [process for process in processes if process.module == _DAEMON]
    for keeper in sorted(processes):
        if keeper.module == _KEEPER and keeper.arguments:
            # The daemon counts, if one runs: `aspen restart` may have moved it to another installation.
            pythons = (daemon.python for daemon in daemons if daemon.parent == keeper.pid)
            yield keeper, next(pythons, keeper.python)


def _describe_mount(keeper: NodeProcess) -> str:
    return f"the mount of {_user(keeper.uid)} with its state in {keeper.arguments[0]}"


def check_mounts(processes: Sequence[NodeProcess], check: Sequence[str]) -> bool:
    """Runs the command `check` with the state directory of each of the package's mounts.

    Returns whether all of them may be upgraded.
    """
    succeeded = True
    for keeper, python in _keepers(processes):
        if python.startswith(installed.PACKAGE_BUILDS) and not _run_as(keeper, [*check, keeper.arguments[0]]):
            _say(f"REFUSED for {_describe_mount(keeper)}; the installed package stays as it is")
            succeeded = False
    return succeeded


def restart_mounts(processes: Sequence[NodeProcess], aspen: Sequence[str]) -> bool:
    """Restarts the package's mounts one after the other with the command `aspen`, and names all other mounts.

    Returns whether every restart has succeeded.
    """
    keeper_pids = set()
    succeeded = True
    for keeper, python in _keepers(processes):
        keeper_pids.add(keeper.pid)
        command = [*aspen, "--state-dir", keeper.arguments[0], "restart"]
        mount = _describe_mount(keeper)
        if not python.startswith(installed.PACKAGE_BUILDS):
            _say(f"{mount} runs from {python}; to move it to this package: {shlex.join(command)}")
            continue
        _say(f"restarting {mount}")
        if not _run_as(keeper, command):
            _say(f"FAILED to restart {mount}; fix the cause, then run: {shlex.join(command)}")
            succeeded = False
    for daemon in processes:
        if daemon.module == _DAEMON and daemon.parent not in keeper_pids:
            _say(
                f"the daemon of {_user(daemon.uid)} with pid {daemon.pid} has no keeper, and keeps running "
                f"from {daemon.python}; to run this package, unmount it and mount it again "
                "(`findmnt -t fuse.aspen` lists the mounts)"
            )
    return succeeded


def _run_as(owner: NodeProcess, command: Sequence[str]) -> bool:
    """Runs a command as the user of `owner`, without root's terminal and environment, and prints its output.

    Returns whether it has succeeded.
    """
    with tempfile.TemporaryFile() as output:
        try:
            code = subprocess.call(
                command,
                user=owner.uid,
                group=owner.gid,
                extra_groups=owner.groups,
                env={"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"},
                cwd="/",
                start_new_session=True,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                timeout=RESTART_S,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            _say(f"  {error}")
            return False
        for line in os.pread(output.fileno(), _OUTPUT_BYTES_MAX, 0).decode(errors="replace").splitlines():
            _say(f"  {line}")
    return code == 0


def _user(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return f"user {uid}"


def _say(line: str) -> None:
    """Prints a line without control characters, since other users choose parts of it."""
    print("aspenfs:", "".join(char if char.isprintable() else "?" for char in line), flush=True)


def main() -> int:
    try:
        remove_local_files(Path("/"))
    except OSError as error:  # /usr/local may be read-only
        _say(f"files in /usr/local may hide this package: {error}")
    if systemd.is_running():
        Path("/", LEFT_UNIT).unlink(missing_ok=True)
        subprocess.call(["systemctl", "daemon-reload"])
    return 0 if restart_mounts(list(node_processes()), [str(installed.program("aspen"))]) else 1


if __name__ == "__main__":
    sys.exit(main())
