"""Keeps a change of a key from being applied twice when a successor repeats its request after a crash.

A second write would be another version and another event, and would undo what other hosts have written since.
So each edit is noted in the ledger before it is proposed. A successor looks for it in the key's history, and
recognises it by its time.
"""

from typing import Final

from aspenfs import errors
from aspenfs.features.kv.tree.attributes import CTIME, MTIME
from aspenfs.limits import REQUESTS_IN_FLIGHT_MAX
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Attributes
from aspenfs.vfs.records import KeyEdit

EDITS_KEPT: Final = 16 * REQUESTS_IN_FLIGHT_MAX  # far more than can begin while one waits for its commit


def _time(attributes: Attributes) -> object:
    return attributes.get(CTIME) or attributes.get(MTIME)


class RecentEdits:
    """The last edits of keys, in a table of the ledger that is used as a ring."""

    def __init__(self, store: Store, ring: dict[int, KeyEdit]) -> None:
        self._store = store
        self._ring = ring
        self._count = 0
        # The previous daemon's edits, by request. The newest edit of each request wins.
        self.inherited = {
            edit.request: edit for edit in sorted(ring.values(), key=lambda edit: edit.revision)
        }

    def note(self, request: int, key: bytes, changes: Attributes) -> None:
        """Records that an edit with these changes of attributes is about to be proposed."""
        if request:
            self._count += 1
            self._ring[self._count % EDITS_KEPT] = KeyEdit(request, key, self._store.revision, _time(changes))

    async def applied_at(self, request: int) -> int:
        """Returns the revision of the previous daemon's edit for a request in `inherited`, or 0 if there is
        none. Raises Lost if the history does not tell, or NoQuorum.
        """
        store = self._store
        edit = self.inherited[request]
        key = edit.key
        before = edit.revision
        if not store.alone:
            await store.txn([], [])  # a node's proposals are decided in their order
        try:
            first = store.get(key, revision=before)
            record = store.get(key)
            while record is not None and record.mod_revision > before:
                if _time(record.attributes) == edit.time_ns:
                    return record.mod_revision
                record = store.get(key, revision=record.mod_revision - 1)
            if record == first:
                return 0
        except errors.Compacted:
            pass
        raise errors.Lost("outcome unknown: the change may have happened before the daemon restarted")
