"""Checks for problems that only this node can see: its disk, its certificate, and refused duplicates of a
member.

They appear in this node's `aspen status` and, through `cluster/members/reports.py`, in that of every other
member. Problems between members are found by `cluster/members/overview.py`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.members.manager import MemberManager
from aspenfs.cluster.members.overview import (
    certificate_problem,
    duplicate_process_problems,
    name_of,
)
from aspenfs.cluster.members.peer_service import PeerService
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.daemon.status.cluster import ChunkFacts
from aspenfs.daemon.status.damaged_rows import DamagedRows
from aspenfs.host.problem import ClusterProblem
from aspenfs.seams import Clock

_DAMAGED: Final = "run `aspen check` to see which files they belong to, and restore those"


class HealthChecks:
    """A callable that returns this node's current problems, the most serious first."""

    def __init__(
        self,
        directory: Path,
        store: NodeStore,
        chunk_store: ChunkStore,
        members: MemberManager,
        peering: PeerService,
        clock: Clock,
        missing: Callable[[], ChunkFacts],
        *,
        damaged: DamagedRows,
        has_network: bool,
    ) -> None:
        self._directory, self._store, self._chunks, self._members = directory, store, chunk_store, members
        self._damaged, self._has_network = damaged, has_network
        self._peering, self._clock, self._missing = peering, clock, missing
        self._sources: list[Callable[[], Sequence[ClusterProblem]]] = []

    def add(self, *sources: Callable[[], Sequence[ClusterProblem]]) -> None:
        """Registers other parts' checks. Their problems come last, in this order."""
        self._sources += sources

    def __call__(self) -> list[ClusterProblem]:
        found, certificates = self._condition(), self._peering.certificates
        if (problem := self._damaged.problem()) is not None:
            found.append(problem)
        if damaged := self._chunks.stats().damaged:
            found.append(ClusterProblem(f"{damaged} blobs are damaged on disk", _DAMAGED))
        if (waiting := self._missing().waiting_for_room) and self._store.condition != "full":
            # The count changes all the time; the cause is the same as long as it lasts.
            found.append(
                ClusterProblem(
                    "the disk is full: chunks of files are to be fetched when there is space",
                    f"free some space on it: {waiting} are waiting; meanwhile those files are read "
                    "from the other nodes",
                )
            )
        if not self._has_network and not self._store.is_only_member:
            found.append(
                ClusterProblem(
                    "an earlier release mounted it without a network: its kernel keeps flock and fcntl "
                    "locks, and on other hosts they fail with ENOLCK",
                    "unmount it and mount it again",
                )
            )
        if certificates is not None and (
            problem := certificate_problem(certificates.expires_ns, self._clock.time_ns())
        ):
            found.append(problem)
        if (network := self._peering.network) is not None:
            found += duplicate_process_problems(network.refused, partial(name_of, self._members))
        return found + [problem for source in self._sources for problem in source()]

    def _condition(self) -> list[ClusterProblem]:
        match self._store.condition:
            case "full":
                return [
                    ClusterProblem(
                        f"the disk of the state directory {self._directory} is full",
                        "free some space there; writes get ENOSPC until then, and work again without "
                        "a restart",
                    )
                ]
            case "failed":
                return [
                    ClusterProblem(
                        "the store has stopped: its disk failed, or it found damage",
                        f"read {self._directory}/daemon.log; unmount, check the disk, aspen check --offline",
                    )
                ]
        return []
