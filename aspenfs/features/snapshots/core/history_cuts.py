"""The record of what the history of files has lost before its time, which all members read.

v/l    msgpack of the last `Cut`
"""

from enum import StrEnum
from typing import NamedTuple

import msgpack

from aspenfs.state_machine.history.snapshots import HISTORY_CUT
from aspenfs.state_machine.types import RowLookup


class Cause(StrEnum):
    BUDGET = "budget"
    ROWS = "rows"  # the part of the budget that the state database may take
    DISK = "disk"


class Cut(NamedTuple):
    """The last deletion for lack of space. Versions in exempt directories count only in the two sizes."""

    bytes: int = 0  # that it has deleted
    until_s: int = 0  # the history is complete from this time on
    revision: int = 0  # of the survey that has set `until_s`
    cause: str = ""
    owner: int | None = None  # who has lost most then; None if only moments went
    former_bytes: int = 0  # the size of the history before it
    last_deleted: int = 0  # the revision of the newest moment that any cut has deleted


def last_cut(rows: RowLookup) -> Cut:
    row = rows.get(HISTORY_CUT)
    return Cut() if row is None else Cut(*msgpack.unpackb(row.value)[: len(Cut._fields)])
