"""Chooses the replicas that a search reads in place of an absent member, and says what they lack."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from aspenfs.features.access.core.audit.names import TRAILS
from aspenfs.features.access.service.audit.replica_files import CopyExtent


class HeldCopy(NamedTuple):
    holder: int
    extent: CopyExtent


class ReplicaChoice:
    """`answers` maps each member that has answered to its `replica_files.extents_of` for the absent one."""

    def __init__(self, answers: Mapping[int, Mapping[str, Sequence[Any]]]) -> None:
        self._copies = {
            trail: [
                HeldCopy(holder, CopyExtent(*answer[trail])) for holder, answer in answers.items() if answer
            ]
            for trail in TRAILS
        }

    def copy_below(self, trail: str, before: int) -> HeldCopy | None:
        """Returns the copy with the newest records below that number. Holders trim and lag differently."""
        useful = [copy for copy in self._copies[trail] if 0 < copy.extent.first < before]
        return max(
            useful, key=lambda copy: (min(copy.extent.last, before - 1), -copy.extent.first), default=None
        )

    def gaps(self, member: str, published: Mapping[str, int], until: str) -> list[str]:
        """Returns sentences on the missing ends, for a search up to `until`.

        `published` has the last record of each trail that the cluster knows of. That tells a trail that was
        empty from one that was not copied.
        """
        extents = [copy.extent for copies in self._copies.values() for copy in copies]
        if not any(extent.last or extent.is_final for extent in extents):
            return [f"no reachable member has a copy of the records of {member}: they are only on its disk"]
        gaps = []
        for trail, copies in self._copies.items():
            newest = max((copy.extent for copy in copies), key=lambda copy: copy.last)
            lacking = published[trail] - newest.last
            if lacking > 0 and newest.time < until:
                gaps.append(f"the copies lack the last {lacking:,} {trail} records of {member}")
        time = max(extent.time for extent in extents)
        if time < until and not any(extent.is_final for extent in extents):
            gaps.append(f"the records of {member} are from a copy, which may lack some after {time[:19]}Z")
        if any(extent.has_diverged for extent in extents):
            gaps.append(
                f"a trail of {member} was rewound: `aspen audit verify` names files that are left out"
            )
        return gaps
