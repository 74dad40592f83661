"""Marks the keys that mv(1) copies elsewhere and removes, as in `mv kv/password secrets/secret/`.

Without the mark, which `endings.py` reads, they would count as deleted, and their history would keep its
readers. Both kv/ and secrets/keys/ set it. Keys with a lease are not copied at all.
"""

from collections import deque
from typing import Final

from aspenfs import errors
from aspenfs.state_machine import leases
from aspenfs.state_machine.history.endings import LEAVES
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, Record, merge, set_attributes

_DEPARTURES_MAX: Final = 16  # keys and directories that mv(1) may be copying at once


def refuse_leased(store: Store, path: bytes) -> None:
    """Raises NotSupported, at which mv(1) gives up, if a key at or below `path` has a lease. Its copy would
    be permanent.
    """
    key = KEYS + path.removesuffix(b"/")
    rows = store.all_rows()
    if leases.any_attached(rows, key, key + b"\0") or leases.any_attached(rows, key + b"/", key + b"0"):
        raise errors.NotSupported(
            "cannot move keys with a lease by copying them: they would become permanent"
        )


class Departures:
    """The last renames to another tree or engine, which this node has refused with EXDEV."""

    def __init__(self, store: Store) -> None:
        self._store = store
        # Each has the prefix of the store's keys that may leave, and the revision at the refusal.
        self._expected = deque[tuple[bytes, int]](maxlen=_DEPARTURES_MAX)

    def expect(self, path: bytes) -> None:
        """Records that mv(1) is about to copy and remove a key, or the keys of a directory's prefix. Raises
        like `refuse_leased`.
        """
        refuse_leased(self._store, path)
        prefix = path.removesuffix(b"/") + b"/" if path else b""
        self._expected.appendleft((KEYS + prefix, self._store.revision))

    def mark_for(self, key: bytes, record: Record) -> Operation | None:
        """Returns the change that must precede the deletion of the store's `key`, if it is leaving."""
        for old, refused in self._expected:
            if (key + b"/").startswith(old) and record.mod_revision <= refused:
                mtime = record.attributes.get("mtime", record.mod_revision)
                return merge(key, set_attributes({LEAVES: record.version + 1, "mtime": mtime}))
        return None
