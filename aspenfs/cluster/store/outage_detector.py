"""Detects the intervals in which the cluster had no leader, and saves them across restarts
(`state_machine/clocks/outages.py`).

A node cannot know at once whether the cluster has no leader, or whether it is merely cut off. So it records
the interval, and decides when it has a leader again. If it leads, or has voted in a new term, an election
ended a real outage. Otherwise the cluster continued without it, and the interval is dropped.
"""

import json
import logging
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.limits import ELECTION_TICKS, TICK_MS
from aspenfs.state_machine.engine import Engine

logger = logging.getLogger(__name__)

FILE_NAME: Final = "outages.json"
_UNNOTICED_NS: Final = ELECTION_TICKS * TICK_MS * 10**6  # at least, before a node gives up on its leader
_FROZEN_NS: Final = 2 * 10**9  # a longer gap between two samples means that the process did not run
_LEAP_NS: Final = 10**9  # a jump of log time by this much more than the local clock indicates an outage
_SETTLED_NS: Final = 3 * 10**9  # before deciding; until then a thawed node may follow a deposed leader


class LeadershipSample(NamedTuple):
    """A node's view of the leadership at one moment. `running_ns` is the event loop's monotonic clock."""

    running_ns: int
    term: int
    has_leader: bool
    is_leading: bool
    has_voted: bool


class _TimedSample(NamedTuple):
    sight: LeadershipSample
    log_ns: int
    boot_ns: int


class _SuspectedOutage(NamedTuple):
    """The outages from `start_ns` on, which are not confirmed yet. `term` is the Raft term before them."""

    start_ns: int
    end_ns: int
    term: int


class OutageDetector:
    def __init__(self, engine: Engine, directory: Path) -> None:
        self._engine = engine
        self._outages = engine.log_clock.outages
        self._path = directory / FILE_NAME
        self._last: _TimedSample | None = None
        self._doubt: _SuspectedOutage | None = None
        self._saved = self._load()

    def look(self, sight: LeadershipSample) -> None:
        """Updates the outages from a new sample. Call it a few times a second, and before expiring leases."""
        clock = self._engine.log_clock
        if not clock.has_begun:
            return  # reading log time would start it from this node's wall clock, which may be wrong
        log_ns = clock.now_ns()
        boot_ns = clock.boot_ns()
        last, self._last = self._last, _TimedSample(sight, log_ns, boot_ns)
        if last is None:
            self._outages.keep_between(0, log_ns)
            if clock.downtime_ns:  # it lasts until this node serves clients
                self._outages.add(clock.downtime_ns, log_ns)
            self._save()
            return
        elapsed_ns = boot_ns - last.boot_ns
        was_frozen = min(elapsed_ns, sight.running_ns - last.sight.running_ns) > _FROZEN_NS
        if was_frozen or not (sight.has_leader and last.sight.has_leader):
            # At the first sample without a leader, the leader has been gone for an election timeout.
            is_first = last.sight.has_leader and not was_frozen
            unnoticed_ns = _UNNOTICED_NS if is_first else 0
            self._suspect(log_ns - elapsed_ns - unnoticed_ns, log_ns, last.sight.term)
        is_new_term = self._doubt is not None and sight.term != self._doubt.term
        has_elected = sight.is_leading or (sight.has_voted and is_new_term)
        if has_elected and log_ns - last.log_ns - elapsed_ns > _LEAP_NS:
            # This node was restarted, and one whose clock ran through the outage has stamped an entry.
            self._suspect(last.log_ns, log_ns, last.sight.term)
        if self._doubt is not None and log_ns - self._doubt.end_ns > _SETTLED_NS:
            if not has_elected:
                self._engine.forget_outages(self._doubt.start_ns)
            self._doubt = None
            self._save()

    def _suspect(self, start_ns: int, end_ns: int, term: int) -> None:
        """Records an outage provisionally; `look` confirms or drops it once a leader has settled."""
        self._outages.add(start_ns, end_ns)
        self._doubt = (self._doubt or _SuspectedOutage(start_ns, end_ns, term))._replace(end_ns=end_ns)

    def _load(self) -> list[tuple[int, int]]:
        """Loads the saved outages. A missing or damaged file is ignored: leases then only lose their
        extension.
        """
        with suppress(OSError, ValueError, TypeError, OverflowError):
            saved = [(int(first), int(last)) for first, last in json.loads(self._path.read_bytes())]
            for interval in saved:
                self._outages.add(*interval)
            return saved
        return []

    def _save(self) -> None:
        """Saves the outages that affect a user's lease. It does not sync, since losing them does
        little harm.
        """
        if not any(self._outages) and not self._saved:
            return
        since_ns = self._engine.oldest_renewal_ns()
        concerning = [(first, last) for first, last in self._outages if since_ns < last]
        if concerning != self._saved:
            draft = self._path.with_suffix(".new")
            try:
                draft.write_text(json.dumps(concerning))
                draft.replace(self._path)
                self._saved = concerning
            except OSError as error:
                logger.info("%s is not saved: %s", self._path, error)
