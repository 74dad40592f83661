"""Logs and decodes the events of the cluster itself: changes of the leader, of the members and of their
health.

No row changes when a node fails, so the leader writes such events into the log as *notices*. The row VIEW
holds the cluster as it was last logged. The leader compares it with what it observes, and writes the
differences and the new VIEW in one transaction. So a new leader continues without repeating a notice.

Each node also words the same changes for its own `cluster/events`, which works without a quorum
(`daemon/status/recent_events.py`).
"""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgpack

from aspenfs.features.events.core.decoder import EventDecoder
from aspenfs.features.events.core.envelope import StreamEvent, subject_of
from aspenfs.limits import TXN_OPS_MAX
from aspenfs.state_machine.journal import NOTICE, JournalEntry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import EQUAL, compare_mod_revision, put

VIEW: Final = b"j/v"


class ObservedMember(NamedTuple):
    name: str
    role: str  # voter or learner
    is_up: bool
    transferred_revision: int = 0  # the revision of its last state transfer


class ObservedCluster(NamedTuple):
    """The cluster as one node sees it. `leader` and the keys of `members` are node ids."""

    leader: int
    term: int
    members: Mapping[int, ObservedMember]

    def pack(self) -> bytes:
        return bytes(msgpack.packb((self.leader, self.term, sorted(self.members.items()))))


async def log_changes(store: Store, seen: ObservedCluster) -> None:
    """Writes a notice for each difference between `seen`, which must be current, and the row VIEW.

    Does nothing unless this node leads.
    """
    row = store.get(VIEW)
    if row is None or seen.leader != store.node_id or seen.leader not in seen.members:
        return
    leader, term, members = msgpack.unpackb(row.value)
    logged = ObservedCluster(leader, term, {node: ObservedMember(*fields) for node, fields in members})
    notices = []
    if seen.leader != logged.leader:
        former = logged.members.get(logged.leader)
        more = {"term": seen.term, "previous": former.name if former else None}
        notices.append(_notice("cluster.leader_change", seen.leader, seen.members[seen.leader], more))
    reached = dict(logged.members)  # the members as of the notices so far; it becomes the new VIEW
    for node, member in sorted({**logged.members, **seen.members}.items()):
        old, new = logged.members.get(node), seen.members.get(node)
        of_member = [_notice(kind, node, member, data) for kind, data in member_changes(old, new)]
        if len(notices) + len(of_member) >= TXN_OPS_MAX:
            break  # the next call logs the rest
        notices += of_member
        if new is None:
            del reached[node]
        else:
            reached[node] = new._replace(
                transferred_revision=max(new.transferred_revision, old.transferred_revision if old else 0)
            )
    if (seen.leader, reached) != (logged.leader, logged.members):
        puts = [put(NOTICE + bytes([place]), notice) for place, notice in enumerate(notices)]
        view = put(VIEW, seen._replace(members=reached).pack())
        await store.txn([compare_mod_revision(VIEW, EQUAL, row.mod_revision)], [*puts, view])


def member_changes(
    old: ObservedMember | None, new: ObservedMember | None
) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yields the type and data of each event between two observations of a node; None means no member."""
    roles = {"role": new.role if new else None, "previous_role": old.role if old else None}
    if roles["role"] != roles["previous_role"]:
        yield "cluster.membership_change", roles
    if new and new.is_up != bool(old and old.is_up):
        yield "cluster.node_up" if new.is_up else "cluster.node_down", {}
    if new and new.transferred_revision > (old.transferred_revision if old else 0):
        yield "raft.snapshot", {"snapshot_revision": new.transferred_revision}


def _notice(kind: str, node: int, member: ObservedMember, more: Mapping[str, Any]) -> bytes:
    return bytes(msgpack.packb((kind, {"node": str(node), "name": member.name, **more})))


async def _decode(entry: JournalEntry) -> list[StreamEvent]:
    notices = [msgpack.unpackb(change.new) for change in entry.changes if change.new]
    return [StreamEvent(kind, _subject(kind, data["name"]), data) for kind, data in notices]


def _subject(kind: str, name: str) -> str:
    return (
        f"cluster/{'conditions' if kind.startswith('condition.') else 'members'}/{subject_of(name.encode())}"
    )


DECODER: Final = EventDecoder((NOTICE,), ("cluster.", "raft.", "condition."), ("cluster/",), _decode)
