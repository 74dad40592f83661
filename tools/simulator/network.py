"""A simulated network that delays, drops, duplicates and reorders messages, separately for each direction of
a link.

Messages are immutable and passed by reference. The network does not track which nodes are up: the `deliver`
callback drops messages for dead ones.

A reset breaks a connection and loses the messages in flight. A *held* message is a copy that arrives seconds
later, when its term may be long over.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from tools.simulator.scheduler import MS, SECOND, RandomStreams, SimScheduler

Link = tuple[int, int]  # from, to
_HELD_NS_MAX: Final = 20 * SECOND


@dataclass(frozen=True, slots=True)
class LinkQuality:
    """The delay and the failure rates of a link. Probabilities are per message."""

    delay_min_ns: int = MS // 4
    delay_mean_ns: int = 1 * MS  # beyond the least, exponentially distributed
    drop: float = 0.0
    duplicate: float = 0.0
    hold: float = 0.0  # a copy arrives again within _HELD_NS_MAX
    ordered: bool = True  # as over one connection


class SimNetwork:
    """All links between nodes. `deliver(to, sender, message)` is called when something arrives."""

    def __init__(
        self,
        scheduler: SimScheduler,
        streams: RandomStreams,
        deliver: Callable[[int, int, Any], object],
        quality: LinkQuality | None = None,
    ) -> None:
        self._scheduler = scheduler
        self._deliver = deliver
        self._rng = streams.stream("network")
        self.quality = quality or LinkQuality()
        self._own: dict[Link, LinkQuality] = {}  # links that are unlike the others
        self._blocked: set[Link] = set()
        self._connection: dict[Link, int] = {}  # counts resets
        self._last_arrival: dict[Link, int] = {}
        self.sent = self.delivered = 0

    # --- sending ---

    def send(self, sender: int, to: int, message: Any) -> None:
        link = (sender, to)
        quality = self._own.get(link, self.quality)
        self.sent += 1
        rng = self._rng
        if link in self._blocked or (quality.drop and rng.random() < quality.drop):
            return
        arrival = self._scheduler.now_ns + self._delay(quality)
        if quality.ordered:
            arrival = max(arrival, self._last_arrival.get(link, 0))
            self._last_arrival[link] = arrival
        self._plan(link, arrival, message, self._connection.get(link, 0))
        if quality.duplicate and rng.random() < quality.duplicate:
            self._plan(link, arrival + self._delay(quality), message, None)
        if quality.hold and rng.random() < quality.hold:
            self._plan(link, arrival + rng.randrange(_HELD_NS_MAX), message, None)

    def _delay(self, quality: LinkQuality) -> int:
        return quality.delay_min_ns + int(self._rng.expovariate(1.0) * quality.delay_mean_ns)

    def _plan(self, link: Link, arrival: int, message: Any, connection: int | None) -> None:
        self._scheduler.at(arrival, lambda: self._arrive(link, message, connection), "message")

    def _arrive(self, link: Link, message: Any, connection: int | None) -> None:
        if link in self._blocked or (connection is not None and connection != self._connection.get(link, 0)):
            return
        self.delivered += 1
        self._deliver(link[1], link[0], message)

    def reachable(self, sender: int, to: int) -> bool:
        """Returns whether the link from `sender` to `to` is not blocked."""
        return (sender, to) not in self._blocked

    # --- faults ---

    def block(self, links: Iterable[Link]) -> None:
        """Drops all messages on these links until `unblock`, including those already in flight."""
        self._blocked.update(links)

    def unblock(self, links: Iterable[Link]) -> None:
        self._blocked.difference_update(links)

    def reset(self, sender: int, to: int) -> None:
        """Breaks the connection between two nodes, which loses the messages in flight in both directions."""
        for link in ((sender, to), (to, sender)):
            self._connection[link] = self._connection.get(link, 0) + 1
            self._last_arrival.pop(link, None)

    def slow(self, links: Iterable[Link], quality: LinkQuality) -> None:
        for link in links:
            self._own[link] = quality

    def restore(self) -> None:
        """Undoes `slow` for all links."""
        self._own.clear()

    def heal(self) -> None:
        """Unblocks all links and undoes `slow`."""
        self._blocked.clear()
        self._own.clear()


# --- shapes of partitions: the links that are cut ---


def between(some: Iterable[int], others: Iterable[int]) -> list[Link]:
    """Returns the links between two sets of nodes, in both directions."""
    others = list(others)
    links = []
    for node in some:
        for other in others:
            if node != other:
                links += [(node, other), (other, node)]
    return links


def halves(nodes: Sequence[int], first: Iterable[int]) -> list[Link]:
    """Returns the links to block to separate the nodes `first` from all others."""
    first = list(first)
    return between(first, [node for node in nodes if node not in first])


def one_way(nodes: Sequence[int], deaf: int) -> list[Link]:
    """Returns the links to block so that the node `deaf` can send but not receive."""
    return [(node, deaf) for node in nodes if node != deaf]


def bridge(nodes: Sequence[int], middle: int) -> list[Link]:
    """Returns the links to block to split the nodes into two halves that only `middle` connects."""
    rest = [node for node in nodes if node != middle]
    half = len(rest) // 2
    return between(rest[:half], rest[half:])


def ring(nodes: Sequence[int]) -> list[Link]:
    """Returns the links to block so that each node reaches only its two neighbours."""
    size = len(nodes)
    links = []
    for sender in range(size):
        for receiver in range(size):
            distance = (sender - receiver) % size
            if distance not in (0, 1, size - 1):
                links.append((nodes[sender], nodes[receiver]))
    return links
