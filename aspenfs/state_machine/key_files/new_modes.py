"""Lets a write choose the mode of a key that it creates, and leave that of an existing key alone.

Only the evaluation of the write can tell the two apart, since another node may just be creating or deleting
the key. So the write carries the attribute `NEW_MODE`, which is never stored.
"""

from typing import Final

from aspenfs.state_machine.key_files.symlinks import MODE
from aspenfs.state_machine.types import Attributes

NEW_MODE: Final = "new_mode"


def with_new_mode_applied(attributes: Attributes, *, is_new: bool) -> Attributes:
    """Returns the attributes without `NEW_MODE`. For a new key, its value becomes the mode."""
    applied = dict(attributes)
    mode = applied.pop(NEW_MODE)
    if is_new:
        applied[MODE] = mode
    return dict(sorted(applied.items()))
