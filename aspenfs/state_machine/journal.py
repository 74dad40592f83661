"""The journal: a summary of what each revision changed, which evaluation writes while the row HEAD exists.

Files, secrets and repositories keep no history, so their events could not be replayed without it. Its rows
are in the ordinary keyspace j/: state transfers carry them, and transactions start, trim and stop the
journal.

What is kept of a change, and its encoding, are part of the log's format: changing a rule needs a new feature
level. `features/events/core/` interprets the changes. See docs/dev/design/events.md.
"""

from collections.abc import Collection, Mapping, Sequence
from struct import Struct
from typing import Final, NamedTuple

import msgpack

from aspenfs.state_machine import commands, keys
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.state import Effect, Outcome, State, internal
from aspenfs.state_machine.types import Event, Record

LEVEL: Final = 2
KEYSPACE: Final = b"j/"
HEAD: Final = b"j/h"
ROWS: Final = b"j/r"  # revision, number of the part
NOTICE: Final = b"j/n"  # what the leader logs about the cluster

HEAD_FIELDS: Final = Struct("<qq")  # the first revision after those trimmed; bytes of all rows
FLOOR_AT = 0
BYTES_AT = 8
KEY_VALUE_BYTES: Final = 1024  # that are kept of each value of a user's key
_ROW_OVERHEAD_BYTES: Final = 64  # key, record header and checksum, about
_PART_CHANGES: Final = 128  # so a row stays below the limit of a value


class _Rule(NamedTuple):
    """How many leading bytes are kept of the new value, the old value and the key."""

    new_bytes: int = 0
    old_bytes: int = 0
    key_bytes: int | None = None  # keys that are equal up to here count as one
    appended: bool = False  # the new value begins where the old one ended


_RULES: Final[Mapping[bytes, _Rule]] = {
    keys.KEYS: _Rule(KEY_VALUE_BYTES),
    b"f/d": _Rule(9, 9),  # directory entry
    b"f/i": _Rule(68, 68),  # inode
    b"f/e": _Rule(key_bytes=11),  # the extents of one inode
    b"f/x": _Rule(key_bytes=11),  # its extended attributes
    b"s/e": _Rule(),  # sealed row: never a byte of its value
    b"g/n": _Rule(8, 8),  # name of a repository
    b"g/h": _Rule(1024, 1024),  # ref
    b"g/l": _Rule(300, appended=True),  # reflog
    b"g/i": _Rule(32),  # issue or patch
    b"g/e": _Rule(1024),  # its event
    b"g/c": _Rule(300),  # its comment
    b"g/S": _Rule(8192),  # latest result of a check; no such row is written below the level CHECK_HOOKS
    NOTICE: _Rule(2048),
}


class Change(NamedTuple):
    """The journaled change of one key.

    `new` and `old` are prefixes of its values, or None if it is absent. `old_revision` is the mod revision
    that was replaced. `size`, `version` and `lease` come from the key's last record.
    """

    key: bytes
    new: bytes | None
    old: bytes | None
    old_revision: int
    size: int
    version: int
    lease: int


class JournalEntry(NamedTuple):
    """The journaled changes of one revision. `kind` and `time_ns` come from its command."""

    revision: int
    kind: int
    time_ns: int
    changes: Sequence[Change]


def row_key(revision: int, part: int = 0) -> bytes:
    return ROWS + keys.pack_u64(revision) + part.to_bytes(4)


def row_bytes(row: Record) -> int:
    """Returns the number of bytes that a journal row adds to the total in HEAD."""
    return len(row.value) + _ROW_OVERHEAD_BYTES


def unpack(row: Record) -> JournalEntry:
    """Decodes one journal row, which may hold only a part of its revision's changes."""
    kind, time_ns, changes = msgpack.unpackb(row.value)
    return JournalEntry(row.mod_revision, kind, time_ns, [Change(*fields) for fields in changes])


def recorded(state: State, index: int, command: Command, outcome: Outcome) -> Outcome:
    """Returns `outcome` extended by the effects that write its changes to the journal."""
    changes: dict[bytes, Change] = {}
    for key, record, previous in outcome.events:
        if key == HEAD:
            return outcome  # this entry maintains the journal; a key has at most one effect
        rule = _RULES.get(key[:3]) or _RULES.get(key[:2])
        if rule is not None:
            changes[key[: rule.key_bytes]] = _change(rule, key, record, previous)
    journaled = list(changes.values())
    if command.kind == commands.LEASE_EXPIRE:
        journaled += _expired_leases(outcome)
    head = state.get(HEAD) if journaled else None
    if head is None:
        return outcome
    floor, size = HEAD_FIELDS.unpack(head.value)
    effects: list[Effect] = list(outcome.effects)
    for part, at in enumerate(range(0, len(journaled), _PART_CHANGES)):
        row = internal(
            index, msgpack.packb((command.kind, command.time_ns, journaled[at : at + _PART_CHANGES]))
        )
        effects.append((row_key(index, part), row))
        size += row_bytes(row)
    grown = head._replace(value=HEAD_FIELDS.pack(floor, size), mod_revision=index, version=head.version + 1)
    if outcome.events:
        return Outcome(outcome.result, [*effects, (HEAD, grown)], outcome.events)
    # A lease without keys has expired. Readers of the journal are woken only by an event, so add one.
    return Outcome(outcome.result, [(HEAD, grown), *effects], [Event(HEAD, grown, head)])


def without_values(state: State, index: int, writes: Collection[tuple[bytes, int]]) -> list[Effect]:
    """Returns the effects that erase the values of these keys and revisions.

    Their events then lack a value, like those of large values.
    """
    head = state.get(HEAD)
    effects: list[Effect] = []
    freed_bytes = 0
    for revision in sorted({revision for _, revision in writes}):
        for key, row in state.items(row_key(revision), row_key(revision + 1)):
            _, kind, time_ns, changes = unpack(row)
            cleared = [
                change._replace(new=b"") if change.new and (change.key, revision) in writes else change
                for change in changes
            ]
            if cleared == changes:
                continue
            value = msgpack.packb((kind, time_ns, cleared))
            effects.append((key, row._replace(value=value)))
            if head is not None and revision > head.create_revision:  # else a stopped journal has left it
                freed_bytes += len(row.value) - len(value)
    if head is not None and freed_bytes:
        floor, size = HEAD_FIELDS.unpack(head.value)
        value = HEAD_FIELDS.pack(floor, size - freed_bytes)
        effects.append((HEAD, head._replace(value=value, mod_revision=index, version=head.version + 1)))
    return effects


def _change(rule: _Rule, key: bytes, record: Record | None, previous: Record | None) -> Change:
    last = record or previous
    assert last is not None
    start = len(previous.value) if previous and rule.appended else 0
    return Change(
        key[: rule.key_bytes],
        record.value[start : start + rule.new_bytes] if record else None,  # new
        previous.value[: rule.old_bytes] if previous else None,  # old
        previous.mod_revision if previous else 0,  # old_revision
        len(last.value),
        last.version,
        last.lease,
    )


def _expired_leases(outcome: Outcome) -> list[Change]:
    """Returns a change for each expired user's lease. A lease with keys outside k/ is a daemon's, and is
    omitted.
    """
    daemon_leases = {
        previous.lease for key, _, previous in outcome.events if previous and key[:2] != keys.KEYS
    }
    ended = [int.from_bytes(key[2:]) for key, _ in outcome.effects if key[:2] == keys.LEASE]
    return [
        Change(keys.lease_key(lease), new=None, old=b"", old_revision=0, size=0, version=0, lease=lease)
        for lease in ended
        if lease not in daemon_leases
    ]
