"""The interfaces that topics need from the node that they run on. The daemon and the simulator each implement
them.
"""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Protocol

from aspenfs.state_machine.types import Compare, Operation
from aspenfs.state_machine.watch import Signal

Done = Callable[[Any], object]  # gets a result or an exception, once; must not raise


class TopicHost(Protocol):
    def event(self) -> Signal: ...

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Runs `work` in a background task, which the caller's cancellation does not end."""

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        """Waits until the signal is set, or for `timeout_s` at most."""

    def leader(self) -> int:
        """Returns the id of the leader as far as this node knows, or 0 if there is none."""

    async def send(self, node: int, envelope: Any) -> Any:
        """Calls `Sequencer.submit` on another node, and returns its result or raises its error.

        Raises PeerUnreachable after a few seconds without a reply.
        """

    def start_send(self, node: int, envelope: Any, done: Done) -> bool:
        """Starts `send` without a task; `done` gets the outcome. Returns False, without effect, if it cannot
        send at once.
        """

    def start_txn(self, compares: Sequence[Compare], then: Sequence[Operation], done: Done) -> bool:
        """Starts a transaction without a task; `done` gets the outcome. Returns False, without effect, if
        that is not possible now.
        """

    async def announce(self, node: int, waiters: Sequence[Any]) -> None:
        """Sends this node's waiting consumers to `Waitlist.replace` on another node.

        Raises PeerUnreachable after a few seconds without a reply.
        """
