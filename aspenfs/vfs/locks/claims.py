"""Makes the changes of a job under `aspen lock` or `aspen election` depend on the key of its claim.

A write that waits through an outage may already be proposed, and then only a compare can stop it. So the
command tells its member of the claim before it starts the job (`daemon/mount/claims.py`), and each `JobCheck`
of that job compares the key. As in `jobs.py`, the job is the holder with its descendants and its process
group. Changes that begin after the holder's exit depend on nothing.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from aspenfs.host.processes.callers import Callers
from aspenfs.lru import Lru
from aspenfs.state_machine.types import EQUAL, Compare, compare_create_revision
from aspenfs.vfs.handles import Handle
from aspenfs.vfs.ledger import Tables
from aspenfs.vfs.records import ClaimRecord

_THREADS_MAX: Final = 256


@dataclass(eq=False, slots=True)
class Claim:
    record: ClaimRecord
    is_released: bool = False  # it has lasted to the job's end, so the changes that are left may follow it


class Claims:
    """Records the claims that this host's processes hold."""

    def __init__(self, table: Tables, callers: Callers) -> None:
        self._callers = callers
        # Both map a holder's pid to its claim, from `hold` until `release` or the holder's exit.
        self._records: dict[int, ClaimRecord] = table("jobs.claims")
        self._held = {pid: Claim(record) for pid, record in self._records.items()}
        # Caches `Callers.lineage` by thread and process group, which a later thread will hardly share.
        self._lineages: Lru[tuple[int, int], list[int]] = Lru(_THREADS_MAX)
        # It returns the create revision of a key, or 0 for an absent one. A member sets it.
        self.token_of: Callable[[bytes], int] = lambda _: 0

    def hold(self, pid: int, key: bytes, token: int) -> None:
        if not self._callers.has_ended(pid):  # a hidden process counts as ended
            self._records[pid] = record = ClaimRecord(key, token, self._callers.process_group(pid))
            self._held[pid] = Claim(record)

    def release(self, pid: int) -> None:
        """Frees a job's changes of its claim, unless that is lost."""
        if (claim := self._held.get(pid)) and not self.is_lost(claim):
            claim.is_released = True
            del self._held[pid], self._records[pid]

    def forget_ended(self) -> None:
        """Drops the claims of holders that have exited, before other processes get their pids."""
        for pid in [pid for pid in self._held if not self._callers.is_alive(pid)]:
            del self._held[pid], self._records[pid]

    def of(self, thread: int, handle: Handle | None) -> tuple[Claim, ...]:
        """Returns the claims on which a change by a thread depends, through an open file or without one."""
        if not self._held:
            return ()
        callers = self._callers
        group = callers.process_group(thread)
        if (lineage := self._lineages.get((thread, group))) is None:
            lineage = self._lineages.keep((thread, group), callers.lineage(thread))

        def is_in_job(holder: int, claim: Claim) -> bool:
            # The holder only reports the loss. A refusal would close that log to the calling script too.
            if lineage[:1] == [holder] and handle and handle.target.appends:
                return False
            return holder in lineage or (group != 0 and group == claim.record.group)

        held = self._held.items()
        return tuple(claim for pid, claim in held if is_in_job(pid, claim) and callers.is_alive(pid))

    def is_lost(self, claim: Claim) -> bool:
        return not claim.is_released and self.token_of(claim.record.key) != claim.record.token


def while_held(claims: tuple[Claim, ...]) -> list[Compare]:
    """Returns the compares that hold as long as these claims do."""
    records = (claim.record for claim in claims if not claim.is_released)
    return [compare_create_revision(record.key, EQUAL, record.token) for record in records]
