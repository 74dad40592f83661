"""Records in a directory's marker since which revision it has had its mode and owner.

Spared values outlive the history of markers, and each new name in a directory changes its marker. Two
attributes tell such a change from a chmod:

    mode_id       gets a new value with each write that may change the mode or owner
    mode_since    "ID,MODE,UID,GID,CTIME:REVISION": the marker had those at that revision

A writer does not know the revision of its own commit. So the next writer that keeps the mode records it, and
until then the marker's own revision counts. The id voids a record that a chmod has overtaken, without a
compare that could starve either of them. Older releases set no id, but each of their writes changes the
ctime, which voids the record too. Nothing is recorded while they may be members.

A deleted marker takes that record along. So the removal of a directory that may ever have been private writes
an empty row, `r/HASH`, whose revision then stands for the directory and all below it. The hash has two bytes,
which bounds these rows. Directories that share one can only have too much of their past refused.
"""

import hashlib
from typing import Final

from aspenfs.features.kv.tree.attributes import CTIME, DIRECTORY_MODE, GID, MODE, MTIME, UID, int_attribute
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Attributes, Operation, Record, put

MODE_ID: Final = "mode_id"
MODE_SINCE: Final = "mode_since"
_REMOVALS: Final = b"r/"
_PUBLIC: Final = 0o555


def _fields(attributes: Attributes) -> str:
    ctime = CTIME if attributes.get(CTIME) else MTIME
    return ",".join([str(attributes.get(name, "")) for name in (MODE_ID, MODE, UID, GID, ctime)])


def mode_since(marker: Record) -> int:
    """Returns a revision from which on the marker has certainly had its mode and owner."""
    fields, _, revision = str(marker.attributes.get(MODE_SINCE, "")).partition(":")
    if revision.isdecimal() and fields == _fields(marker.attributes):
        return max(int(revision), marker.create_revision)
    return marker.mod_revision


def same_mode(marker: Record | None, changes: Attributes) -> dict[str, int | bytes | str]:
    """Returns the attributes to send with `changes` that leave mode and owner alone."""
    if marker is None:
        return {}
    return {MODE_SINCE: f"{_fields({**marker.attributes, **changes})}:{mode_since(marker)}"}


def new_mode(seen_revision: int, now_ns: int = 0) -> dict[str, int | bytes | str]:
    """Returns the attributes to send with any other change. One that compares the marker's revision with
    `seen_revision` needs no time to make its id unique.
    """
    return {MODE_ID: f"{seen_revision}.{now_ns}"}


def was_always_public(marker: Record) -> bool:
    """Whether everybody could list a directory for as long as it has had this marker."""
    mode = int_attribute(marker.attributes, MODE, DIRECTORY_MODE)
    return mode & _PUBLIC == _PUBLIC and mode_since(marker) == marker.create_revision


def _removal_key(prefix: bytes) -> bytes:
    return _REMOVALS + hashlib.blake2b(prefix, digest_size=2).digest()


def record_removal(prefix: bytes) -> Operation:
    """Returns the operation to send with the deletion of private markers at or below `prefix`."""
    return put(_removal_key(prefix), b"")


def removed_at(prefix: bytes, store: Store) -> int:
    """Returns a revision after which no removal was recorded for a directory."""
    row = store.get(_removal_key(prefix))
    return 0 if row is None else row.mod_revision
