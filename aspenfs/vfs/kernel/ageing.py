"""The one rule by which the records of the kernel's cache age: a state lasts a number of ticks, and then ends
by the function that was given for it. A state may last longer than that, and never shorter.

The kernel does not report that a cached name has expired, so the record of that name must end by time.
A tick comes at intervals longer than the kernel's timeouts in a cluster. It may come at once, so a state of
SHORT_TICKS is the first that outlasts such a timeout.
"""

from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Final

SHORT_TICKS: Final = 2
WALK_TICKS: Final = 7  # this is longer than a walk can wait for a majority
LONG_TICKS: Final = 3601  # this outlasts a timeout of a single node
_RECORDS_A_STEP: Final = 512  # a step then takes about a millisecond


@dataclass(slots=True, eq=False)
class Record:
    ends: int = field(default=0, kw_only=True)  # the tick at which its state ends; 0: it does not age


class Ageing:
    """`now` counts the ticks. `changes` numbers the changes by other hosts, to order them against calls."""

    def __init__(self) -> None:
        self.now = self.changes = self._done = 0
        # Maps a tick to the records that end then, each with its function. `keep` adds or moves a record, and
        # `drop` or `step` removes it.
        self._due = defaultdict[int, dict[Record, Callable[[Any], None]]](dict)

    def keep(self, record: Record, ticks: int, end: Callable[[Any], None]) -> None:
        """Has `end(record)` called after `ticks`, in place of any earlier wish."""
        if (ends := self.now + ticks) != record.ends:
            if record.ends:
                del self._due[record.ends][record]
            record.ends = ends
            self._due[ends][record] = end

    def drop(self, record: Record) -> None:
        if record.ends:
            del self._due[record.ends][record]
            record.ends = 0

    def next_change(self) -> int:
        self.changes += 1
        return self.changes

    def step(self) -> bool:
        """Ends some of the states that are due, and returns whether more may be."""
        for _ in range(_RECORDS_A_STEP):
            if self._done == self.now:
                return False
            if due := self._due[self._done + 1]:
                record, end = due.popitem()
                record.ends = 0
                end(record)
            else:
                self._done += 1
                del self._due[self._done]
        return True
