"""Virtual time and seeded randomness: the event queue and the random streams that make a run deterministic.

Times are in ns since the start of the simulation. Events with the same time run in the order in which they
were scheduled. No simulated code may depend on a real clock, on the order of a set, or on the hash of a
string.
"""

import random
from collections.abc import Callable
from heapq import heappop, heappush

Action = Callable[[], object]

MS = 1_000_000
SECOND = 1_000 * MS


class ScheduledEvent:
    """An action that is scheduled for a point in virtual time, and can be cancelled until then."""

    __slots__ = ("action", "label", "time_ns")

    def __init__(self, time_ns: int, action: Action | None, label: str) -> None:
        self.time_ns = time_ns
        self.action = action
        self.label = label

    def cancel(self) -> None:
        self.action = None

    @property
    def pending(self) -> bool:
        return self.action is not None


class SimScheduler:
    """Runs scheduled events in the order of virtual time."""

    def __init__(self) -> None:
        self.now_ns = 0
        self.events = 0  # that have happened
        self._planned = 0
        self._heap: list[tuple[int, int, ScheduledEvent]] = []

    def at(self, time_ns: int, action: Action, label: str = "") -> ScheduledEvent:
        event = ScheduledEvent(max(time_ns, self.now_ns), action, label)
        self._planned += 1
        heappush(self._heap, (event.time_ns, self._planned, event))
        return event

    def after(self, delay_ns: int, action: Action, label: str = "") -> ScheduledEvent:
        return self.at(self.now_ns + delay_ns, action, label)

    def step(self) -> ScheduledEvent | None:
        """Advances virtual time to the next event, runs it and returns it. Returns None if no event
        is left.
        """
        while self._heap:
            time_ns, _, event = heappop(self._heap)
            action, event.action = event.action, None
            if action is not None:
                self.now_ns = time_ns
                self.events += 1
                action()
                return event
        return None


class RandomStreams:
    """Independent random generators from one seed, one for each label, so that using one does not affect the
    others.
    """

    def __init__(self, seed: int | str) -> None:
        self._seed = seed

    def stream(self, label: str) -> random.Random:
        # A str seeds through SHA-512, so it is the same in every interpreter.
        return random.Random(f"{self._seed}/{label}")

    def fork(self, label: str) -> RandomStreams:
        return RandomStreams(f"{self._seed}/{label}")


def log_uniform(rng: random.Random, low: float, high: float) -> float:
    """Returns a random number between `low` and `high`, with every order of magnitude equally likely."""
    return float(low * (high / low) ** rng.random())
