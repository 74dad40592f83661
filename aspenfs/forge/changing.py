"""The one way in which refs change: by compare-and-swap in the log.

What a change relies on is compared in the same transaction: the former value of each ref, that the new object
is there, that no ref has a part of the name of another one, and the settings by which it was allowed.
"""

import re
import struct
from collections.abc import Mapping, Sequence
from heapq import heappop, heappush
from typing import Final, NamedTuple

import msgpack

from aspenfs import errors
from aspenfs.forge import rows
from aspenfs.forge.names import check_ref
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.forge.policy import Settings
from aspenfs.forge.ports import Who
from aspenfs.forge.reading import COMMIT, TAG
from aspenfs.forge.repository import Repository
from aspenfs.kv.types import (
    EQUAL,
    Compare,
    Operation,
    absent,
    add,
    compare_value,
    delete,
    merge,
    prefix_end,
    put,
    range_empty,
)
from aspenfs.limits import TXN_OPS_MAX

ATTEMPTS: Final = 16
CHANGES_MAX: Final = 100  # refs that change as one: a transaction compares some things of each
FAST_FORWARD_COMMITS_MAX: Final = 1_000_000
_REFLOG_KEY: Final = struct.Struct(">QQ")
_OLD, _NEW = 1, 2
_COMMITTER: Final = re.compile(rb"^committer .*> (\d{1,12}) [+-]\d+$", re.MULTILINE)


class Change(NamedTuple):
    """`old` and `new`: what the ref's file says, None: there is none."""

    name: bytes
    old: bytes | None
    new: bytes | None


async def change_refs(repository: Repository, changes: Sequence[Change], who: Who, now_ns: int) -> int:
    """All or none; the revision. Stale: a ref has another value than `old`, and which one. NotPermitted,
    InvalidArgument, NotFound: an object is not there."""
    for _ in range(ATTEMPTS):
        compares, operations = await _transaction(repository, changes, who)
        if len(compares) > TXN_OPS_MAX or len(operations) + 2 > TXN_OPS_MAX:
            raise errors.TxnTooLarge(f"{len(changes)} refs cannot change as one")
        store = repository.store
        log = msgpack.packb([who.uid, who.host, [list(change) for change in changes]])
        key = rows.REFLOG + repository.id + _REFLOG_KEY.pack(now_ns, store.node_id)
        result = await repository.chunks.txn(
            compares,
            [*operations, merge(rows.CHANGES + repository.id, add(0, 1)), put(key, log)],
            {},
        )
        if result.succeeded:
            return result.revision
        # By what is here now: `_transaction` says which compare does not hold, or all may hold the next time.
    raise errors.Conflict(
        f"{repository.settings.name}: refs were changed by others {ATTEMPTS} times in a row"
    )


async def _transaction(
    repository: Repository, changes: Sequence[Change], who: Who
) -> tuple[list[Compare], list[Operation]]:
    rules, unchanged = repository.settings, repository.same_settings()
    if rules.deleted:
        raise errors.Stale(f"{rules.name} was deleted")
    compares, operations = [unchanged], []
    after: Mapping[bytes, bytes | None] = {change.name: change.new for change in changes}
    for name, old, new in changes:
        check_ref(name)
        found = repository.refs.get(name)
        if found != old:
            shown = [value.decode() if value else "absent" for value in (found, old)]
            raise errors.Stale(f"{rules.name}: {name.decode(errors='replace')} is {shown[0]}, not {shown[1]}")
        must_forward = rules.check_change(name, who)
        key = rows.REF + repository.id + name
        compares.append(absent(key) if old is None else compare_value(key, EQUAL, old))
        if must_forward:
            await _check_forward(repository, rules, name, old, new)
        if new is None:
            operations.append(delete(key))
            continue
        if not new.startswith(SYMBOLIC):
            row = await repository.find(bytes.fromhex(new.decode()))
            if row is None:
                raise errors.NotFound(
                    f"{rules.name}: {name.decode(errors='replace')}: there is no object {new.decode()}"
                )
            if (kept := repository.still_has(row)) not in compares:
                compares.append(kept)
        if old is None and name != b"HEAD":
            compares += _apart(repository, name, after)
        operations.append(put(key, new))
    return compares, operations


def _apart(repository: Repository, name: bytes, after: Mapping[bytes, bytes | None]) -> list[Compare]:
    """refs/heads/a and refs/heads/a/b cannot both be there, as they could not as files."""
    refs, start = repository.refs, rows.REF + repository.id
    parts = name.split(b"/")
    above = [b"/".join(parts[:count]) for count in range(3, len(parts))]
    below = [ref for ref in refs.below(name + b"/") if after.get(ref, b"") is not None]
    in_way = [ref for ref in above if (after[ref] if ref in after else refs.get(ref)) is not None] + below
    in_way += [ref for ref, new in after.items() if new is not None and ref.startswith(name + b"/")]
    if in_way:
        shown = [ref.decode(errors="replace") for ref in (in_way[0], name)]
        raise errors.AlreadyExists(f"{shown[0]} is in the way of {shown[1]}")
    compares = [absent(start + ref) for ref in above if ref not in after]
    if not any(ref.startswith(name + b"/") for ref in after):
        compares.append(range_empty(start + name + b"/", prefix_end(start + name + b"/")))
    return compares


async def _check_forward(
    repository: Repository, rules: Settings, name: bytes, old: bytes | None, new: bytes | None
) -> None:
    """NotPermitted if commits would be lost."""
    if old is None or old.startswith(SYMBOLIC):
        return
    if new is None or new.startswith(SYMBOLIC) or not await is_ancestor(repository, old, new):
        raise errors.NotPermitted(f"{rules.name}: {name.decode(errors='replace')} may only be fast-forwarded")


async def is_ancestor(repository: Repository, old: bytes, new: bytes) -> bool:
    """Whether the commit `old` is `new` or in its history; both in hex.

    The newest commit comes first, from both ends. What `old` leads to is followed only to know where not to
    look: nothing on a way from `new` down to `old` is among it."""
    wanted = await _peel(repository, bytes.fromhex(old.decode()))
    first = await _peel(repository, bytes.fromhex(new.decode()))
    if first == wanted:
        return True
    flags = {wanted: _OLD, first: _NEW}
    waiting = [(0, wanted), (0, first)]
    undecided = {first}  # of those that wait: not known to be in the history of `old`
    while undecided and len(flags) < FAST_FORWARD_COMMITS_MAX:
        _, name = heappop(waiting)
        undecided.discard(name)
        flag, found = flags[name], await repository.read(name)
        for parent in parents(found.content) if found.type == COMMIT else ():
            known = flags.get(parent, 0)
            if known | flag == known:
                continue
            if parent == wanted and flag & _NEW:
                return True
            flags[parent] = known | flag
            heappush(waiting, (-commit_time(found.content), parent))
            if flags[parent] == _NEW:
                undecided.add(parent)
            else:
                undecided.discard(parent)
        if not len(flags) & 63:
            await repository.chunks.breathe()
    return False


def commit_time(commit: bytes) -> int:
    """In seconds since the epoch."""
    matched = _COMMITTER.search(commit)
    return int(matched[1]) if matched is not None else 0


def parents(commit: bytes) -> list[bytes]:
    found = []
    for line in commit.partition(b"\n\n")[0].split(b"\n")[1:]:
        if not line.startswith(b"parent "):
            break
        found.append(bytes.fromhex(line[7:].decode()))
    return found


async def _peel(repository: Repository, name: bytes) -> bytes:
    """What a tag of a tag … names at the end."""
    for _ in range(ATTEMPTS):
        found = await repository.read(name)
        if found.type != TAG:
            break
        name = bytes.fromhex(found.content[len(b"object ") :][:40].decode())
    return name
