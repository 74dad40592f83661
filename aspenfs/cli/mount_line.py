"""The commands and lines that mount a node, as messages name them: they work as they stand, and have all
options that the node was given."""

import os
import re
import shlex
import shutil
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.daemon import installed, last_mount
from aspenfs.daemon.last_mount import LastMount
from aspenfs.daemon.options import MountOptions, is_for_daemon, is_remembered, joined, split_options
from aspenfs.daemon.paths import StateDirectory, usual_place

HELPER: Final = Path("/sbin/mount.aspen")  # where mount(8) looks
FSTAB: Final = Path("/etc/fstab")
SOMEWHERE: Final = "MOUNTPOINT"
_TIMEOUT: Final = "x-systemd.mount-timeout"
_PLAIN_PATH: Final = re.compile(r"""(/[^/\t\n,"'\\]+(?=/|$))*""")  # systemd takes other ones apart


def mount_line(cluster: str, directory: StateDirectory, mountpoint: str | None = None,
               like: LastMount | None = None) -> str:  # fmt: skip
    """The command that mounts the node `like` that, by default like the last time: by its unit or its line
    in fstab(5), else by `mount -t aspen` for root where the helper is installed, else by the helper."""
    last = like or last_mount.find(directory) or LastMount("/", "", (), "")
    if last.unit and mountpoint in (None, last.mountpoint):
        return shlex.join(["systemctl", "start", last.unit])
    options = [word for word in last.options if is_for_daemon(word)]
    for listed, its_options in _listed(cluster, directory):
        has_all = all(word in its_options or is_remembered(word) for word in options)
        if has_all and mountpoint in (None, listed):
            return shlex.join(["mount", listed])
    by_mount = os.geteuid() == 0 and os.access(HELPER, os.X_OK)
    words = ["mount", "-t", "aspen"] if by_mount else [_program("mount.aspen")]
    if options := [*options, *_state_option(directory)]:
        words += ["-o", joined(options)]
    return shlex.join([*words, _spec(cluster, last.subtree), mountpoint or last.mountpoint or SOMEWHERE])


def at_boot(options: MountOptions) -> str:
    """What root has to do for this mount to be there after the next boot."""
    words = ["_netdev", "nofail", *options.words, *_state_option(StateDirectory(Path(options.state_dir)))]
    words += [f"x-systemd.requires-mounts-for={path}" for path in _needed_paths(options)]
    if not any(word.startswith(_TIMEOUT) for word in words):
        words.append(f"{_TIMEOUT}=10min")  # recovery replays the log before the mount answers
    spec, words = _spec(options.name, options.subtree), list(dict.fromkeys(words))
    line = " ".join(map(_escaped, (spec, options.mountpoint, "aspen", joined(words), "0", "0")))
    before = "" if os.access(HELPER, os.X_OK) else f"{_program('aspen')} install-system, and "
    return f"at boot: {before}in {FSTAB}: {line}"


def _needed_paths(options: MountOptions) -> Iterator[str]:
    """Those whose disks must be mounted first: the state's, and other disks with files that options name.
    As systemd reads them."""
    files = filter(None, (options.unseal, options.http_cert, options.http_key, options.hooks))
    for path in (options.state_dir, *files):
        if Path(path).is_relative_to(options.mountpoint):
            continue
        for form in (path, os.path.realpath(path)):
            is_needed = path == options.state_dir or any(map(os.path.ismount, Path(form).parents[:-1]))
            if is_needed and (found := _PLAIN_PATH.match(form)):
                yield f'"{found[0]}"' if " " in found[0] else found[0] or "/"


def _spec(cluster: str, subtree: str) -> str:
    return cluster if subtree == "/" else f"{cluster}:{subtree}"


def _state_option(directory: StateDirectory) -> list[str]:
    return [] if _is_usual(directory) else [f"state_dir={directory.path}"]


def _escaped(field: str) -> str:
    """As fstab(5) has it."""
    return "".join(f"\\{ord(char):03o}" if char in " \t\n\\#" else char for char in field)


def _unescaped(field: str) -> str:
    return re.sub(r"\\([0-3][0-7]{2})", lambda found: chr(int(found[1], 8)), field)


def _listed(cluster: str, directory: StateDirectory) -> Iterator[tuple[str, Sequence[str]]]:
    """Where fstab(5) has this node mounted, and with which options."""
    try:
        lines = FSTAB.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:
        return
    for fields in ([*map(_unescaped, line.split())] for line in lines):
        if len(fields) >= 4 and (fields[0].partition(":")[0], fields[2]) == (cluster, "aspen"):
            options = list(split_options([fields[3]]))
            named = [option for option in options if option.startswith("state_dir=")]
            if named == [f"state_dir={directory.path}"] or (not named and _is_usual(directory)):
                yield fields[1], options


def _is_usual(directory: StateDirectory) -> bool:
    """Whether it is found without being named, by mount(8) at boot too."""
    try:
        return directory.path == usual_place(os.environ, os.geteuid())
    except errors.InvalidArgument:  # this user has no home
        return False


def _program(name: str) -> str:
    """With its path if it is in a virtual environment that is not active."""
    return name if shutil.which(name) else str(installed.program(name))
