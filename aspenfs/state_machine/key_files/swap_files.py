"""Marks the keys that are editors' swap files, so that etcd's readers of a prefix can skip them.

The name alone does not decide, since a program may store any key. A mount sets the mark when it creates a key
with such a name, and a write by an API removes it. A marked key that is renamed to an ordinary name, as after
a recovery, is an ordinary key.
"""

from typing import Final

from aspenfs.formats.editor_names import Use, pattern_for
from aspenfs.state_machine.types import Attributes

SWAP: Final = "swap"  # the attribute

_NAME: Final = pattern_for(Use.SWAP)


def has_swap_name(path: bytes) -> bool:
    """Whether a path or a key ends in a name that an editor uses while it has a file open."""
    return _NAME.fullmatch(path, path.rfind(b"/") + 1) is not None


def is_swap_file(key: bytes, attributes: Attributes) -> bool:
    return SWAP in attributes and has_swap_name(key)


def swap_mark(key: bytes) -> dict[str, int | bytes | str]:
    """Returns the attributes that a mount adds when it creates this key."""
    return {SWAP: 1} if has_swap_name(key) else {}


def no_swap_mark(key: bytes) -> dict[str, int | bytes | str]:
    """Returns the changes of attributes with which an API writes this key."""
    return {SWAP: b""} if has_swap_name(key) else {}
