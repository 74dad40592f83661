"""MemoryStore: the Store port in one process, in memory, every transaction committed at once.

For tests and simulation. It passes the same conformance suite as the stores with a log.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import cast

from aspenfs import errors
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine import commands
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.history.attribution import Writer
from aspenfs.state_machine.history.forgetting import Forgotten
from aspenfs.state_machine.history.history_size import HISTORY_BYTES_MAX
from aspenfs.state_machine.levels import ERASED_VERSIONS, SPARED_VALUES, was_in_force
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.schema import PLAIN_ROWS
from aspenfs.state_machine.speculative.group_queue import ProposalPort
from aspenfs.state_machine.speculative.writes import SpeculativeWrites
from aspenfs.state_machine.state import Listable, Outcome
from aspenfs.state_machine.store import Dedup, Observer
from aspenfs.state_machine.types import Compare, Operation, Record, TxnResult
from aspenfs.state_machine.watch import Signal, Watcher

Journal = Callable[[int, bytes], None]


class _NullProposalPort:
    """The part of `ProposalPort` that a single node uses. Such a node never begins a writer epoch."""

    alone = True

    def check(self, operations: Sequence[Operation]) -> None:
        """Accepts all operations."""


class MemoryStore:
    """A Store in memory, without a log.

    `event_factory` creates one-shot events for the caller's loop (trio.Event). `journal`, if given, is called
    with the index and bytes of each entry before it is accepted.
    """

    node_id = 1
    alone = is_only_member = True

    def __init__(
        self,
        clock: Clock,
        entropy: Entropy,
        event_factory: Callable[[], Signal],
        journal: Journal | None = None,
    ) -> None:
        self.state = MemoryState()
        self.engine = Engine(self.state, clock, entropy, event_factory)
        self.ahead = SpeculativeWrites(
            self.engine,
            self.node_id,
            clock,
            event_factory,
            cast(ProposalPort, _NullProposalPort()),
            PLAIN_ROWS,
        )
        self._journal = journal
        self.get = self.engine.get
        self.range = self.engine.range
        self.page = self.engine.page
        self.last_values = self.engine.last_values
        self.first_with_history = self.engine.first_with_history
        self.past_values = self.engine.past_values
        self.departure = self.engine.departure

    @property
    def revision(self) -> int:
        return self.engine.revision

    @property
    def replay_floor(self) -> int:
        return self.engine.revision  # a restart replays nothing

    @property
    def level(self) -> int:
        return self.engine.level

    @property
    def level_changed(self) -> list[Callable[[], object]]:
        return self.engine.level_changed

    def name_writers_by(self, complete: Callable[[Writer], Writer]) -> None:
        self.engine.name_writers_by(complete)

    def current_writer(self) -> Writer | None:
        return self.engine.current_writer()

    def all_rows(self) -> Listable:
        return self.engine.overlay

    def had_level(self, level: int, revision: int) -> bool:
        return was_in_force(self.engine.overlay, level, revision)

    async def require_level(self, level: int) -> None:
        if level > self.level:
            self._run_command(self.engine.level_command(level))

    def heads(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        return self.engine.heads(start, end)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        return self.engine.scan(start, end)

    async def txn(
        self,
        compares: Sequence[Compare],
        then: Sequence[Operation],
        else_: Sequence[Operation] = (),
        *,
        dedup: Dedup | None = None,
        origin: object = None,
    ) -> TxnResult:
        command, encoded = self.engine.txn_command(compares, then, else_, dedup)
        result = self._run(command, encoded, origin).result
        assert isinstance(result, TxnResult)
        return result

    async def committed(self, revision: int | None = None) -> int:
        return await self.engine.committed(revision)

    def observe(self, observer: Observer, keyspaces: Collection[bytes] = ()) -> Callable[[], None]:
        return self.engine.observe(observer, keyspaces)

    def watch(self, start: bytes, end: bytes, *, from_revision: int | None = None) -> Watcher:
        return self.engine.watch(start, end, from_revision=from_revision)

    async def lease_grant(self, ttl_ms: int, lease: int = 0) -> int:
        return self._run_for_integer(self.engine.grant_command(ttl_ms, lease))

    async def lease_keepalive(self, lease: int) -> int:
        return self._run_for_integer(self.engine.keepalive_command(lease))

    async def lease_revoke(self, lease: int) -> None:
        self._run_command(self.engine.revoke_command(lease))

    def leases(self, *, of_users: bool = False) -> list[tuple[int, int, int]]:
        return self.engine.leases(of_users=of_users)

    async def compact(self, revision: int) -> None:
        self._repeat(self.engine.compact_command(revision))

    async def erase_history(self, start: bytes, end: bytes) -> None:
        await self.require_level(SPARED_VALUES)
        for _ in range(2):  # the values that the newest revision has replaced can only go after another
            self._repeat(self.engine.spare_command(self.revision, HISTORY_BYTES_MAX))
        self._repeat(self.engine.erase_command(start, end))

    async def forget(self, versions: Sequence[Forgotten]) -> None:
        await self.require_level(ERASED_VERSIONS)
        self._run_command(self.engine.forget_command(versions))

    @property
    def abandoned_total(self) -> int:
        return 0

    def is_current(self, inodes: Collection[int] | None = None) -> bool:
        return True

    async def barrier(self, inodes: Collection[int] | None = None) -> int:
        return self.engine.revision

    # --- not of the port ---
    async def expire_leases(self) -> None:
        """Ends the expired leases, as a real node does periodically."""
        command = self.engine.expire_command()
        if command is not None:
            self._run_command(command)

    def close(self) -> None:
        """Ends watches and waits with Closed."""
        self.engine.close(errors.Closed("the store is closed"))

    def _repeat(self, command: Command) -> None:
        """Runs a command that works in steps again and again, until its result is 0."""
        while self._run_for_integer(command):
            pass

    def _run_for_integer(self, command: Command) -> int:
        result = self._run_command(command).result
        assert isinstance(result, int)
        return result

    def _run_command(self, command: Command) -> Outcome:
        return self._run(command, commands.encode(command), None)

    def _run(self, command: Command, encoded: bytes, origin: object) -> Outcome:
        engine = self.engine
        index, outcome = engine.prepare(command)
        if isinstance(outcome.result, errors.AspenError):
            raise outcome.result
        if self._journal is not None:
            self._journal(index, encoded)
        engine.accept(index, outcome, origin)
        engine.committed_to(index)
        self.state.apply(engine.overlay.pending(index))
        engine.overlay.evict(index)
        return outcome
