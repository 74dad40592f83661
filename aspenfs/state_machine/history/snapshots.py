"""Snapshots in the state machine: a row is *kept* when it first changes after a snapshot.

A snapshot is a row of NAMED, and its revision is that row's create revision. A kept row is the former record:
its *birth* is its mod revision, its *death* the revision that replaced it, and it belongs to the snapshots in
[birth, death). It counts as a reference to each chunk that it names.

    v/n name                   a snapshot
    v/k key 00 00 death        a kept row; zero bytes of the key are escaped as 00 ff
    v/q death part             a list of the rows that this revision has kept (`Kept`)
    v/d revision               a deleted snapshot whose rows are not all dropped: the next key of v/q

A *moment* is an unlisted snapshot of files/ alone. The moments make up the history of files.

    v/m ~time                  a moment
    v/d first last             like the above, for the deleted moments from one revision to another
    v/f                        the keys of v/k that were last *forgotten*: dropped although moments have them
    v/h                        the settings of the history, which is off without this row
    v/l                        what the history has last lost to its budget or to a disk

Evaluation writes v/k and v/q, and drops some of them whenever a transaction changes a row of v/d, or v/f.
These rules are part of the log's format. `as_of.py` reads the rows; see docs/dev/design/backup.md and
file-history.md.
"""

from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

import msgpack

from aspenfs.limits import MIB
from aspenfs.state_machine import keys, levels
from aspenfs.state_machine.state import Effect, Outcome, State, internal
from aspenfs.state_machine.types import Event, Record, prefix_end

LEVEL: Final = levels.SNAPSHOTS
KEYSPACE: Final = b"v/"
NAMED: Final = b"v/n"
KEPT: Final = b"v/k"
KEPT_AT: Final = b"v/q"
DELETED: Final = b"v/d"
MOMENTS: Final = b"v/m"
MOMENT_MARK: Final = "~"  # begins the name of each moment, and of no snapshot
FORGOTTEN: Final = b"v/f"
HISTORY_SETTINGS: Final = b"v/h"
HISTORY_CUT: Final = b"v/l"
# Followed by an inode's number, this is the key of a row that is only ever kept, and never live. Its value is
# msgpack of the inode's last row and its last ACL, which decide who may read the versions of a deleted file.
LAST_RIGHTS: Final = b"f/R"

# The rows that snapshots have. Not among them: secrets, topics, hooks, members; sessions, locks, quotas and
# the trash of files/; and a repository's garbage collection, mirrors, former names, and the uploads and
# locks of Git LFS. No row g/G exists before level 5, and no g/D or g/J before level 6, so releases that lack
# them here keep the same rows.
_KEYSPACES: Final = frozenset((keys.KEYS, b"d/"))
_KINDS: Final = frozenset(
    [b"f/%c" % kind for kind in b"idxe"] + [b"g/%c" % kind for kind in b"nrhvlpoqtidacexbkLQTIGDJ"]
)
_FILES: Final = b"f/"
_INODES: Final = b"f/i"
_XATTRS: Final = b"f/x"
FORGETTABLE: Final = b"f/e", _XATTRS
_ACL: Final = b"system.posix_acl_access"
_REFERENCES: Final = b"f/b"
_DIGEST_BYTES: Final = 32
_ROW_OVERHEAD_BYTES: Final = 128  # both record headers and checksums, and the entry in the list, about
_PART_ROWS: Final = 64  # so a list stays below the limit of a value
_STEP_ROWS: Final = 512  # that one step of a deletion examines, about: some 10 ms
_STEP_BYTES: Final = 8 * MIB  # and that it reads


class Kept(NamedTuple):
    """An entry of a list in v/q. `size` is the bytes that the kept row takes, `digests` names its chunks."""

    key: bytes
    birth: int
    size: int
    digests: Sequence[bytes]


def is_in_snapshots(key: bytes) -> bool:
    return key[:3] in _KINDS or key[:2] in _KEYSPACES


def row_key(name: bytes) -> bytes:
    """Returns the key of the snapshot or moment with this name."""
    return (MOMENTS if name.startswith(MOMENT_MARK.encode()) else NAMED) + name


def kept_bound(key: bytes) -> bytes:
    """Returns a key of v/k that is below the kept rows of `key`, and above those of all smaller keys."""
    return KEPT + key.replace(b"\0", b"\0\xff")


def kept_key(key: bytes, death: int) -> bytes:
    return KEPT + key.replace(b"\0", b"\0\xff") + b"\0\0" + death.to_bytes(8, "big")


def kept_span(key: bytes, after: int = 0) -> tuple[bytes, bytes]:
    """Returns the range of the kept rows of `key` that have died after a revision."""
    return kept_key(key, after + 1), kept_bound(key) + b"\0\1"  # each goes on with two zero bytes


def split_kept_key(stored: bytes) -> tuple[bytes, int]:
    """Returns the key and the death of a kept row."""
    return stored[3:-10].replace(b"\0\xff", b"\0"), int.from_bytes(stored[-8:], "big")


def list_key(death: int, part: int = 0) -> bytes:
    return KEPT_AT + death.to_bytes(8, "big") + part.to_bytes(4, "big")


def unpack_list(key: bytes, row: Record) -> tuple[int, list[Kept]]:
    """Returns the death and the entries of a row of v/q."""
    return int.from_bytes(key[3:11], "big"), list(map(Kept._make, msgpack.unpackb(row.value)))


def chunks_of(key: bytes, record: Record) -> Sequence[bytes]:
    """Returns the digests of the chunks that a row of files/ or forge/ names.

    This layer may not import those features, so it repeats where the digests begin in each kind of row.
    """
    kind = key[:3]
    value = record.value
    if kind == b"f/e" and value[:1] == b"\1":
        return (value[9:],)
    if kind == b"g/D" and value[:1] == b"\1":
        value = value[: 2 + value[1] * _DIGEST_BYTES]
        start = 2
    elif kind == b"g/q":
        start = 8
    elif kind == b"g/Q":
        start = 0
    elif kind in (b"g/p", b"g/o") and value[:2] == b"\1\0":
        start = 40
    else:
        return ()
    return [value[at : at + _DIGEST_BYTES] for at in range(start, len(value), _DIGEST_BYTES)]


def revisions_in(state: State, prefix: bytes = NAMED) -> list[int]:
    """Returns the revisions of all snapshots, or with MOMENTS of all moments, ascending."""
    return sorted(row.create_revision for _, row in state.items(prefix, prefix_end(prefix)))


def moments_after(moments: list[int], events: Sequence[Event]) -> list[int]:
    """Returns the ascending revisions of the moments after `events`. It leaves `moments` as it is, since a
    fork of the engine may use that list in another thread.
    """
    changes = [event for event in events if event.key.startswith(MOMENTS)]
    if not changes:
        return moments
    deleted = {previous.create_revision for _, row, previous in changes if previous and not row}
    taken = [row.create_revision for _, row, previous in changes if row and not previous]
    return [revision for revision in moments if revision not in deleted] + taken


def holders(revisions: Sequence[int], birth: int, death: int) -> Sequence[int]:
    """Returns those of the ascending snapshots `revisions` to which a kept row belongs."""
    return revisions[bisect_left(revisions, birth) : bisect_left(revisions, death)]


def is_held(revisions: Sequence[int], birth: int, death: int) -> bool:
    """Whether `holders` would return any. It takes no longer if thousands have the row."""
    return bisect_left(revisions, birth) < bisect_left(revisions, death)


def is_in_moments(key: bytes, moments: Sequence[int], birth: int, death: int) -> bool:
    """Whether a kept row belongs to one of the ascending `moments`."""
    return key[:2] == _FILES and is_held(moments, birth, death)


def extended(
    state: State, index: int, outcome: Outcome, revisions: Sequence[int], moments: Sequence[int] = ()
) -> Outcome:
    """Returns `outcome` with the effects that keep the rows that it replaces, that continue a deletion, or
    that forget.

    `revisions` and `moments` are the results of `revisions_in`.
    """
    newest = revisions[-1] if revisions else 0
    newest_moment = moments[-1] if moments else 0
    replaced = []
    for event in outcome.events:
        key, record, previous = event
        if key == FORGOTTEN and record is not None:
            return _forgetting(state, index, outcome, msgpack.unpackb(record.value), revisions)
        if previous is None:
            continue
        birth = previous.mod_revision
        if (birth <= newest or (birth <= newest_moment and key[:2] == _FILES)) and is_in_snapshots(key):
            replaced.append((key, previous))
        elif key[:3] == DELETED and record is not None:
            return _dropping(state, index, outcome, event, revisions, moments)
        if record is None and previous.create_revision <= newest_moment and key[:3] == _INODES:
            replaced.append(_last_rights(state, key[3:], previous))
    if not replaced:
        return outcome
    effects: list[Effect] = []
    entries = []
    named = list[bytes]()
    for key, previous in replaced:
        stored = kept_key(key, index)
        digests = chunks_of(key, previous)
        effects.append((stored, previous))
        size = len(stored) + len(previous.value) + _ROW_OVERHEAD_BYTES
        entries.append((key, previous.mod_revision, size, digests))  # the fields of `Kept`
        named += digests
    for part, at in enumerate(range(0, len(entries), _PART_ROWS)):
        effects.append((list_key(index, part), internal(index, msgpack.packb(entries[at : at + _PART_ROWS]))))
    if not named:
        return Outcome(outcome.result, [*outcome.effects, *effects], outcome.events)
    return _with(outcome, _counted(state, index, outcome.events, named, 1), effects)


def _last_rights(state: State, number: bytes, inode_row: Record) -> tuple[bytes, Record]:
    """Returns the row of LAST_RIGHTS for a deleted inode. It belongs to every moment that has the inode."""
    acl_row = state.get(_XATTRS + number + _ACL)
    value = msgpack.packb((inode_row.value, acl_row.value if acl_row else b""))
    return LAST_RIGHTS + number, internal(inode_row.create_revision, value)


def _forgetting(
    state: State, index: int, outcome: Outcome, stored_keys: Sequence[bytes], revisions: Sequence[int]
) -> Outcome:
    """Drops these kept extents and extended attributes, except those that a snapshot has."""
    effects: list[Effect] = []
    named: list[bytes] = []
    dropped: dict[int, set[bytes]] = {}  # the keys, by their death
    for stored in dict.fromkeys(stored_keys):
        key, death = split_kept_key(stored)
        row = state.get(stored) if stored.startswith(KEPT) and key.startswith(FORGETTABLE) else None
        if row is not None and not is_held(revisions, row.mod_revision, death):
            effects.append((stored, None))
            named += chunks_of(key, row)
            dropped.setdefault(death, set()).add(key)
    for death, dropped_keys in dropped.items():
        for at, listed in state.items(list_key(death), list_key(death + 1)):
            _, entries = unpack_list(at, listed)
            staying = [entry for entry in entries if entry.key not in dropped_keys]
            if len(staying) < len(entries):
                effects.append(_list_effect(at, index, staying))
    return _with(outcome, _counted(state, index, outcome.events, named, -1), effects)


def _list_effect(key: bytes, index: int, entries: Sequence[Kept]) -> Effect:
    return key, internal(index, msgpack.packb(entries)) if entries else None


def _dropping(
    state: State,
    index: int,
    outcome: Outcome,
    step: Event,
    revisions: Sequence[int],
    moments: Sequence[int] = (),
) -> Outcome:
    """Drops some kept rows that belong to no snapshot any more, and moves or removes the row of `step`.

    Only rows that died between the deleted snapshot and the next one can have lost their last snapshot. The
    same holds for moments.
    """
    key, row, previous = step
    assert row is not None
    assert previous is not None
    last_deleted = int.from_bytes(key[-8:], "big")
    is_of_moments = len(key) > len(DELETED) + 8
    later = holders(moments if is_of_moments else revisions, last_deleted, row.create_revision)
    end = list_key((later[0] if later else row.create_revision) + 1)
    effects: list[Effect] = []
    named: list[bytes] = []
    examined = read_bytes = 0
    rest = None  # the row of `step` afterwards; None once the deletion is complete
    start = previous.value
    lists = state.items(start, end) if KEPT_AT < start < end else ()
    for at, listed in lists:
        if examined >= _STEP_ROWS or read_bytes >= _STEP_BYTES:
            rest = row._replace(value=at)
            break
        death, entries = unpack_list(at, listed)
        examined += len(entries)
        staying = []
        for entry in entries:
            if is_held(revisions, entry.birth, death) or is_in_moments(
                entry.key, moments, entry.birth, death
            ):
                staying.append(entry)
                continue
            stored = kept_key(entry.key, death)
            kept_row = state.get(stored)
            if kept_row is not None:
                effects.append((stored, None))
                named += chunks_of(entry.key, kept_row)
                read_bytes += entry.size
        if len(staying) < len(entries):
            effects.append(_list_effect(at, index, staying))
    events = [Event(key, rest, previous) if event is step else event for event in outcome.events]
    return _with(outcome, _counted(state, index, events, named, -1), effects)


def _counted(
    state: State, index: int, events: Sequence[Event], digests: Iterable[bytes], by: int
) -> list[Event]:
    """Returns `events`, with `by` (1 or -1) added to the reference count of each of the chunks `digests`."""
    by_key = {event[0]: event for event in events}
    for digest in digests:
        key = _REFERENCES + digest
        if key in by_key:
            _, row, previous = by_key[key]
        else:
            previous = state.get(key)
            row = previous._replace(mod_revision=index, version=previous.version + 1) if previous else None
        row = row or internal(index, b"")
        # The count is the first eight bytes of the value.
        count = max(0, int.from_bytes(row.value[:8], "little", signed=True) + by)
        by_key[key] = Event(key, row._replace(value=count.to_bytes(8, "little") + row.value[8:]), previous)
    return list(by_key.values())


def _with(outcome: Outcome, events: Sequence[Event], effects: Sequence[Effect]) -> Outcome:
    """Returns `outcome` with `events` in place of its own, and with more effects."""
    others = outcome.effects[len(outcome.events) :]
    return Outcome(outcome.result, [*(event[:2] for event in events), *others, *effects], events)
