"""Notices the times in which the cluster had no leader, and keeps them over restarts (`kv/outages.py`).

A node cannot tell at once whether the cluster has no leader or only it is cut off. So it records the time,
and decides when it has a leader again: if it leads, or has voted in a new term, an election ended the outage.
Otherwise the others went on without it, and the record is dropped.
"""

import json
import logging
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.kv.engine import Engine
from aspenfs.limits import ELECTION_TICKS, TICK_MS

logger = logging.getLogger(__name__)

FILE_NAME: Final = "outages.json"
_UNNOTICED_NS: Final = ELECTION_TICKS * TICK_MS * 10**6  # at least, before a node gives up on its leader
_FROZEN_NS: Final = 2 * 10**9  # between two looks: the process did not run
_LEAP_NS: Final = 10**9  # of log time beyond this node's own clock
_SETTLED_NS: Final = 3 * 10**9  # with a leader; until then a thawed node may believe in a deposed one


class Sight(NamedTuple):
    """What a node sees of the leadership. `running_ns` is a monotonic clock of the event loop."""

    running_ns: int
    term: int
    has_leader: bool
    is_leading: bool
    has_voted: bool


class _Look(NamedTuple):
    sight: Sight
    log_ns: int
    boot_ns: int


class _Doubt(NamedTuple):
    """Outages from `start_ns` on are not confirmed yet. `term` is the one before them."""

    start_ns: int
    end_ns: int
    term: int


class OutageWatch:
    def __init__(self, engine: Engine, directory: Path) -> None:
        self._engine, self._outages, self._path = engine, engine.log_clock.outages, directory / FILE_NAME
        self._last: _Look | None = None
        self._doubt: _Doubt | None = None
        self._saved = self._load()

    def look(self, sight: Sight) -> None:
        """To be called a few times a second, and before leases are ended."""
        clock = self._engine.log_clock
        if not clock.has_begun:
            return  # reading it would begin it by this node's wall clock, which may be wrong
        log_ns, boot_ns = clock.now_ns(), clock.boot_ns()
        last, self._last = self._last, _Look(sight, log_ns, boot_ns)
        if last is None:
            self._outages.keep_between(0, log_ns)
            if clock.downtime_ns:  # it lasts until this node serves clients
                self._outages.add(clock.downtime_ns, log_ns)
            self._save()
            return
        elapsed_ns = boot_ns - last.boot_ns
        was_frozen = min(elapsed_ns, sight.running_ns - last.sight.running_ns) > _FROZEN_NS
        if was_frozen or not (sight.has_leader and last.sight.has_leader):
            is_first = last.sight.has_leader and not was_frozen
            self._suspect(log_ns - elapsed_ns - is_first * _UNNOTICED_NS, log_ns, last.sight.term)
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
        self._outages.add(start_ns, end_ns)
        self._doubt = (self._doubt or _Doubt(start_ns, end_ns, term))._replace(end_ns=end_ns)

    def _load(self) -> list[tuple[int, int]]:
        """A file that is missing or damaged costs the leases only what they would have gained."""
        with suppress(OSError, ValueError, TypeError, OverflowError):
            saved = [(int(first), int(last)) for first, last in json.loads(self._path.read_bytes())]
            for interval in saved:
                self._outages.add(*interval)
            return saved
        return []

    def _save(self) -> None:
        """Keeps the outages that concern a user's lease. Without a sync, since a loss does little harm."""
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
