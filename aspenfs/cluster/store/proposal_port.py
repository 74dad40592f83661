"""The `ProposalPort` of a real node, which connects speculative writes to its writer and a trio nursery.

What is accepted ahead of the log, and when it is proposed, is decided in
`state_machine/speculative/writes.py`.
"""

from collections.abc import Awaitable, Callable

import trio

from aspenfs.cluster.consensus.driver import Consensus
from aspenfs.cluster.store.writer import CommandWriter
from aspenfs.state_machine.schema import RowSchema
from aspenfs.state_machine.watch import Signal


class NodeProposalPort:
    def __init__(self, consensus: Consensus, writer: CommandWriter, schema: RowSchema) -> None:
        self._consensus = consensus
        self._nursery: trio.Nursery
        self.check = writer.check
        self.prepare = writer.prepare
        self.propose = writer.submit
        self.is_prepared = writer.is_prepared
        self.chunk_bytes = schema.chunk_bytes

    def start(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    @property
    def alone(self) -> bool:
        return self._consensus.replica.alone

    @property
    def has_leader(self) -> bool:
        return bool(self._consensus.leader)

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        self._nursery.start_soon(work)

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        with trio.move_on_after(timeout_s):
            await signal.wait()
