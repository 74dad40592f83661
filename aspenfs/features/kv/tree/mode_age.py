"""Records in a directory's marker since which revision it has had its mode and owner.

Markers have no history, and each new name in a directory changes its marker. Two attributes tell such a
change from a chmod:

    mode_id       gets a new value with each write that may change the mode or owner
    mode_since    "ID,MODE,UID,GID:REVISION": the marker had those at that revision

A writer does not know the revision of its own commit. So the next writer that keeps the mode records it, and
until then the marker's own revision counts. The id voids a record that a chmod has overtaken, without a
compare that could starve either of them. Older releases set no id, so their chmod shows only in the other
three fields, and nothing is recorded while they may be members.
"""

from typing import Final

from aspenfs.features.kv.tree.attributes import GID, MODE, UID
from aspenfs.state_machine import levels
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Record

MODE_ID: Final = "mode_id"
MODE_SINCE: Final = "mode_since"


def _fields(marker: Record) -> str:
    return ",".join([str(marker.attributes.get(name, "")) for name in (MODE_ID, MODE, UID, GID)])


def mode_since(marker: Record) -> int:
    """Returns a revision from which on the marker has certainly had its mode and owner."""
    fields, _, revision = str(marker.attributes.get(MODE_SINCE, "")).partition(":")
    if revision.isdecimal() and fields == _fields(marker):
        return max(int(revision), marker.create_revision)
    return marker.mod_revision


def same_mode(marker: Record | None, store: Store) -> dict[str, int | bytes | str]:
    """Returns the attributes to send with a change that leaves mode and owner alone."""
    if marker is None or mode_since(marker) < marker.mod_revision:
        return {}
    if store.level < levels.MODE_AGES and not store.is_only_member:
        return {}
    return {MODE_SINCE: f"{_fields(marker)}:{marker.mod_revision}"}


def new_mode(seen_revision: int, now_ns: int = 0) -> dict[str, int | bytes | str]:
    """Returns the attributes to send with any other change. One that compares the marker's revision with
    `seen_revision` needs no time to make its id unique.
    """
    return {MODE_ID: f"{seen_revision}.{now_ns}"}
