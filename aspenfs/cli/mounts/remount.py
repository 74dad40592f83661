"""`mount -o remount,…`: changes the flags that the kernel enforces, such as `ro`, on a live mount.

Options that the daemon implements cannot be changed. They are accepted if their value stays the same, because
mount(8) also passes the options from fstab(5) and the mount table.
"""

import ctypes
import errno
import os
import shlex
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.daemon.options import last_mount
from aspenfs.daemon.options.mount_options import (
    FIXED_FIELDS,
    MountOptions,
    given_options,
    join_options,
    split_options,
)
from aspenfs.daemon.takeover.readiness import OPTIONS_VARIABLE
from aspenfs.fuse import mounts
from aspenfs.host.state_directory.paths import StateDirectory

REMOUNT: Final = "remount"
MS_REMOUNT: Final = 32  # mount(2)
_FLAGS: Final = {"ro": 1, "nosuid": 2, "nodev": 4, "noexec": 8, "nosymfollow": 256}
_ATIME_FLAGS: Final = {"noatime": 1 << 10, "relatime": 1 << 21}
_OPPOSITES: Final = {
    "rw": "ro",
    "suid": "nosuid",
    "allow_suid": "nosuid",
    "dev": "nodev",
    "allow_dev": "nodev",
    "exec": "noexec",
    "symfollow": "nosymfollow",
}
_SHOWN: Final = frozenset({REMOUNT, "user_id", "group_id", "max_read"})  # ignored; mount(8) passes them on


def is_requested(option_lists: Sequence[str]) -> bool:
    return REMOUNT in split_options(option_lists)


def remount(mountpoint: str, option_lists: Sequence[str]) -> None:
    """Applies the options to the mount at `mountpoint`.

    Raises InvalidArgument if it is no aspenfs mount or an option needs a restart of the daemon, and OSError
    if mount(2) fails.
    """
    mount = mounts.find_mount(mountpoint)
    if mount is None or mount.fs_type != "fuse.aspen":
        raise errors.InvalidArgument(f"{mountpoint}: no cluster is mounted here")
    flags = {word for word in mount.options if word in _FLAGS}
    others = []
    for option in split_options(option_lists):
        if option in _FLAGS:
            flags.add(option)
        elif option in _OPPOSITES:
            flags.discard(_OPPOSITES[option])
        elif option.partition("=")[0] not in _SHOWN:
            others.append(option)
    _check_unchanged(mount.mountpoint, others)
    _set_flags(mount.mountpoint, sum(_FLAGS[word] for word in flags))


def change_flags(old: MountOptions, new: MountOptions) -> None:
    """Applies the flags of the kernel in which `new` differs from `old`. Raises Busy or OSError."""
    before = _flags_of(old)
    after = _flags_of(new)
    mount = mounts.find_mount(new.mountpoint)
    if mount is not None and (before, old.atime) != (after, new.atime):
        flags = {word for word in mount.options if word in _FLAGS} - (before - after) | (after - before)
        try:
            _set_flags(mount.mountpoint, _ATIME_FLAGS[new.atime] | sum(_FLAGS[word] for word in flags))
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            raise errors.Busy(
                f"{mount.mountpoint} cannot become read-only while files are open for writing, or deleted "
                f"but still open; `fuser -vm {mount.mountpoint}` lists the programs"
            ) from None


def _flags_of(options: MountOptions) -> set[str]:
    return options.fuse_options() & _FLAGS.keys()


def _set_flags(mountpoint: str, flags: int) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(None, os.fsencode(mountpoint), None, ctypes.c_ulong(MS_REMOUNT | flags), None):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), mountpoint)


def _check_unchanged(mountpoint: str, words: Sequence[str]) -> None:
    """Raises InvalidArgument, with advice, if one of the options differs from the running daemon's."""
    requested = given_options([join_options(words)])
    served = running_options(mountpoint)
    for field, value in requested.items():
        if field == "acl" and served is not None and served.acl is None:  # the cluster has decided
            served = replace(served, acl=has_acl(served))
        if field != "create" and served is not None and getattr(served, field) != value:
            can_restart = served.keeper and field not in FIXED_FIELDS
            advice = "run `aspen restart -o OPTION`" if can_restart else "umount it, and mount it again"
            if served.unit:
                restart = shlex.join(["systemctl", "reload" if can_restart else "restart", served.unit])
                advice = f"put it into ASPEN_OPTIONS of the unit's file in /etc/aspenfs, and run `{restart}`"
            when = "by a remount" if can_restart else f"while {mountpoint} is mounted"
            raise errors.InvalidArgument(f"{field.removesuffix('_s')} cannot be changed {when}: {advice}")


def has_acl(served: MountOptions) -> bool:
    """Whether the running mount enforces ACLs, by its own option or by the cluster's."""
    last = last_mount.find(StateDirectory(Path(served.state_dir)))
    return last is not None and "acl" in last.options


def running_options(mountpoint: str) -> MountOptions | None:
    """Returns the options of the daemon that serves `mountpoint`, read from its environment in /proc, or None
    if it is not visible.
    """
    variable = OPTIONS_VARIABLE.encode() + b"="
    for process in filter(str.isdecimal, os.listdir("/proc")):
        try:
            with open(f"/proc/{process}/environ", "rb") as environ:
                entries = [entry for entry in environ.read().split(b"\0") if entry.startswith(variable)]
            options = MountOptions.from_json(entries[0].removeprefix(variable).decode()) if entries else None
        except OSError, ValueError, TypeError:
            continue  # it has ended, is not ours to look at, or of another release
        if options is not None and options.mountpoint == mountpoint:
            return options
    return None
