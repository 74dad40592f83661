"""What all parts of a run share: its plan, its chance, its transcript, and the promises that it can break."""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import groupby
from random import Random
from typing import Any

import trio

VISIBLE, OPAQUE, HIDDEN = "visible", "opaque", "hidden"  # a daemon sees a process, not its files, or nothing


@dataclass(frozen=True)
class Plan:
    """What a seed has chosen. The three times are the longest delays of their kind."""

    workload: str
    members: int
    clients: int
    consistency: str
    nowsync: bool
    visibilities: tuple[str, ...]
    faults: tuple[str, ...]
    thread_s: float
    network_s: float
    notifier_s: float
    changes_directory: bool = False  # most processes use paths from a working directory
    gives_way: bool = False  # requests that begin new work wait now and then, as those of a busy caller do


class Broken(Exception):
    """The product has not kept a promise."""

    def __init__(self, promise: str, detail: str) -> None:
        super().__init__(f"{promise}: {detail}")
        self.promise = promise


class World:
    nursery: trio.Nursery
    stall: Callable[[], Awaitable[None]] | None = None  # for which the next commit waits

    def __init__(self, plan: Plan, random: Random) -> None:
        self.plan, self.random = plan, random
        self.counts = Counter[str]()
        self.failure: Broken | None = None
        self._lines: list[tuple[float, str, str, tuple[Any, ...]]] = []
        self._now_s = 0.0

    def now(self) -> float:
        """Returns the virtual time in seconds, which is later at each call."""
        self._now_s = max(self._now_s + 1e-9, trio.current_time())
        return self._now_s

    def delay(self, most_s: float) -> float:
        """Returns a time of which each of the three orders of magnitude below `most_s` is equally likely."""
        return most_s / 1000 ** self.random.random()

    async def preempt(self) -> None:
        """Stands wherever a thread in the kernel may lose its processor."""
        if self.random.random() < 0.4:
            await trio.sleep(self.delay(self.plan.thread_s))

    async def reach(self, who: str, point: str) -> None:
        """Stands where a scenario can stop a process or a host's notifications. A seed stops nothing."""

    def fail(self, failure: Broken) -> None:
        """Ends the run."""
        self.failure = self.failure or failure
        self.nursery.cancel_scope.cancel()

    def note(self, who: str, what: str, *values: Any) -> None:
        if not self.nursery.cancel_scope.cancel_called:
            self._lines.append((trio.current_time(), who, what, values))

    def transcript(self) -> list[str]:
        return [
            " ".join((f"{at_s:10.6f} {who:8} {what}", *map(shown, values)))
            for at_s, who, what, values in self._lines
        ]


def shown(value: Any) -> str:
    """Formats a value for the transcript. The programs' data consists of runs of words like `v12;`."""
    if isinstance(value, OSError):
        return errno.errorcode[value.errno or 0]
    if isinstance(value, bytes):
        runs = groupby(value.replace(b"\0", b"0;").split(b";"))
        words = [(word.decode(errors="replace"), len(list(run))) for word, run in runs if word]
        return "'" + " ".join(word if count == 1 else f"{word}*{count}" for word, count in words) + "'"
    if isinstance(value, set | list):
        return "{" + ", ".join(sorted(map(shown, value))) + "}"
    return str(value)
