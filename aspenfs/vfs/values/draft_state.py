"""The states of an open file's draft, which decide whether its close stores anything.

`echo x > key` goes from UNWRITTEN to WRITTEN, and back when its close has stored the draft. If the shell is
killed before that, the draft is ABANDONED, and the key keeps its value. `writer.py` causes the events.

A draft outlasts an absence of its host, unless its user loses a lock or a call that changes or stores it
times out (`locks/host_locks.py`). A written key makes such a call by itself, after a second. The draft has
then FAILED: its bytes are dropped, and write(2), fsync(2) and close(2) get the error.
"""

from enum import Enum, auto
from typing import Final, Literal


class DraftState(Enum):
    UNWRITTEN = auto()  # there is no draft, or a mere truncation or creation, which yields to other writers
    WRITTEN = auto()  # it has bytes to store; a key's timer runs
    ABANDONED = auto()  # its writer was killed or may have been, or its open was interrupted
    FAILED = auto()  # it was refused, and later writes would leave a gap
    EDIT_FAILED = auto()  # it was refused, but began with a key's stored value, which is still whole
    EDIT_REPORTED = auto()  # the program has had that error, and may start again under a new exclusive lock


UNWRITTEN, WRITTEN, ABANDONED, FAILED, EDIT_FAILED, EDIT_REPORTED = DraftState
DraftEvent = Literal["empty", "write", "end", "abandon", "sync", "fail", "fail edit", "report", "lock"]

# Maps each event to the states in which it may happen, and the next state.
TRANSITIONS: Final[dict[DraftEvent, tuple[tuple[DraftState, ...], DraftState]]] = {
    "empty": (tuple(DraftState), UNWRITTEN),  # O_TRUNC, or ftruncate(2) to 0
    "write": ((UNWRITTEN, ABANDONED), WRITTEN),
    "end": ((WRITTEN,), UNWRITTEN),  # it is stored, or a secret's tree has refused it
    "abandon": ((UNWRITTEN, WRITTEN, ABANDONED), ABANDONED),
    "sync": ((ABANDONED,), UNWRITTEN),  # a surviving process has it stored all the same
    "fail": (tuple(DraftState), FAILED),
    "fail edit": (tuple(DraftState), EDIT_FAILED),
    "report": ((EDIT_FAILED,), EDIT_REPORTED),
    "lock": ((EDIT_REPORTED,), UNWRITTEN),
}
