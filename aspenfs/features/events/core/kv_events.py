"""Decodes the events of keys (`kv.*`) and of their leases (`lease.*`)."""

from typing import Any, Final

from aspenfs.features.events.core.decoder import EventDecoder
from aspenfs.features.events.core.envelope import StreamEvent, subject_of
from aspenfs.formats.text import json_bytes
from aspenfs.state_machine.commands import LEASE_EXPIRE
from aspenfs.state_machine.journal import KEY_VALUE_BYTES, Change, JournalEntry
from aspenfs.state_machine.keys import KEYS, LEASE


def key_prefix(prefix: str) -> bytes | None:
    """Translates a prefix of event subjects into the prefix of the store's keys that cause those events.

    Returns None if the prefix may match events outside kv/, or contains an escape.
    """
    if not prefix.startswith("kv/") or "\\" in prefix:
        return None
    return KEYS + prefix.removeprefix("kv/").encode()


def has_erased_value(event: StreamEvent) -> bool:
    """Whether the event had a value, which `aspen kv forget` has erased. That of a large value has none."""
    if event.type != "kv.write":
        return False
    return "value" not in event.data and event.data["size"] <= KEY_VALUE_BYTES


async def _decode(entry: JournalEntry) -> list[StreamEvent]:
    events = [_of_key(entry, change) for change in entry.changes if change.key.startswith(KEYS)]
    if len(events) > 1:
        written = sum(event.type == "kv.write" for event in events)
        counts = {"written": written, "deleted": len(events) - written}
        events.append(StreamEvent("kv.batch", "kv/", counts, also=[event.subject for event in events]))
    leases = [str(change.lease) for change in entry.changes if change.key.startswith(LEASE)]
    return events + [StreamEvent("lease.expired", f"leases/{lease}", {"lease": lease}) for lease in leases]


def _of_key(entry: JournalEntry, change: Change) -> StreamEvent:
    key = change.key.removeprefix(KEYS)
    subject = subject_of(b"kv/" + key)
    data: dict[str, Any] = {**json_bytes("key", key), "version": change.version}
    if change.lease:
        data["lease"] = str(change.lease)  # many readers of JSON would round 63 bits
    if change.new is None:
        return StreamEvent("kv.expired" if entry.kind == LEASE_EXPIRE else "kv.delete", subject, data)
    value = json_bytes("value", change.new) if len(change.new) == change.size else {}
    return StreamEvent("kv.write", subject, {**data, "size": change.size, **value})


DECODER: Final = EventDecoder((KEYS, LEASE), ("kv.", "lease."), ("kv/", "leases/"), _decode)
