"""Finds the members that lack the contents of files, by a request to each.

A write waits only until a majority has its chunks, so a voter with the whole log can still lack most files.
Not here: how a node counts what it lacks (`chunks/replication/repair.py`), and which changes of members a
lack forbids (`manager.py`).
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import NamedTuple

import trio

from aspenfs import errors
from aspenfs.cluster.raft.types import NodeId

# Returns how many chunks a node lacks, and whether that count is complete.
CountMissing = Callable[[NodeId], Awaitable[tuple[int, bool]]]


class IncompleteMember(NamedTuple):
    """A member that has not confirmed that it has all chunks."""

    name: str
    missing: int = 0  # the chunks that it is known to lack
    error: errors.AspenError | None = None  # why it gave no count

    @property
    def cause(self) -> str:
        if self.error is not None:
            return f"{self.name} has not confirmed that it has all chunks of files ({self.error})"
        if self.missing:
            return f"{self.name} is still fetching {self.missing} chunks of files"
        return f"{self.name} is still fetching or counting the chunks of files"


def causes(members: Iterable[IncompleteMember]) -> str:
    return ", and ".join(member.cause for member in members)


async def find_incomplete(names: Mapping[int, str], count_missing: CountMissing) -> list[IncompleteMember]:
    """Queries the members in `names`, which is by node id, all at once. Returns them sorted by name."""
    incomplete = []

    async def query(node: int, name: str) -> None:
        try:
            missing, is_all_known = await count_missing(NodeId(node))
        except errors.AspenError as error:
            incomplete.append(IncompleteMember(name, error=error))
            return
        if missing or not is_all_known:
            incomplete.append(IncompleteMember(name, missing))

    async with trio.open_nursery() as nursery:
        for node, name in names.items():
            nursery.start_soon(query, node, name)
    return sorted(incomplete, key=lambda member: member.name)
