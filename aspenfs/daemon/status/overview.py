"""The figures that only the cluster's page shows: this node's last hour, and each member's seal and disk.

At rest this reads the counters once a minute. The members are asked only when somebody opens the page.

    member.figures   nil   ->   map {secrets_sealed, disk_bytes, disk_free_bytes}
"""

from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.host.loop.shared_timer import poll
from aspenfs.monitoring.histogram import BOUNDS_NS, Histogram, Timings
from aspenfs.seams import PeerRequests

KIND: Final = "member.figures"
MINUTES: Final = 60
_ANSWER_S: Final = 2.0
_FIGURES: Final = "secrets_sealed", "disk_bytes", "disk_free_bytes"
# The kinds of `Timings` that count as requests.
_ENTRANCES: Final = "fuse", "http", "client", "control", "ssh", "etcd"


class LastHour:
    """The counters at the start of each minute. They are in memory, so a restart begins a new hour."""

    def __init__(self, timings: Callable[[], Timings]) -> None:
        """`timings` returns a copy."""
        self._timings = timings
        self._samples = deque([(Histogram(), Histogram())], MINUTES)

    async def run(self) -> None:
        await poll(60, lambda: self._samples.append(self._sample()))

    def _sample(self) -> tuple[Histogram, Histogram]:
        """Returns the histograms of all requests and of all commits since the start."""
        timings = self._timings()
        requests = sum((histogram for key, histogram in timings.items() if key[0] in _ENTRANCES), Histogram())
        return requests, timings["commit", "", ""]

    def minutes(self) -> list[dict[str, float]]:
        """Returns the figures of each minute, the unfinished one first."""
        minutes: list[dict[str, float]] = []
        for end, start in pairwise([self._sample(), *reversed(self._samples)]):
            requests_at_end, commits_at_end = end
            requests_at_start, commits_at_start = start
            requests = requests_at_end - requests_at_start
            commits = commits_at_end - commits_at_start
            mean_ns = commits.count and commits.sum_ns / commits.count
            bound_ns = commits.count and (commits.bound_ns(0.99) or max(BOUNDS_NS[-1], mean_ns))
            minutes.append({"requests": requests.count, "failed": requests.errors})
            minutes[-1] |= {"commit_mean_ms": mean_ns / 1e6, "commit_p99_ms": bound_ns / 1e6}
        return minutes


class MemberFigures:
    def __init__(self, node: int, peers: PeerRequests, status: Callable[[], Mapping[str, Any]]) -> None:
        self._node = node
        self._peers = peers
        self._status = status
        peers.handle(KIND, self._answer)

    async def _answer(self, sender: int, body: Any) -> dict[str, int]:
        figures = self._status()["figures"]
        return {name: figures[name] for name in _FIGURES}

    async def collect(self) -> dict[int, Any]:
        """Returns the figures of the members that answer, by node id."""
        by_node = {self._node: await self._answer(self._node, None)}

        async def ask(node: int) -> None:
            with suppress(errors.AspenError):  # it is gone
                by_node[node] = await self._peers.request(node, KIND, None, timeout_s=_ANSWER_S)

        async with trio.open_nursery() as nursery:
            for node in self._peers.connected():
                nursery.start_soon(ask, node)
        return by_node
