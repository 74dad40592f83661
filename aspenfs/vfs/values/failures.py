"""Remembers the drafts that were not stored, for fsync(2) and the status. Shells ignore close(2).

If the majority is lost just before the close of `echo x > key`, the shell goes on, but `sync key` fails.
"""

import logging
import os
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.limits import LOST_INODES_MAX
from aspenfs.monitoring import conditions
from aspenfs.seams import Clock
from aspenfs.vfs.ledger import Tables
from aspenfs.vfs.records import LastFailure, decode

log = logging.getLogger(__name__)

_WARNING_NS: Final = 3600 * 10**9
NOT_STORED: Final = "a value that was written to this file has not been stored: write it again"
EMPTY: Final = (
    "it was empty, and its writer may have been killed; to store an empty value, sync the file before "
    "closing it"
)
CUT_LINE: Final = "its last line had no newline and was dropped, since its writer failed or could not be seen"


class Failures:
    """The failures of one mount. They are in the ledger, so the daemon's successor reports them too."""

    def __init__(self, table: Tables, clock: Clock) -> None:
        # `_facts` has the count of failures and a description of the last one, which `publish` replaces.
        self._clock = clock
        self._facts = table("values.failures")
        # Maps an inode whose draft was not stored to whether that stops a rename. An entry goes when fsync(2)
        # reports it, when a later draft is stored, or as the oldest beyond LOST_INODES_MAX.
        self.inodes: dict[int, bool] = table("values.failed")

    def note(self, inode: int, *, stops_rename: bool = True) -> None:
        self.inodes[inode] = stops_rename or self.inodes.get(inode, False)
        if len(self.inodes) > LOST_INODES_MAX:
            del self.inodes[next(iter(self.inodes))]

    def publish(self, tree: str, label: str, uid: int, error: errors.AspenError) -> None:
        """Shows a failure in the log and the status. Every user can read the status, so it gets no name.
        The text of the error might quote a secret.
        """
        is_empty = error.reason == Reason.EMPTY_VALUE
        is_cut = error.reason == Reason.CUT_LINE
        self._facts["is cut"] = is_cut
        cause = str(error) if is_empty or is_cut else f"{type(error).__name__}: {os.strerror(error.errno)}"
        log.warning("a written value may not have been stored: %s/%s uid=%d: %s", tree, label, uid, cause)
        self._facts["last"] = LastFailure(self._clock.time_ns(), tree, uid, error.errno)
        self._facts.update(
            {"count": self._facts.get("count", 0) + 1, "is unreported": True, "is empty": is_empty}
        )

    def check(self, inode: int) -> None:
        if inode in self.inodes:
            raise errors.Lost(NOT_STORED)

    def raise_unreported(self) -> None:
        """For `aspen sync`: raises Lost once after a failure."""
        if self._facts.pop("is unreported", False):
            raise errors.Lost(
                "a value or message was not stored when its file was closed: see `aspen status` for the cause"
            )

    def warnings(self) -> list[conditions.Finding]:
        """Returns a cause and advice, for an hour after a failure."""
        last = decode(LastFailure, self._facts["last"]) if "last" in self._facts else None
        if last is None or self._clock.time_ns() - last.time_ns > _WARNING_NS:
            return []
        ago_s = max(0, self._clock.time_ns() - last.time_ns) // 10**9
        why = EMPTY if self._facts.get("is empty") else os.strerror(last.errno)
        why = CUT_LINE if self._facts.get("is cut") else why
        cause = (
            f"storing a file of {last.tree}/ for uid {last.uid} failed after its last write, {ago_s} s ago: "
            f"{why} ({self._facts.get('count', 1)} in all)"
        )
        how = "store it with `aspen secrets put`" if self._facts.get("is empty") else "write it again"
        return [
            conditions.VALUE_NOT_STORED(
                cause,
                f"check it and {how}; daemon.log has the times, and on a member the names of keys; "
                "this warning clears after an hour",
            )
        ]
