"""Decides which mode a key or directory has in kv/ when it is written through secrets/keys/.

After `cp -p tls.key secrets/keys/`, the key has the file's mode 0600. It belongs to the daemon's user and not
to its creator, who would otherwise keep it in kv/ after losing the policy. For the same reason no mode lets
the group or others write. The creator is only noted, as the user whose chmod(2) counts. A policy that allows
writing a key does not allow changing who else reads it. So a request to close somebody else's key fails.
"""

import stat
from typing import Final

from aspenfs.state_machine.key_files.symlinks import MODE
from aspenfs.state_machine.types import Attributes, Record

CREATOR: Final = "creator"  # the attribute with the uid
DEFAULT_MODE: Final = 0o644  # of a key without a mode
DIRECTORY_MODE: Final = 0o755  # of a directory without a mode
# secrets/keys/ shows this bit in place of readers that it cannot show, such as a group. An editor copies it
# to its new file, which tells a save from a private file that replaces the key. Linux ignores it on a file.
HAS_READERS: Final = stat.S_ISVTX
ALLOWED_BITS: Final = 0o755 | HAS_READERS


def mode_of(attributes: Attributes) -> int:
    mode = attributes.get(MODE)
    return mode if isinstance(mode, int) else DEFAULT_MODE


def directory_mode_of(marker: Record | None) -> int:
    mode = marker.attributes.get(MODE) if marker else None
    return mode if isinstance(mode, int) else DIRECTORY_MODE


def closes(wanted: int, present: int, *, is_directory: bool = False) -> bool:
    """Whether the mode `wanted` shuts out the group or the others, whom `present` admits."""
    admitting_bits = 0o055 if is_directory else 0o044
    return bool(present & ~wanted & admitting_bits)


def created_by(uid: int | None, mode: int) -> Attributes:
    """Returns the attributes of a new key."""
    return {MODE: mode & ALLOWED_BITS, CREATOR: uid or 0}


def carried(record: Record) -> Attributes:
    """Returns the attributes that go with a value to its new name."""
    if CREATOR not in record.attributes:
        return {}
    return {MODE: mode_of(record.attributes), CREATOR: record.attributes[CREATOR]}


def may_change(uid: int | None, record: Record) -> bool:
    """Whether a user decides the mode of a key. That ends when it gets an owner or a group in kv/."""
    attributes = record.attributes
    if CREATOR not in attributes or "uid" in attributes or "gid" in attributes:
        return False
    return uid in (0, attributes[CREATOR])


def after_rename(uid: int | None, source: Attributes, target: Record) -> Attributes:
    """Returns the changes for a key that a rename replaces: its creator can close it so, but not open it."""
    if not may_change(uid, target):
        return {}
    withheld = 0o044 & ~mode_of(source)
    return {MODE: mode_of(target.attributes) & ~withheld}
