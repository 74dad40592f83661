"""*Patience*: whether a task's waits for a quorum outlast an outage, as with the mount option `hard`.

No system call is ever repeated for that: only the wait that has timed out begins again, where that is safe.
The tasks that a request starts inherit its patience, since they write what it has buffered. Commands, HTTP
requests and clients' calls have none. The write-back of mapped pages has it on every mount
(`fuse/write_backs.py`).
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Final, NamedTuple


class Patience(NamedTuple):
    """Two tests, which run after each timeout. `lasts` may run outside a task, and never becomes true again:
    a proposal that it has given up may still take effect, and must not be made anew.
    """

    lasts: Callable[[], bool]  # whether the mount is still served
    is_awaited: Callable[[], bool]  # whether the current task's caller is still there


_NONE: Final = Patience(lambda: False, lambda: False)
PATIENCE: Final = ContextVar("patience", default=_NONE)


def is_patient() -> bool:
    """Whether the current task goes on waiting for a quorum after a timeout."""
    patience = PATIENCE.get()
    return patience.lasts() and patience.is_awaited()
