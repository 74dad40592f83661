"""Reads and writes `mount.json` in the state directory, which records how the node was last mounted.

    {"format": 1, "subtree": "/", "mountpoint": "/mnt/aspen", "options": ["acl", "ro"], "unit": "",
     "superseded": []}

The daemon writes the file once its mount responds, so an option that makes a mount fail is never remembered.
The next mount inherits the options that configure the node (`mount_options.REMEMBERED`). The mount commands
that error messages suggest repeat all options (`cli/mounts/mount_advice.py`).
"""

import json
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple, Self

from aspenfs import errors
from aspenfs.daemon.options.mount_options import MountOptions
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory

FORMAT: Final = 1


class LastMount(NamedTuple):
    subtree: str
    mountpoint: str
    options: tuple[str, ...]  # as `MountOptions.words`
    unit: str  # of systemd, if one ran the daemon
    # The words in fstab or INSTANCE.conf that mounts ignore (`boot_options.py`); None in the files of
    # releases up to 0.10.0.
    superseded: tuple[str, ...] | None = None

    @classmethod
    def of(cls, options: MountOptions) -> Self:
        return cls(options.subtree, options.mountpoint, options.words, options.unit or "")


def read(directory: StateDirectory) -> LastMount | None:
    """Returns the last mount, or None if the file is missing or unreadable. Raises Corrupt if it is
    malformed.
    """
    try:
        text = directory.last_mount.read_bytes()
    except OSError:
        return None
    with suppress(ValueError, RecursionError):
        match fields := json.loads(text):
            case {
                "format": 1,
                "subtree": str(subtree),
                "mountpoint": str(mountpoint),
                "unit": str(unit),
                "options": list(words),
            } if all(isinstance(word, str) for word in words):
                listed = fields.get("superseded")
                superseded = tuple(map(str, listed)) if isinstance(listed, list) else None
                return LastMount(subtree, mountpoint, tuple(words), unit, superseded)
    raise errors.Corrupt(
        str(directory.last_mount),
        0,
        "the options of the last mount cannot be read",
        "give them again with -o",
    )


def find(directory: StateDirectory) -> LastMount | None:
    """Returns the last mount like `read`, but None if the file is malformed."""
    try:
        return read(directory)
    except errors.Corrupt:
        return None


def new_options(options: MountOptions, served: Collection[str] = ()) -> set[str] | None:
    """Returns the names of the options that have not worked yet: neither the last mount nor the words in
    `served` have them with this value. Returns None for a node that was never mounted.

    A listener also counts as new if a new one has its port, since either may be the one that fails to bind.
    """
    last = find(StateDirectory(Path(options.state_dir)))
    if last is None and not served:
        return None
    new = {word.partition("=")[0] for word in {*options.words} - {*served, *(last.options if last else ())}}
    listeners = {name: getattr(options, name) for name in ("listen", "http", "etcd", "metrics")}
    ports = {name: where.rpartition(":")[2] for name, where in listeners.items() if where}
    new_ports = {ports[name] for name in new & ports.keys()}
    return new | {name for name, port in ports.items() if port in new_ports}


def write(directory: StateDirectory, mount: LastMount) -> None:
    """Writes the file durably. Skips the write if nothing changed, so a full disk only affects new
    options.
    """
    if mount != find(directory):
        body = json.dumps({"format": FORMAT, **mount._asdict()})
        identity.write_file(directory.last_mount, body.encode() + b"\n")
