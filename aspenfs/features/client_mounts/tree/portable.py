"""Encodes the arguments that mean something else on another host.

O_TMPFILE has other bits on ARM64 than on x86-64, so flags are sent with those of <asm-generic/fcntl.h>. And
touch(1) may reach a member late, or from a skewed clock, so "now" is sent as NOW. As in NFS, the member then
takes its own time.
"""

import os
from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from aspenfs.features.client_mounts.core.protocol import NOW
from aspenfs.vfs.permissions import O_EXEC
from aspenfs.vfs.tree import Now
from aspenfs.vfs.values.files import O_DRAFT

# A member ignores all other flags. Those of rename(2), fallocate(2) and lseek(2) are the same everywhere.
_SAME_FLAGS: Final = os.O_ACCMODE | O_EXEC | O_DRAFT
_WIRE_FLAGS: Final = {
    "O_EXCL": 0o200,
    "O_TRUNC": 0o1000,
    "O_APPEND": 0o2000,
    "O_DSYNC": 0o10000,
    "O_SYNC": 0o4010000,
    "O_TMPFILE": 0o20200000,
}
# The module `os` if this architecture's flags differ from those on the wire, and else None.
HOST: Final = os if any(getattr(os, name) != bits for name, bits in _WIRE_FLAGS.items()) else None
_WITH_FLAGS: Final = frozenset({"open", "reopen", "create", "restore_draft"})
_WITH_TIMES: Final = frozenset({"setattr", "setattr_behind", "check_attributes", "store"})


def encode(name: str, arguments: Any, host: object = HOST) -> Any:
    """Returns the arguments of a call as they are sent."""
    if host and name in _WITH_FLAGS:
        return arguments._replace(flags=_translate(arguments.flags, host, sends=True))
    if name in _WITH_TIMES:
        fields = [NOW if isinstance(field, Now) else field for field in arguments.fields]
        return arguments._replace(fields=fields)
    return arguments


def decode(name: str, arguments: Any, time_ns: Callable[[], int], host: object) -> Any:
    """Reverses `encode`. Without `host` the flags stay as they are, for a client that lacks the ability."""
    if host and name in _WITH_FLAGS:
        return arguments._replace(flags=_translate(arguments.flags, host))
    if name in _WITH_TIMES and NOW in arguments.fields:
        now = Now(time_ns())
        return arguments._replace(fields=[now if field == NOW else field for field in arguments.fields])
    return arguments


@lru_cache
def _translate(flags: int, host: object, *, sends: bool = False) -> int:
    result = flags & _SAME_FLAGS
    for name, on_wire in _WIRE_FLAGS.items():
        source_bits, wanted = (getattr(host, name), on_wire) if sends else (on_wire, getattr(host, name))
        result |= wanted if flags & source_bits == source_bits else 0
    return result
