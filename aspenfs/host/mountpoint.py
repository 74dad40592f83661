"""Guards the bare mountpoint: the directory of the host's own disk, which programs reach without the mount.

A file that is saved there never reaches the cluster, and the next mount covers it. Call these functions only
while aspenfs is not mounted at the path.
"""

import os
import shlex
import stat
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from aspenfs.host import fstab, linux, systemd
from aspenfs.host.mount_table import aspen_mounts, read_mounts
from aspenfs.monitoring import conditions

# It has a symbolic link to each mountpoint that `protect` has changed. The package's postrm reads it too.
PROTECTED: Final = Path("/var/lib/aspenfs-mountpoints")
_NAMES_SHOWN: Final = 3
_FS_IMMUTABLE_FL: Final = 0x10
_WRITE_BITS: Final = 0o222


def first_names(path: str) -> list[str]:
    """Returns a few of the names that a mount at `path` would cover, quoted, and "..." if there are more."""
    names: list[str] = []
    with suppress(OSError):
        # A listing of an automount point would wait for the very mount that is starting.
        if not any((mount.mountpoint, mount.fs_type) == (path, "autofs") for mount in read_mounts()):
            names = sorted(os.listdir(path))
    shown = [repr(name) for name in names[:_NAMES_SHOWN]]
    if len(names) > _NAMES_SHOWN:
        shown.append("...")
    return shown


def covered_files(path: str, names: Sequence[str]) -> list[conditions.Finding]:
    """Returns the condition of a mount that has found these `first_names`. It reads no file."""
    if not names:
        return []
    place = shlex.quote(path)
    aside = shlex.quote(f"{path}.covered")
    cause = f"{path} is not empty: the mount covers files that are only on this host ({', '.join(names)})"
    advice = f"unmount, run `mv -T {place} {aside} && mkdir {place}`, mount again, and copy in what you need"
    return [conditions.FILES_COVERED(cause, advice, subject=conditions.HOST)]


def make_read_only(path: str) -> None:
    """Removes the write permissions of an empty mountpoint. Unlike `protect` that needs no root and allows
    rmdir(2), but does not stop root.
    """
    if not first_names(path):  # else its files must stay movable
        with suppress(OSError):  # it is another user's, or its file system has no modes
            os.chmod(path, stat.S_IMODE(os.stat(path).st_mode) & ~_WRITE_BITS)


@contextmanager
def writable_for_mounting(path: str) -> Iterator[None]:
    """Undoes `make_read_only` for a block that mounts, since fusermount3 refuses such a directory."""
    with ExitStack() as stack:
        if os.geteuid() and not os.access(path, os.W_OK):
            with suppress(OSError):  # fusermount3 then names the cause
                # The descriptor still leads to the bare directory when the mount covers that.
                descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
                stack.callback(os.close, descriptor)
                mode = stat.S_IMODE(os.fstat(descriptor).st_mode)
                os.fchmod(descriptor, mode | stat.S_IWUSR)
                stack.callback(os.fchmod, descriptor, mode)
        yield


def protect(path: str) -> list[str]:
    """Makes the mountpoint of a systemd unit immutable, and the directories on which fstab binds its folders.
    Returns those for which the host refuses that.

    A web server that starts without its bind mount would otherwise save uploads on the host's own disk.
    """
    targets = {line.mountpoint for line in fstab.lines() if Path(line.spec).is_relative_to(path)}
    # Opening an automount point would wait for the very mount that is starting.
    automounts = [mount for mount in read_mounts() if mount.fs_type == "autofs"]
    mounted_paths = {mount.mountpoint for mount in (*aspen_mounts(), *automounts)}
    bare_targets = {*map(os.path.normpath, targets)} - mounted_paths
    refused = []
    for directory in (path, *sorted(bare_targets)):
        if first_names(directory):  # its files must stay movable
            continue
        try:
            set_immutable(directory, True)
        except FileNotFoundError:  # systemd makes it when it binds the folder
            continue
        except OSError:
            refused.append(directory)
            continue
        with suppress(OSError):  # an earlier start has made the link
            PROTECTED.mkdir(mode=0o755, exist_ok=True)
            (PROTECTED / systemd.instance(directory)).symlink_to(directory)
    return refused


def unprotected_notes(refused: Sequence[str]) -> list[str]:
    """Returns the status's note about the result of `protect`."""
    if not refused:
        return []
    return [f"writable while the mount is absent, since this host refuses `chattr +i`: {', '.join(refused)}"]


def unprotect_all() -> list[str]:
    """Undoes `protect`, and returns the mountpoints that stay immutable because they are mounted."""
    mounted = {mount.mountpoint for mount in aspen_mounts()}
    still_protected = []
    for link in sorted(PROTECTED.glob("*")):
        path = os.readlink(link)
        if path in mounted:
            still_protected.append(path)
            continue
        with suppress(FileNotFoundError):
            set_immutable(path, False)
        link.unlink()
    with suppress(OSError):  # it is missing, or not empty
        PROTECTED.rmdir()
    return still_protected


def set_immutable(path: str | os.PathLike[str], is_immutable: bool) -> None:
    """Does what `chattr +i` or `chattr -i` does. Unlike a mode, it stops root too. Raises OSError."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        if is_immutable:
            linux.change_inode_flags(descriptor, add=_FS_IMMUTABLE_FL)
        else:
            linux.change_inode_flags(descriptor, remove=_FS_IMMUTABLE_FL)
    finally:
        os.close(descriptor)
