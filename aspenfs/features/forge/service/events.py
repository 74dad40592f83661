"""Turns changes of the forge's rows into events for repositories, refs, issues, patches, reviews and checks.

Events never contain the text of a description or a comment.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

import msgpack
import trio

from aspenfs.features.events.core.decoder import EventDecoder
from aspenfs.features.events.core.envelope import CHECK_REPORTED, StreamEvent, subject_of
from aspenfs.features.events.service.name_index import NameIndex
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.tracker import items
from aspenfs.formats.text import json_bytes
from aspenfs.state_machine.journal import Change, JournalEntry
from aspenfs.state_machine.store import Store

_ID_END: Final = len(rows.REF) + rows.ID_BYTES
_NUMBER_END: Final = _ID_END + 4
_FOLDERS: Final = {items.ISSUE: "issues", items.PATCH: "patches"}
_CHECK_FIELDS: Final = ("commit", "patches", "name", "state", "url", "description", "user")  # of LAST_CHECK
_VERDICTS: Final = {
    items.APPROVE: "approved",
    items.REQUEST_CHANGES: "changes_requested",
    items.WITHDRAW: "withdrawn",
}


def decoder(store: Store) -> EventDecoder:
    names = NameIndex(store, rows.NAME, trio.lowlevel.checkpoint, trio.Lock())

    async def decode(entry: JournalEntry) -> list[StreamEvent]:
        await names.reach(entry.revision)
        name_changes = [change for change in entry.changes if change.key.startswith(rows.NAME)]
        events = list(_of_repositories(name_changes))
        # Who has changed a ref is only in the reflog's row of the same revision.
        logged = [change.new for change in entry.changes if change.key.startswith(rows.REFLOG) and change.new]
        user = _leading(logged[0], 2)[1] if logged else None
        for change in entry.changes:
            kind = change.key[:3]
            # A deleted repository has no name, so the removal of its rows has no events.
            for name in names.at(change.key[3:_ID_END], entry.revision):
                if kind == rows.REF and change.new != change.old and change.key[_ID_END:] != b"HEAD":
                    events.append(_of_ref(name.decode(), change, user))
                elif kind in (rows.EVENT, rows.COMMENT) and change.old is None:
                    events.append(_of_item(store, name.decode(), _item_kind(store, entry, change), change))
                elif kind == rows.LAST_CHECK and change.new:
                    events.append(_of_check(name.decode(), change.new))
        return events

    return EventDecoder((rows.KEYSPACE,), ("forge.",), ("forge/",), decode, names.forget)


def _leading(start: bytes, count: int) -> list[Any]:
    """Returns the first `count` fields of a msgpack array that may be cut off; None for missing ones."""
    unpacker = msgpack.Unpacker()
    fields = [None] * count
    unpacker.feed(start)
    with suppress(msgpack.OutOfData):
        for place in range(min(count, unpacker.read_array_header())):
            fields[place] = unpacker.unpack()
    return fields


def _of_repositories(changes: Sequence[Change]) -> Iterator[StreamEvent]:
    old = {change.old: change.key[3:].decode() for change in changes if change.old}
    new = {change.new: change.key[3:].decode() for change in changes if change.new}
    for identity, name in (old | new).items():
        data = {"repository": name}
        if identity not in old:
            action = "created"
        elif identity not in new:
            action = "deleted"
        else:
            action = "renamed"
            data["old_repository"] = old[identity]
        folders = [f"forge/{path}/" for path in data.values()]
        yield StreamEvent(f"forge.repository.{action}", f"forge/{name}", data, also=folders, below=folders)


def _of_ref(repository: str, change: Change, user: str | None) -> StreamEvent:
    ref = change.key[_ID_END:]
    old, new = (value.decode(errors="replace") if value else None for value in (change.old, change.new))
    data = {"repository": repository, **json_bytes("ref", ref), "old": old, "new": new, "user": user}
    return StreamEvent("forge.ref_update", f"forge/{repository}/{subject_of(ref)}", data)


def _of_check(repository: str, report: bytes) -> StreamEvent:
    fields = dict(zip(_CHECK_FIELDS, _leading(report, len(_CHECK_FIELDS)), strict=True))
    subject = f"forge/{repository}/checks/{fields['commit']}"
    return StreamEvent(CHECK_REPORTED, subject, {"repository": repository, **fields})


def _item_kind(store: Store, entry: JournalEntry, change: Change) -> str:
    """Returns whether a changed event or comment row belongs to an issue or a patch.

    A comment does not change its item's row, which is then read from the store. If it is gone, the result is
    issue.
    """
    key = rows.ITEM + change.key[3:_NUMBER_END]
    value = next((other.new for other in entry.changes if other.key == key), None)
    if value is None and (record := store.get(key)):
        value = record.value
    return str(_leading(value[8:], 2)[1]) if value else items.ISSUE


def _of_item(store: Store, repository: str, kind: str, change: Change) -> StreamEvent:
    assert change.new is not None
    if change.key.startswith(rows.COMMENT):
        action = "commented"
        user = _leading(change.new, 1)[0]
        details = None
        # The journal has only the start of a comment. Its thread never changes, so the store can tell.
        if (record := store.get(change.key)) and (thread := _leading(record.value, 7)[6]):
            details = {"thread": str(thread)}
    else:
        action, user, _, details = _leading(change.new, 4)
    number = int.from_bytes(change.key[_ID_END:_NUMBER_END])
    data = {"repository": repository, "number": number, "user": user, **(details or {})}
    name = f"review.{_VERDICTS[data['verdict']]}" if action == "reviewed" else f"{kind}.{action}"
    return StreamEvent(
        f"forge.{name.replace('-', '_')}", f"forge/{repository}/{_FOLDERS[kind]}/{number}", data
    )
