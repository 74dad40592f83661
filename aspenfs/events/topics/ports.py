"""What topics need of the node that they run on. The daemon and the simulator each provide it."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Protocol

from aspenfs.kv.types import Compare, Operation, TxnResult
from aspenfs.kv.watch import Signal

Done = Callable[[Any], object]  # gets a result or an exception, once; must not raise


class Host(Protocol):
    def event(self) -> Signal: ...

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Runs `work` beside the caller, whose cancellation does not end it."""

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        """Returns when the signal is set or the time is over."""

    def leader(self) -> int:
        """The node that leads as far as this one knows; 0 if none."""

    async def send(self, node: int, envelope: Any) -> Any:
        """What `Sequencer.submit` returns or raises on another node. PeerUnreachable after a few seconds."""

    def start_send(self, node: int, envelope: Any, done: Done) -> bool:
        """`send` without a task. False, and no effect, if it would have to wait before it sends."""

    def start_txn(self, compares: Sequence[Compare], then: Sequence[Operation], done: Done) -> bool:
        """Commits a transaction without a task. False, and no effect, if that is not possible now."""

    async def announce(self, node: int, waiters: Sequence[Any]) -> None:
        """Calls `Waitlist.replace` for this node on another node. PeerUnreachable after a few seconds."""


class Chunks(Protocol):
    def put(self, data: bytes) -> bytes:
        """Stores a chunk on this node and keeps it until `release`; its digest."""

    def release(self, digests: Sequence[bytes]) -> None: ...

    async def read(self, digest: bytes, offset: int, size: int) -> bytes: ...

    async def txn(
        self, compares: Sequence[Compare], then: Sequence[Operation], named: Mapping[bytes, int]
    ) -> TxnResult:
        """A transaction that also changes the reference counts of chunks by `named`."""
