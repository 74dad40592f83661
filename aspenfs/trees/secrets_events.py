"""The events of secrets/: names and versions of KV secrets, read from the keys of their rows.

The journal has no byte of a sealed value. The table of mounts is sealed too, so a sealed node gives the same
events with the mount's accessor in place of its path.
"""

from collections.abc import Iterator, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.events.stream.decoder import Decoder
from aspenfs.events.stream.envelope import Event, subject_of
from aspenfs.kv.journal import Change, Entry
from aspenfs.secrets.core import Core
from aspenfs.secrets.kv.rows import METADATA, VALUES
from aspenfs.secrets.mounts import STORAGE_BYTES, Mount
from aspenfs.secrets.storage import ENTRIES

_PATH_AT: Final = len(ENTRIES) + STORAGE_BYTES


def decoder(core: Core) -> Decoder:
    async def decode(entry: Entry) -> list[Event]:
        events = []
        for change in entry.changes:
            row = change.key[_PATH_AT:].decode()
            if not row.startswith(METADATA):  # which every change of a secret rewrites
                continue
            storage, path = change.key[len(ENTRIES) : _PATH_AT].hex(), row.removeprefix(METADATA)
            mount, accessor = await _mount_path(core, storage), Mount("", "kv", storage).accessor
            subject = subject_of(f"secrets/{mount or accessor}/{path}".encode())
            below = () if mount else ("secrets/",)  # one event too many does less harm than a missed one
            for action, more in _actions(change, path, entry.changes):
                data = {"mount": mount, "accessor": accessor, "path": path, **more}
                events.append(Event(f"secrets.{action}", subject, data, below=below))
        return events

    return Decoder((ENTRIES,), ("secrets.",), ("secrets/",), decode)


async def _mount_path(core: Core, storage: str) -> str | None:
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
    versions = [(number, one) for one in changes if (number := one.key.removeprefix(start)).isdigit()]
    actions = [
        ("destroy" if change.new is None else "write", {"version": int(number)})
        for number, change in versions
        if change.new is None or change.old is None  # otherwise it was only sealed again
    ]
    yield from actions or [("metadata", {})]
