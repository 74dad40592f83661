"""How this node was mounted last: `mount.json` of a state directory.

    {"format": 1, "subtree": "/", "mountpoint": "/mnt/aspen", "options": ["acl", "ro"], "unit": ""}

The daemon writes it once its mount answers, so an option that fails a mount is never remembered. The next
mount takes over the options that configure the node (`options.REMEMBERED`); advice to mount repeats them all.

Belongs here: this file. Not here: what options mean (`options.py`), wording advice (`cli/mount_line.py`).
"""

import json
from contextlib import suppress
from typing import Final, NamedTuple, Self

from aspenfs import errors
from aspenfs.daemon.options import MountOptions
from aspenfs.daemon.paths import StateDirectory
from aspenfs.runtime.machine import identity

FORMAT: Final = 1


class LastMount(NamedTuple):
    subtree: str
    mountpoint: str
    options: tuple[str, ...]  # as `MountOptions.words`
    unit: str  # of systemd, if one ran the daemon

    @classmethod
    def of(cls, options: MountOptions) -> Self:
        return cls(options.subtree, options.mountpoint, options.words, options.unit or "")


def read(directory: StateDirectory) -> LastMount | None:
    """None if this release has not mounted the node yet, or the directory cannot be read. Corrupt."""
    try:
        text = directory.last_mount.read_bytes()
    except OSError:
        return None
    with suppress(ValueError, RecursionError):
        match json.loads(text):
            case {"format": 1, "subtree": str(subtree), "mountpoint": str(mountpoint), "unit": str(unit),
                  "options": list(words)} if all(isinstance(word, str) for word in words):  # fmt: skip
                return LastMount(subtree, mountpoint, tuple(words), unit)
    raise errors.Corrupt(str(directory.last_mount), 0, "the options of the last mount cannot be read",
                         "give them again with -o")  # fmt: skip


def find(directory: StateDirectory) -> LastMount | None:
    """As `read`, but a damaged file counts as none."""
    try:
        return read(directory)
    except errors.Corrupt:
        return None


def write(directory: StateDirectory, mount: LastMount) -> None:
    """Durable on return. An unchanged file is not written, so a full disk hinders only new options."""
    if mount != find(directory):
        body = json.dumps({"format": FORMAT, **mount._asdict()})
        identity.write_file(directory.last_mount, body.encode() + b"\n")
