"""Checks that the forge's rows agree with each other, for `aspen check`, and counts totals for the metrics.

Chunk reference counts are checked by `features/files/core/check.py`, and git objects by `aspen forge fsck`.
"""

import shlex
from collections import Counter
from collections.abc import Callable, Iterator
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.lfs.objects import UPLOAD_ID_BYTES, read_object
from aspenfs.features.forge.core.names import check_ref, printable_ref
from aspenfs.features.forge.core.policy import RepositorySettings, read_settings
from aspenfs.features.forge.core.refs.packed import read_ref
from aspenfs.features.forge.core.tracker.issue_store import (
    ACTIVITY,
    comment_ids,
    index_keys,
    listing_of,
    read_item,
    read_thread,
    unpack,
)
from aspenfs.features.forge.core.tracker.items import (
    ISSUE,
    KINDS,
    OPEN,
    PATCH,
    STATES,
    ItemComment,
    TrackerItem,
)
from aspenfs.features.forge.pijul import records
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, Record, delete, max_, merge, patch, prefix_end, put

Scan = Callable[[bytes, bytes], Iterator[tuple[bytes, Record]]]
Get = Callable[[bytes], Record | None]
Fault = tuple[str, list[Operation] | None]  # what is wrong, and how to mend it if that takes no guess
_UNREADABLE: Final = (ValueError, TypeError, AttributeError, errors.AspenError)


def figures(store: Store) -> dict[str, int]:
    """Returns the numbers of repositories, open issues and open patches.

    Returns {} while the state cannot be read, because `aspen status` has to work then.
    """
    try:
        counts = [record for _, record in store.range(rows.COUNTS, prefix_end(rows.COUNTS))]
        repositories = sum(1 for _ in store.scan(rows.NAME, prefix_end(rows.NAME)))
    except errors.AspenError:
        return {}
    return {
        "repositories": repositories,
        "open_issues": sum(rows.counter(record, listing_of(ISSUE, OPEN)) for record in counts),
        "open_patches": sum(rows.counter(record, listing_of(PATCH, OPEN)) for record in counts),
    }


class ForgeRowCheck:
    """Finds inconsistencies among the forge's rows. The state must not change during the check."""

    def __init__(self, scan: Scan, get: Get) -> None:
        self._scan = scan
        self._get = get

    def faults(self) -> Iterator[tuple[str, Fault]]:
        """Yields each fault with the name of its repository, or its id if the name is unknown."""
        known = dict(self._below(rows.SETTINGS))
        for name, identity in self._below(rows.NAME):
            if identity not in known:
                yield printable_ref(name), ("the repository has no settings", None)
        for identity, value in known.items():
            where = f"repository {identity.hex()}"
            try:
                settings = read_settings(value)
                where = settings.name
                if not settings.deleted:
                    yield from ((where, fault) for fault in self._repository(identity, settings.name))
                    yield from ((where, fault) for fault in self._rules(identity, settings))
            except _UNREADABLE as error:
                yield where, (f"a row cannot be read: {error}", None)
        lfs = rows.LFS_OBJECT, rows.LFS_PART, rows.LFS_LOCK
        for kind in (*rows.PLAIN, *rows.CHECKOUTS, rows.PACK, rows.LOOSE, *lfs, rows.PIJUL_CHANGE):
            for identity in sorted({key[: rows.ID_BYTES] for key, _ in self._below(kind)} - known.keys()):
                yield (
                    f"repository {identity.hex()}",
                    (f"has rows in {printable_ref(kind)}, but no settings", None),
                )

    def _below(self, prefix: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yields the key, without `prefix`, and the value of each row that begins with it."""
        return ((key[len(prefix) :], record.value) for key, record in self._scan(prefix, prefix_end(prefix)))

    def _expect(self, key: bytes, value: bytes, what: str) -> Iterator[Fault]:
        record = self._get(key)
        if record is None:
            yield f"{what} is missing", [put(key, value)]
        elif record.value != value:
            yield f"{what} has a wrong value", None

    def _repository(self, identity: bytes, name: str) -> Iterator[Fault]:
        yield from self._expect(rows.NAME + name.encode(), identity, "the row of its name")
        for ref, value in self._below(rows.REF + identity):
            try:
                check_ref(ref)
                read_ref(value)
            except errors.InvalidArgument as error:
                yield f"{printable_ref(ref)}: {error}", None
        yield from self._lfs(identity)
        yield from self._channels(identity)
        expected_keys: set[bytes] = set()
        listed = Counter[int]()
        last_number = 0
        for item in (read_item(value) for _, value in self._below(rows.ITEM + identity)):
            yield from self._item(identity, item)
            expected_keys |= index_keys(identity, item)
            listed[listing_of(item.kind, item.state)] += 1
            last_number = item.number
        starts = (rows.LISTED + identity, rows.MARK + identity)
        for key in sorted(
            expected_keys ^ {start + rest for start in starts for rest, _ in self._below(start)}
        ):
            mend = put(key, b"") if key in expected_keys else delete(key)
            yield f"an index is wrong about number {int.from_bytes(key[-4:])}", [mend]
        yield from self._counts(rows.COUNTS + identity, listed, last_number)

    def _rules(self, identity: bytes, settings: RepositorySettings) -> Iterator[Fault]:
        """Finds rules such as refs/heads/refs/tags/v*, which protect nothing.

        `--protect` of releases up to 0.5.0 made them, since it took a full pattern for the name of a branch.
        """
        for rule in (rule for rule in settings.rules if rule.refs.startswith("refs/heads/refs/")):
            if not any(rule.matches(ref) for ref, _ in self._below(rows.REF + identity)):
                meant = shlex.quote(rule.refs.removeprefix("refs/heads/"))
                command = f"aspen forge set {settings.name} --protect {meant}"
                yield f"the rule {rule.refs} protects nothing: run `{command}`", None

    def _channels(self, identity: bytes) -> Iterator[Fault]:
        changes = {name: records.read_change(row) for name, row in self._below(rows.PIJUL_CHANGE + identity)}
        for title, value in self._below(rows.CHANNEL + identity):
            for fault in records.faults(records.read_channel(value), changes.get):
                yield f"channel {printable_ref(title)}: {fault}", None

    def _lfs(self, identity: bytes) -> Iterator[Fault]:
        parts = Counter(key[:UPLOAD_ID_BYTES] for key, _ in self._below(rows.LFS_PART + identity))
        for oid, value in self._below(rows.LFS_OBJECT + identity):
            stored = read_object(value)
            if parts.pop(stored.upload, 0) != stored.parts:
                yield f"LFS object {oid.hex()} has lost a part", None
        for upload in parts:
            if self._get(key := rows.LFS_UPLOAD + identity + upload) is None:
                yield "parts of an LFS upload belong to no object", [put(key, bytes(rows.TIME_BYTES))]

    def _counts(self, key: bytes, listed: Counter[int], last: int) -> Iterator[Fault]:
        counts = self._get(key)
        if rows.counter(counts) < last:
            yield f"number {last} would be given again", [merge(key, max_(0, last))]
        for kind in KINDS:
            for state in STATES:
                place = listing_of(kind, state)
                if (stored_count := rows.counter(counts, place)) != listed[place]:
                    mend = merge(key, patch(8 * place, listed[place].to_bytes(8, "little")))
                    yield f"the {state} {kind} count is {stored_count}, should be {listed[place]}", [mend]

    def _item(self, identity: bytes, item: TrackerItem) -> Iterator[Fault]:
        suffix = identity + item.number.to_bytes(4)
        what = f"{item.kind} {item.number}"
        activity = self._get(rows.ACTIVITY + suffix)
        if self._get(rows.BODY + suffix) is None:
            yield f"{what} has lost its body", None
        if activity is None or len(activity.value) < ACTIVITY.size:
            yield f"{what} has lost the list of its comments", None
        elif sorted(comment_ids(activity.value)) != [key for key, _ in self._below(rows.COMMENT + suffix)]:
            yield f"{what} has other comments than it lists", None
        if item.kind == PATCH:
            threads = {read_thread(value).number for _, value in self._below(rows.THREAD + suffix)}
            named = {ItemComment(0, *unpack(value)).thread for _, value in self._below(rows.COMMENT + suffix)}
            if threads != named - {0}:
                yield f"{what} has other threads than its comments name", None
        if item.state == OPEN:  # afterwards an admin may delete them
            for ref, commit in item.own_refs.items():
                yield from self._expect(rows.REF + identity + ref, commit, printable_ref(ref))
