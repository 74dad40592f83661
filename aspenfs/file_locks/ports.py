"""What locks need of a node: its store, its session, and the writes that they must wait for. The feature
files/ implements these ports, since its writes are the ones that return before their commit.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final, Protocol

from aspenfs import errors
from aspenfs.file_locks.fences import Fences
from aspenfs.file_locks.parking import QuorumAge
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Compare, Operation, TxnResult
from aspenfs.vfs.ledger import Tables
from aspenfs.vfs.tasks import Tasks

# The holder of a delegation gets these requests.
RECALL_LOCKS: Final = "delegation.recall_locks"  # the body is the number of a file
LIST_LOCKS: Final = "delegation.list_locks"  # the answer is a list of files, each with a lock row
# The holder gives these answers.
FAILED, BUSY, DONE = range(3)
# Nothing is wrong with the request: this node reaches no majority, or its disk is full.
TRANSIENT: Final = (errors.ClusterError, errors.StoreError, errors.NoSpace)


class LockHost(Protocol):
    """`Volume` implements and describes it."""

    store: Store
    tasks: Tasks | None
    table: Tables
    fences: Fences
    quorum: QuorumAge
    now: Callable[[], int]
    monotonic_ns: Callable[[], int]
    is_member: Callable[[int], bool]

    async def ask_holder(self, holder: int, kind: str, body: object) -> Any: ...
    def is_under_way(self, ino: int) -> bool: ...
    def txn(self, compares: Sequence[Compare], then: Sequence[Operation]) -> Awaitable[TxnResult]: ...


class LockSession(Protocol):
    """`MountSession` implements and describes it."""

    created: int

    @property
    def is_ours(self) -> Compare: ...
    def is_oldest(self) -> bool: ...
