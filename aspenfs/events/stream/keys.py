"""The events of kv/ and of leases."""

from typing import Any, Final

from aspenfs.events.stream.decoder import Decoder
from aspenfs.events.stream.envelope import Event, bytes_field, subject_of
from aspenfs.kv.commands import LEASE_EXPIRE
from aspenfs.kv.journal import Change, Entry
from aspenfs.kv.keys import KEYS, LEASE


def key_prefix(prefix: str) -> bytes | None:
    """The beginning of all keys in the store whose events a prefix of subjects matches.

    None if it may match other events, or contains an escape."""
    if not prefix.startswith("kv/") or "\\" in prefix:
        return None
    return KEYS + prefix.removeprefix("kv/").encode()


async def _decode(entry: Entry) -> list[Event]:
    events = [_of_key(entry, change) for change in entry.changes if change.key.startswith(KEYS)]
    if len(events) > 1:
        written = sum(event.type == "kv.write" for event in events)
        counts = {"written": written, "deleted": len(events) - written}
        events.append(Event("kv.batch", "kv/", counts, also=[event.subject for event in events]))
    leases = [str(change.lease) for change in entry.changes if change.key.startswith(LEASE)]
    return events + [Event("lease.expired", f"leases/{lease}", {"lease": lease}) for lease in leases]


def _of_key(entry: Entry, change: Change) -> Event:
    key = change.key.removeprefix(KEYS)
    subject = subject_of(b"kv/" + key)
    data: dict[str, Any] = {**bytes_field("key", key), "version": change.version}
    if change.lease:
        data["lease"] = str(change.lease)  # many readers of JSON would round 63 bits
    if change.new is None:
        return Event("kv.expired" if entry.kind == LEASE_EXPIRE else "kv.delete", subject, data)
    value = bytes_field("value", change.new) if len(change.new) == change.size else {}
    return Event("kv.write", subject, {**data, "size": change.size, **value})


DECODER: Final = Decoder((KEYS, LEASE), ("kv.", "lease."), ("kv/", "leases/"), _decode)
