"""Joins repeated reads into one audit record with a count and two times.

Reads repeat each other if they differ only in their time, process id, revision and act. The joined record has
the `record`, `time` and `revision` of the last one, and adds `count` and `first_time`.
"""

from collections.abc import Hashable, Iterable, Mapping
from typing import Any, Final

Record = dict[str, Any]

READS: Final = ("read", "list")
_ACT_IDS: Final = ("act_id", "call_id")
_OF_ONE_READ: Final = frozenset(
    {"record", "time", "pid", "revision", "chain", "encrypted_path", "count", "first_time", *_ACT_IDS}
)


def repeat_key(record: Mapping[str, Any]) -> Hashable | None:
    """Returns what the repetitions of a read have in common, or None for a record that stays by itself."""
    if record["operation"] not in READS or "left_out" in record:
        return None
    return repr([field for field in record.items() if field[0] not in _OF_ONE_READ])


def first_time(record: Mapping[str, Any]) -> str:
    return str(record.get("first_time", record["time"]))


def join(newer: Record, older: Mapping[str, Any]) -> None:
    """Makes `newer` stand for `older` too."""
    newer["count"] = newer.get("count", 1) + older.get("count", 1)
    newer["first_time"] = min(first_time(newer), first_time(older))
    newer["time"] = max(newer["time"], older["time"])  # the clock may have been set back
    if newer["pid"] != older["pid"]:
        newer["pid"] = None
    for field in _ACT_IDS:
        if newer.get(field) != older.get(field):
            newer.pop(field, None)
    if older.get("encrypted_path"):
        newer["encrypted_path"] = older["encrypted_path"]


class JoinedReads:
    """Collects `records`, which must be added newest first, and joins the repeated reads among them."""

    def __init__(self) -> None:
        self.records: list[Record] = []
        self._reads: dict[Hashable, Record] = {}  # the reads among `records`, by `repeat_key`

    def join(self, record: Record) -> Record | None:
        """Counts a record in the newer one that it repeats, and returns that; None if there is none."""
        newer = self._reads.get(repeat_key(record))
        if newer is not None:
            join(newer, record)
        return newer

    def append(self, record: Record) -> None:
        self.records.append(record)
        if (key := repeat_key(record)) is not None:
            self._reads[key] = record


def caller_of(record: Mapping[str, Any]) -> Hashable:
    """Returns what tells a record's caller from others, whichever of its tokens it has used."""
    name = record.get("entity_id") or record.get("holder") or record.get("client") or record["token"]
    return name, record["uid"], record.get("login_uid")


def newest_of_each(records: Iterable[Record], count: int) -> list[Record]:
    """Chooses `count` records of a list that has the newest last, and keeps their order. Each caller's newest
    record is chosen before any caller's second.
    """
    listed = list(records)
    # The position of each caller's newest record, since a later entry of the dict replaces an earlier one.
    newest = set({caller_of(record): at for at, record in enumerate(listed)}.values())
    chosen = sorted(range(len(listed)), key=lambda at: (at in newest, at))[-count:]
    return [listed[at] for at in sorted(chosen)]
