"""Builds the mount commands and fstab lines that messages suggest. They can be pasted as they are, and
give the node all of its options.
"""

import os
import re
import shlex
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.boot_options import fstab_entries, is_default
from aspenfs.daemon.options.last_mount import LastMount
from aspenfs.daemon.options.mount_options import (
    FORGET,
    MountOptions,
    is_for_daemon,
    is_remembered,
    join_options,
)
from aspenfs.host import fstab
from aspenfs.host.installation import installed
from aspenfs.host.state_directory.paths import StateDirectory

HELPER: Final = Path("/sbin/mount.aspen")  # where mount(8) looks
SOMEWHERE: Final = "MOUNTPOINT"
_TIMEOUT: Final = "x-systemd.mount-timeout"
_PLAIN_PATH: Final = re.compile(
    r"""(/[^/\t\n,"'\\]+(?=/|$))*"""
)  # the leading segments that systemd does not split


def mount_line(
    cluster: str, directory: StateDirectory, mountpoint: str | None = None, like: LastMount | None = None
) -> str:
    """Returns a shell command that mounts the node with the settings of `like`, by default those of its last
    mount.

    In order of preference it uses the node's systemd unit, its line in fstab(5), `mount -t aspen` (for root,
    if the helper is installed), or `mount.aspen`.
    """
    last = like or last_mount.find(directory) or LastMount("/", SOMEWHERE, (), "")
    where = last.mountpoint if mountpoint is None else mountpoint
    if last.unit and mountpoint in (None, last.mountpoint):
        return shlex.join(["systemctl", "start", last.unit])
    options = [word for word in last.options if is_for_daemon(word)]
    for listed, its_options in fstab_entries(cluster, directory):
        has_all = all(word in its_options or is_remembered(word) for word in options)
        if where and has_all and mountpoint in (None, listed):
            return shlex.join(["mount", listed])
    by_mount = where and os.geteuid() == 0 and os.access(HELPER, os.X_OK)
    words = ["mount", "-t", "aspen"] if by_mount else [_program("mount.aspen")]
    if options := [*options, *_state_option(directory)]:
        words += ["-o", join_options(options)]
    return shlex.join([*words, _spec(cluster, last.subtree), where or "--no-mount"])


def boot_advice(options: MountOptions) -> str:
    """Returns the instructions, including the fstab line, for mounting this node at every boot."""
    if not options.mountpoint:
        serve = [_program("aspen"), "serve", "--no-mount", "--state-dir", options.state_dir]
        not_remembered = join_options(word for word in options.words if not is_remembered(word))
        if not_remembered:
            serve += ["-o", not_remembered]
        return f"at boot: have a container or a service run: {shlex.join(serve)}"
    # A remembered option has its home in mount.json, unless the node is told to forget those.
    own_words = [word for word in options.words if FORGET in options.words or not is_remembered(word)]
    words = ["_netdev", "nofail", *own_words, *_state_option(StateDirectory(Path(options.state_dir)))]
    words += [f"x-systemd.requires-mounts-for={path}" for path in _needed_paths(options)]
    if not any(word.startswith(_TIMEOUT) for word in words):
        words.append(f"{_TIMEOUT}=0")  # so that the mount may wait for a quorum at boot
    spec = _spec(options.name, options.subtree)
    words = list(dict.fromkeys(words))
    line = " ".join(map(fstab.escaped, (spec, options.mountpoint, "aspen", join_options(words), "0", "0")))
    before = "" if os.access(HELPER, os.X_OK) else f"{_program('aspen')} install-system, and "
    return f"at boot: {before}in {fstab.FILE}: {line}"


def _needed_paths(options: MountOptions) -> Iterator[str]:
    """Yields the paths for `x-systemd.requires-mounts-for`, quoted for systemd.

    These are the state directory, and files named in options that are not on the root file system.
    """
    for path in (options.state_dir, *options.files()):
        if Path(path).is_relative_to(options.mountpoint):
            continue
        for form in (path, os.path.realpath(path)):
            is_needed = path == options.state_dir or any(map(os.path.ismount, Path(form).parents[:-1]))
            if is_needed and (match := _PLAIN_PATH.match(form)):
                yield f'"{match[0]}"' if " " in match[0] else match[0] or "/"


def _spec(cluster: str, subtree: str) -> str:
    return cluster if subtree == "/" else f"{cluster}:{subtree}"


def _state_option(directory: StateDirectory) -> list[str]:
    return [] if is_default(directory) else [f"state_dir={directory.path}"]


def _program(name: str) -> str:
    """Returns the program's name, or its full path if it is not on PATH, as in an inactive virtual
    environment.
    """
    return name if shutil.which(name) else str(installed.program(name))
