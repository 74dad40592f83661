"""Assigns the slots of one connection's calls, and reads the outcomes of earlier connections' calls.

`state_machine/slots.py` has the rows. A table belongs to one mount of a client, and lasts until that is
unmounted or has been away for LIFE_MS.

A call that changes a name, a key or a secret has a slot until its answer, and for the next CALLS_MAX calls
too, since that answer may still be on its way. The writes to files/ through one handle share a slot, because
they land in their order. Its result is the handle, and the number of the last of them that has failed.
"""

from collections import deque
from collections.abc import Collection, Iterable
from contextlib import suppress
from itertools import count
from typing import Any, Final

import msgpack

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import CALLS_MAX, DOUBTS_MAX, SlotReport, WireCall
from aspenfs.file_locks.parking import KEPT_NS
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.slots import HEAD_PREFIX, SLOT_PREFIX, Head, Slot
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, compare_mod_revision, prefix_end, put

LIFE_MS: Final = KEPT_NS // 10**6
# In a cluster with this many tables, a new one replaces the one that has been unused for longest.
TABLES_MAX: Final = 16_384
_CALL_SLOTS: Final = 2 * CALLS_MAX + DOUBTS_MAX  # the slots of handles follow those of calls


async def take_over(store: Store, name: bytes, client: str, tag: int = 0) -> Head:
    """Makes or takes the table `name` for a new connection. No call of an earlier one lands after that."""
    key = HEAD_PREFIX + name
    retry = Retry()
    while retry.attempt():
        if (row := store.get(key)) is None:
            await _make_room(store)
        lease = row.lease if row else await store.lease_grant(LIFE_MS)
        same = compare_mod_revision(key, EQUAL, row.mod_revision if row else 0)
        result = await store.txn([same], [put(key, client.encode(), lease, {"tag": tag})])
        if result.succeeded:
            await store.committed(result.revision)
            return Head(store, key, result.revision, lease)
        if row is None:
            await store.lease_revoke(lease)


async def _make_room(store: Store) -> None:
    """Ends the table whose lease has the least time left, if the cluster has `TABLES_MAX` tables."""
    heads = store.range(HEAD_PREFIX, prefix_end(HEAD_PREFIX), keys_only=True)
    if len(heads) >= TABLES_MAX:
        left_ms = {lease: left_ms for lease, _, left_ms in store.leases()}
        with suppress(errors.LeaseNotFound):
            await store.lease_revoke(min((row.lease for _, row in heads), key=left_ms.__getitem__))


def heads_of(store: Store, clients: Iterable[str]) -> list[Head]:
    names = set(map(str.encode, clients))
    rows = store.scan(HEAD_PREFIX, prefix_end(HEAD_PREFIX))
    return [Head(store, key, row.mod_revision, row.lease) for key, row in rows if row.value in names]


def lock_tag(head: Head) -> int:
    """Returns the tag of the locks of a table's mount, or 0 if an older release has served it."""
    row = head.store.get(head.key)
    return int(row.attributes.get("tag", 0)) if row else 0


def prefix_of(head: Head, kind: bytes) -> bytes:
    """Returns how the keys of a table's slots (`s`) or of its unlinked keys (`k`) begin."""
    return SLOT_PREFIX + head.key.removeprefix(HEAD_PREFIX) + kind


class SlotTable:
    """Hands out the slots of one connection, and has the results that earlier connections have left.

    `doubts` are the numbers of the calls whose outcome the client lacks. `answered` has the results of
    calls that have only changed this member's memory, if the session was resumed. The open `handles` keep
    their slots, since the client may still have their writes, and would repeat those that no slot shows.
    """

    def __init__(
        self,
        head: Head,
        doubts: Collection[int],
        answered: Iterable[tuple[int, Any]],
        handles: Collection[int],
    ) -> None:
        self.head = head
        self._prefix = prefix_of(head, b"s")
        # Maps a call's number to its name, or "" for any that returns no inode, and to its result.
        # It has the calls in doubt that have run, each until the client repeats it.
        self.done = {number: ("", result) for number, result in answered if number in doubts}
        # Maps a handle to the numbers of its last landed write and of the last failed one before that, as of
        # this connection's start.
        self._written: dict[int, tuple[int, int]] = {}
        # Maps a handle to the key of its slot, from its first write until its release.
        self._of_handles: dict[int, bytes] = {}
        busy_keys = set[bytes]()
        for key, row in head.store.scan(self._prefix, prefix_end(self._prefix)):
            number, name, result = msgpack.unpackb(row.value, use_list=False)
            # Only the slot of a handle has a pair as its result.
            if type(result) is tuple:
                handle, failed = result
                if (number, failed) > self._written.get(handle, (0, 0)):
                    self._written[handle] = number, failed
                    if handle in handles:
                        self._of_handles[handle] = key
            elif number in doubts:
                self.done[number] = name, result
                # The slot stays taken, since this connection may end before the call is repeated.
                busy_keys.add(key)
        self._free = deque(key for key in map(self._key, range(_CALL_SLOTS)) if key not in busy_keys)
        busy_keys.update(self._of_handles.values())
        self._free_of_handles: list[bytes] = []
        self._unused = (key for key in map(self._key, count(_CALL_SLOTS)) if key not in busy_keys)

    def _key(self, index: int) -> bytes:
        return self._prefix + index.to_bytes(2 if index < 1 << 16 else 3, "big")

    def report(self) -> SlotReport:
        self.head.fence()
        row = self.head.store.get(self.head.key)
        assert row is not None
        written = tuple((handle, *numbers) for handle, numbers in self._written.items())
        return SlotReport(row.create_revision, tuple(self.done), written)

    def for_call(self, call: WireCall) -> Slot:
        """Returns a slot for this call alone. Pass it to `free` when the call is answered."""
        return Slot(self.head, self._free.popleft(), call.number, call.name)

    def free(self, slot: Slot) -> None:
        if slot.key and not slot.is_of_handle:
            self._free.append(slot.key)

    def for_write(self, call: WireCall, handle: int, failed: int) -> Slot:
        """Returns the slot that all writes through `handle` share. `failed` numbers the last failed one."""
        if (key := self._of_handles.get(handle)) is None:
            spare = self._free_of_handles
            key = self._of_handles[handle] = spare.pop() if spare else next(self._unused)
        return Slot(self.head, key, call.number, call.name, (handle, failed))

    def released(self, handle: int) -> None:
        if (key := self._of_handles.pop(handle, None)) is not None:
            self._free_of_handles.append(key)

    def unrecorded(self, call: WireCall) -> Slot:
        """Returns a slot that only fences, for a call that can be repeated."""
        return Slot(self.head, b"", call.number, call.name)
