"""The keys and values of hooks, in the keyspace `h/` (docs/dev/design/events.md). Their cursors are rows of
the event stream.
"""

from dataclasses import asdict, dataclass, fields
from typing import Final

import msgpack

from aspenfs.state_machine.types import EQUAL, Compare, Record, compare_mod_revision

KEYSPACE: Final = b"h/"
DECLARATION: Final = b"h/d/"
PROGRESS: Final = b"h/p/"
OWNER: Final = b"h/o/"
HISTORY: Final = b"h/r/"
DEAD: Final = b"h/x/"
NODE: Final = b"h/n/"
TICKET: Final = b"h/t/"

HOOKS_MAX: Final = 64  # each may have a process
HISTORY_MAX: Final = 100  # attempts of one hook
DEAD_MAX: Final = 1000  # of one hook; then it keeps trying the next event, so that none is dropped


@dataclass(frozen=True, slots=True)
class HookProgress:
    """A hook's counters and retry state."""

    paused: bool = False
    replays: int = 0
    delivered: int = 0
    failed: int = 0  # attempts
    busy_ms: int = 0
    gaps: int = 0
    dead: int = 0
    redrive_to: int = 0  # dead letters up to this number are due again
    failing: str = ""  # the id of the event that is being retried
    failures: int = 0  # of that event
    error: str = ""  # of the last attempt
    is_refused: bool = False  # its receiver has paused it
    last_gap_ns: int = 0  # when `gaps` last rose; releases up to 0.6.0 drop it
    is_waiting: bool = False  # the last attempt at `failing` found the receiver away, and did not count
    is_restored: bool = False  # the restore of a backup has paused it
    delivered_revision: int = 0  # of the newest delivered event; releases up to 0.9.0 drop it

    @property
    def attempts(self) -> int:
        """The number of recorded attempts. History entries and dead letters are numbered by it, from 1."""
        return self.delivered + self.failed

    def encode(self) -> bytes:
        return bytes(msgpack.packb(asdict(self)))

    @classmethod
    def decode(cls, value: bytes) -> HookProgress:
        stored = msgpack.unpackb(value)
        return cls(**{field.name: stored[field.name] for field in fields(cls) if field.name in stored})


def key(kind: bytes, name: str) -> bytes:
    return kind + name.encode()


def numbered(kind: bytes, name: str, number: int) -> bytes:
    return key(kind, name) + b"/" + number.to_bytes(8, "big")


def span(kind: bytes, name: str) -> tuple[bytes, bytes]:
    """Returns the key range of a hook's history or dead letters, according to `kind`."""
    return numbered(kind, name, 0), numbered(kind, name, 2**63)


def node_key(node: int) -> bytes:
    return NODE + b"%d" % node


def follower(name: str) -> str:
    return f"hook/{name}"


def unchanged(row: bytes, record: Record | None) -> Compare:
    return compare_mod_revision(row, EQUAL, record.mod_revision if record else 0)
