"""Leases, as in etcd: a lifetime in log time, and the keys that are deleted when it ends.

Log time is the greatest time stamped into any lease command. A lease ends through a log entry (LEASE_EXPIRE,
proposed by the leader), never through a local clock, so all nodes end it at the same revision. A lease may
end without its holder noticing, so a holder compares its key's create revision in each transaction (fencing).

Rows: lease -> u64 ttl_ms, u64 deadline_ns. Attachments: lease, key -> nothing. Log time -> u64 ns.
"""

from collections.abc import Iterator, Sequence
from struct import Struct
from typing import NamedTuple

from aspenfs import errors
from aspenfs.state_machine import keys
from aspenfs.state_machine.state import Effect, State, internal
from aspenfs.state_machine.types import Record, prefix_end

_ROW = Struct("<QQ")
_TIME = Struct("<Q")
_LEASES_END = prefix_end(keys.LEASE)
NOTHING = b""
SESSION_PREFIX = b"f/s"


class Lease(NamedTuple):
    lease: int
    ttl_ms: int
    deadline_ns: int

    @property
    def renewed_ns(self) -> int:
        return self.deadline_ns - self.ttl_ms * 1_000_000


def log_time(state: State) -> int:
    """Returns log time in ns: the greatest timestamp of all lease commands so far."""
    row = state.get(keys.LOG_TIME)
    return _TIME.unpack(row.value)[0] if row is not None else 0


def advanced(state: State, index: int, time_ns: int) -> tuple[int, list[Effect]]:
    """Returns log time after a command stamped `time_ns`, and the effects that store it."""
    now = log_time(state)
    if time_ns <= now:
        return now, []
    return time_ns, [(keys.LOG_TIME, internal(index, _TIME.pack(time_ns)))]


def find(state: State, lease: int) -> Lease | None:
    row = state.get(keys.lease_key(lease))
    return Lease(lease, *_ROW.unpack(row.value)) if row is not None else None


def require(state: State, lease: int) -> Lease:
    stored = find(state, lease)
    if stored is None:
        raise errors.LeaseNotFound(
            f"lease {lease} does not exist: it has expired, was revoked, or was never granted"
        )
    return stored


def all_leases(state: State) -> Iterator[Lease]:
    """Yields every lease, ordered by id."""
    for key, row in state.items(keys.LEASE, _LEASES_END):
        yield Lease(int.from_bytes(key[len(keys.LEASE) :], "big"), *_ROW.unpack(row.value))


def attached(state: State, lease: int) -> Iterator[bytes]:
    """Yields the keys attached to `lease`, in order."""
    prefix = keys.attached_prefix(lease)
    for key, _ in state.items(prefix, prefix_end(prefix)):
        yield key[len(prefix) :]


def any_attached(state: State, start: bytes, end: bytes) -> bool:
    """Whether a key in [start, end) has a lease. Its time grows with the leases, and not with those keys."""
    prefixes = [keys.attached_prefix(lease.lease) for lease in all_leases(state)]
    return any(any(state.items(prefix + start, prefix + end)) for prefix in prefixes)


def is_of_user(state: State, lease: int) -> bool:
    """Whether a lease belongs to a user. A daemon's own leases have a key outside `k/` and `l/`."""
    prefix = keys.attached_prefix(lease)
    outside = (
        (prefix, prefix + keys.KEYS),
        (prefix + prefix_end(keys.KEYS), prefix + keys.LEASE_OWNERS),
        (prefix + prefix_end(keys.LEASE_OWNERS), prefix_end(prefix)),
    )
    return all(next(iter(state.items(start, end)), None) is None for start, end in outside)


def outlasts_outages(state: State, lease: int) -> bool:
    """Whether a lease is a user's, or that of a mount's session, on which its file locks depend."""
    sessions = keys.attached_prefix(lease) + SESSION_PREFIX
    return any(state.items(sessions, prefix_end(sessions))) or is_of_user(state, lease)


def deadline_of(row: Record) -> int:
    deadline_ns: int = _ROW.unpack(row.value)[1]
    return deadline_ns


def written(index: int, lease: Lease) -> Effect:
    """Returns the effect by which entry `index` stores a lease's row."""
    return keys.lease_key(lease.lease), internal(index, _ROW.pack(lease.ttl_ms, lease.deadline_ns))


def moved(index: int, key: bytes, old: int, new: int) -> Sequence[Effect]:
    """Returns the effects that move `key` from lease `old` to lease `new` (0 = none)."""
    effects: list[Effect] = []
    if old != new:
        if old:
            effects.append((keys.attached_prefix(old) + key, None))
        if new:
            effects.append((keys.attached_prefix(new) + key, internal(index, NOTHING)))
    return effects
