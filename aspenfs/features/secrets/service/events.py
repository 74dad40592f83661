"""The events of secrets/: names and versions of KV secrets, derived from the keys of their rows.

The journal holds no byte of a sealed value. The mount table is sealed too, so a sealed node reports the same
events with the mount's accessor in place of its path.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.mounts import STORAGE_BYTES, EngineMount
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.storage import ENTRIES
from aspenfs.features.events.core.decoder import EventDecoder
from aspenfs.features.events.core.envelope import StreamEvent, subject_of
from aspenfs.features.secrets.core.kv.rows import METADATA, VALUES
from aspenfs.state_machine.journal import Change, JournalEntry

_PATH_AT: Final = len(ENTRIES) + STORAGE_BYTES


def decoder(core: AccessCore) -> EventDecoder:
    async def decode(entry: JournalEntry) -> list[StreamEvent]:
        events = []
        for change in entry.changes:
            row = change.key[_PATH_AT:].decode()
            if not row.startswith(METADATA):  # which every change of a secret rewrites
                continue
            storage = change.key[len(ENTRIES) : _PATH_AT].hex()
            path = row.removeprefix(METADATA)
            mount = await _mount_path(core, storage)
            accessor = EngineMount("", "kv", storage).accessor
            subject = subject_of(f"secrets/{mount or accessor}/{path}".encode())
            below = () if mount else ("secrets/",)  # one event too many does less harm than a missed one
            for action, more in _actions(change, path, entry.changes):
                data = {"mount": mount, "accessor": accessor, "path": path, **more}
                events.append(StreamEvent(f"secrets.{action}", subject, data, below=below))
        return events

    return EventDecoder((ENTRIES,), ("secrets.",), ("secrets/",), decode)


async def _mount_path(core: AccessCore, storage: str) -> str | None:
    try:
        table = await core.opened().mounts.table()
    except errors.Sealed:
        return None
    return next((mount.path for mount in table.values() if mount.storage == storage), None)


def _actions(metadata: Change, path: str, changes: Sequence[Change]) -> Iterator[tuple[str, dict[str, Any]]]:
    if metadata.new is None:
        yield "delete", {}
        return
    start = metadata.key[:_PATH_AT] + f"{VALUES}{path}/".encode()
    actions = []
    for change in changes:
        number = change.key.removeprefix(start)
        if not number.isdigit():
            continue  # it is no version of this secret
        if change.new is None:
            actions.append(("destroy", {"version": int(number)}))
        elif change.old is None:  # otherwise it was only sealed again
            actions.append(("write", {"version": int(number)}))
    yield from actions or [("metadata", {})]
