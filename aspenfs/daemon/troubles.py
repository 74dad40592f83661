"""What this node finds wrong and others cannot see: its disk, its certificate, who claims to be a member.

Its own `aspen status` says so, and, by `runtime/membership/reports.py`, that of every other member. Not here:
what is wrong between the members (`runtime/membership/cluster_view.py`).
"""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Final

from aspenfs.blobs.store import BlobStore
from aspenfs.daemon.cluster_status import BlobFacts
from aspenfs.daemon.damaged import DamagedRows
from aspenfs.runtime.membership.cluster_view import Problem, certificate_problem, name_of, second_problems
from aspenfs.runtime.membership.members import Members
from aspenfs.runtime.membership.peering import Peering
from aspenfs.runtime.store.node_store import NodeStore
from aspenfs.seams import Clock

_DAMAGED: Final = "run `aspen check` to see which files they belong to, and restore those"


class Troubles:
    """Called for what holds now, the worst first."""

    def __init__(self, directory: Path, store: NodeStore, blobs: BlobStore, members: Members,
                 peering: Peering, clock: Clock, missing: Callable[[], BlobFacts], *,
                 damaged: DamagedRows, has_network: bool,
                 of_parts: Callable[[], Sequence[Problem]] = tuple) -> None:  # fmt: skip
        self._directory, self._store, self._blobs, self._members = directory, store, blobs, members
        self._damaged, self._has_network, self._of_parts = damaged, has_network, of_parts
        self._peering, self._clock, self._missing = peering, clock, missing

    def __call__(self) -> list[Problem]:
        found, certificates = self._condition(), self._peering.certificates
        if (problem := self._damaged.problem()) is not None:
            found.append(problem)
        if damaged := self._blobs.stats().damaged:
            found.append(Problem(f"{damaged} blobs are damaged on disk", _DAMAGED))
        if (waiting := self._missing().waiting_for_room) and self._store.condition != "full":
            # The count changes all the time; the cause is the same as long as it lasts.
            found.append(Problem("the disk is full: chunks of files are to be fetched when there is room",
                                 f"make room on it: {waiting} are waiting; meanwhile those files are read "
                                 "from the other nodes"))  # fmt: skip
        if not self._has_network and not self._store.alone:
            found.append(Problem("it was mounted without a network: its kernel keeps flock and fcntl locks, "
                                 "and on other hosts they fail with ENOLCK",
                                 "unmount it and mount it again"))  # fmt: skip
        if certificates is not None and (
            problem := certificate_problem(certificates.expires_ns, self._clock.time_ns())
        ):
            found.append(problem)
        if (network := self._peering.network) is not None:
            found += second_problems(network.refused, partial(name_of, self._members))
        return [*found, *self._of_parts()]

    def _condition(self) -> list[Problem]:
        match self._store.condition:
            case "full":
                return [Problem(f"the disk of the state directory {self._directory} is full",
                                "free some space there; writes get ENOSPC until then, and work again without "
                                "a restart")]  # fmt: skip
            case "failed":
                return [Problem("the store has stopped: its disk failed, or it found damage",
                                f"read {self._directory}/daemon.log; unmount, check the disk, aspen check "
                                "--offline")]  # fmt: skip
        return []
