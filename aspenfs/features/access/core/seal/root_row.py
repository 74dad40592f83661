"""The row `s/c/root`, which records the last replacement of the root key (docs/dev/design/secrets.md)."""

from typing import Final, NamedTuple

import msgpack

from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, put

ROOT: Final = b"s/c/root"


class Replacement(NamedTuple):
    """`check` identifies the new shares, and `root` is the new root key as they seal it. `for_members` is
    that key for the key processes that were unsealed at the time (`KeyHolder.replaced`).
    """

    time_ns: int = 0
    check: bytes = b""
    root: bytes = b""
    for_members: bytes = b""


def last_replacement(store: Store) -> Replacement:
    """Returns the last replacement, with empty fields if there was none."""
    row = store.get(ROOT)
    return Replacement() if row is None else Replacement(*msgpack.unpackb(row.value))


def put_replacement(replacement: Replacement) -> Operation:
    return put(ROOT, msgpack.packb(replacement))
