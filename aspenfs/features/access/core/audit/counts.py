"""Records requests that come by the million, such as a queue's receipts and verdicts, as counts.

A caller's first request to a path is recorded at once, so that no crash hides who has had access. The
following ones become one record for each PERIOD_S, with `count` and `first_time`. A refusal is never counted.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.audit.names import OK
from aspenfs.features.access.core.audit.records import Audit, AuditRecord
from aspenfs.seams import Clock

PERIOD_S: Final = 600  # a crash loses the counts of this time
_TALLIES_MAX: Final = 16_384  # beyond it, further callers are recorded singly


@dataclass(slots=True)
class _Tally:
    """The requests that are in no record yet. `revision` is that of the last one."""

    count: int = 0
    first_ns: int = 0
    revision: int = 0


class RequestCounts:
    """An `Audit` that counts repeated successes, and passes all else on to `trail`."""

    place: Final = ""

    def __init__(self, trail: Audit, clock: Clock) -> None:
        self._trail = trail
        self._clock = clock
        # By a record without its revision, from a first request until the end of an idle period.
        self._tallies: dict[AuditRecord, _Tally] = {}

    def check_room(self) -> None:
        """Does nothing: a count needs no room, so the running workers can drain a queue on a full disk."""

    def write(self, access: AuditRecord) -> None:
        same = access._replace(revision=0)
        if tally := self._tallies.get(same):
            tally.count += 1
            tally.first_ns = tally.first_ns or self._clock.time_ns()
            tally.revision = access.revision
            return
        self._trail.check_room()
        self._trail.write(access)
        if access.result == OK and len(self._tallies) < _TALLIES_MAX:
            self._tallies[same] = _Tally()

    def flush(self) -> None:
        """Records the counts. Those for which the trail has no room wait for the next call."""
        with suppress(errors.NoSpace, errors.Unavailable):  # the status reports a full trail
            for access, tally in list(self._tallies.items()):
                if not tally.count:
                    del self._tallies[access]
                    continue
                self._trail.check_room()
                self._trail.write(
                    access._replace(revision=tally.revision, repeats=tally.count, first_ns=tally.first_ns)
                )
                self._tallies[access] = _Tally()

    def close(self) -> None:
        """Records the counts and forgets the callers, whose paths refer to a key of the unsealed node."""
        self.flush()
        self._tallies.clear()
