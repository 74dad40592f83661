"""Combines the request batches of all nodes into transactions, and commits one transaction at a time.

Every node has a sequencer, but only the leader's receives batches, so that no two compete. That is for speed
only: each transaction compares the clock row, so two sequencers at once are safe. The results of a batch are
stored with its changes, and a repeated batch gets the stored results (docs/dev/design/events.md).
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.topics.core import requests, rows
from aspenfs.features.topics.core.pending_txn import PendingTxn
from aspenfs.features.topics.core.ports import Done, TopicHost
from aspenfs.features.topics.core.waitlist import Waitlist
from aspenfs.seams import Clock
from aspenfs.state_machine import levels
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Operation, RowReader
from aspenfs.state_machine.watch import Signal

_RETRIES_MAX: Final = 15  # of a transaction whose compare fails
_SUPERSEDED: Final = "the request was superseded by a newer batch from the same node"
GATHER_NS_MAX: Final = 10_000_000  # the longest wait of a batching client or the sequencer for more requests


class RequestBatch(NamedTuple):
    """A batch of one node's requests.

    It takes effect only if exactly `serial` batches of that node have done so before.
    """

    node: int
    serial: int
    id: bytes
    requests: Sequence[Sequence[Any]]


class BatchReply(NamedTuple):
    """The sequencer's reply to a batch. `serial` is the number for the node's next batch.

    `results` has ("", value) or (error name, message) for the first requests, perhaps for none. The remaining
    requests have had no effect.
    """

    serial: int
    results: Sequence[tuple[str, Any]]


class Promise:
    """A future: one task sets the outcome with `resolve`, and another awaits it with `outcome`."""

    __slots__ = ("_outcome", "_signal")

    def __init__(self, signal: Signal) -> None:
        self._signal = signal
        self._outcome: Any = None

    def resolve(self, outcome: Any) -> None:
        self._outcome = outcome
        self._signal.set()

    async def outcome(self) -> Any:
        await self._signal.wait()
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome


class LogTime:
    """The clock of topics: the time in the clock row, continued by this node's boot clock.

    It never uses a wall clock.
    """

    def __init__(self, state: RowReader, clock: Clock) -> None:
        self._state = state
        self._clock = clock
        self._ahead_ms = -(clock.monotonic_ns() // 1_000_000)  # log time minus the boot clock
        self._written_ms = 0  # the row's time at the last `now_ms`
        self._ticked_ms = -self._ahead_ms  # the boot clock at the last `tick`

    def tick(self, *, has_leader: bool) -> None:
        """Pauses log time while there is no leader. Call it periodically.

        Consumers cannot extend their deadlines without a leader, so these must not expire.
        """
        boot_ms = self._clock.monotonic_ns() // 1_000_000
        if not has_leader:
            self._ahead_ms -= boot_ms - self._ticked_ms
        self._ticked_ms = boot_ms

    def written_ms(self) -> int:
        row = self._state.get(rows.CLOCK)
        return int(rows.unpack(row.value)[0]) if row else 0

    def now_ms(self, *, leads: bool = True) -> int:
        """Returns the current log time.

        A node that does not lead adopts each new time in the row, even one earlier than its own.
        """
        boot_ms = self._clock.monotonic_ns() // 1_000_000
        written_ms = self.written_ms()
        is_row_ahead = written_ms > boot_ms + self._ahead_ms
        has_leader_written = written_ms != self._written_ms and not leads
        if not written_ms or is_row_ahead or has_leader_written:
            self._ahead_ms = max(written_ms, 1) - boot_ms
        self._written_ms = written_ms
        return boot_ms + self._ahead_ms


class Sequencer:
    """Evaluates the batches that reach this node, and commits their changes."""

    def __init__(
        self,
        store: Store,
        chunks: RefcountedChunks,
        clock: Clock,
        host: TopicHost,
        is_disk_full: Callable[[], bool] = lambda: False,
    ) -> None:
        self._is_disk_full = is_disk_full
        self._store = store
        self._chunks = chunks
        self._clock = clock
        self._host = host
        self.time = LogTime(store, clock)
        # By node, its newest batch that is not evaluated yet, and the callback for the reply.
        self._waiting: dict[int, tuple[RequestBatch, Done]] = {}
        self.waitlist = Waitlist(clock)
        self._is_running = False
        self._expected: set[int] = set()  # busy nodes that have their reply and have sent nothing since
        self._gathered = host.event()
        self.transactions = self.conflicts = 0

    def may_park(self) -> bool:
        """Whether waiting jobs may get rows of their own.

        A full disk admits any transaction that deletes a row, so its refusals alone would not stop parking.
        """
        return self._store.level >= levels.QUEUES and not self._is_disk_full()

    async def submit(self, fields: Sequence[Any]) -> BatchReply:
        """Evaluates a batch, and returns the reply after the commit. Repeat it after a ClusterError."""
        promise = Promise(self._host.event())
        self.post(fields, promise.resolve)
        reply: BatchReply = await promise.outcome()
        return reply

    def post(self, fields: Sequence[Any], done: Done) -> None:
        """Queues a batch like `submit`, but passes the outcome to `done`, so the caller needs no task."""
        envelope = RequestBatch(*fields)
        if self.start(envelope, done):
            return
        self._expected.discard(envelope.node)
        if not self._expected:
            self._gathered.set()
        former = self._waiting.get(envelope.node)
        self._waiting[envelope.node] = (envelope, done)
        if former:
            _, former_done = former
            former_done(errors.OutcomeUnknown(_SUPERSEDED))
        self._resume()

    def _resume(self) -> None:
        if self._waiting and not self._is_running:
            self._is_running = True
            self._host.spawn(self._run)

    def start(self, envelope: RequestBatch, done: Done) -> bool:
        """Proposes a batch of one request at once, which saves a task.

        Returns False, without effect, if that is not possible.
        """

        def ended(result: Any) -> None:
            self._is_running = False
            if isinstance(result, errors.ClusterError):
                done(result)
            elif not isinstance(result, Exception) and result.succeeded:
                self.transactions += 1
                done(replies[0])
            elif envelope.node in self._waiting:
                done(errors.OutcomeUnknown(_SUPERSEDED))
            else:
                self._waiting[envelope.node] = envelope, done  # `_commit` drafts it again
            self._resume()

        if self._is_running or self._waiting or len(envelope.requests) != 1 or self._store.alone:
            return False
        self._is_running = True
        with suppress(Exception):  # `_commit` meets the error again, and reports it
            txn, replies = self._draft([envelope], 1)
            if not txn.chunks and self._host.start_txn(*txn.transaction(), ended):
                self.waitlist.remove(txn.served)
                return True
        self._is_running = False
        return False

    async def _run(self) -> None:
        try:
            while self._waiting:
                waiting = list(self._waiting.values())
                self._waiting = {}
                began_ns = self._clock.monotonic_ns()
                self._expected = {envelope.node for envelope, _ in waiting if len(envelope.requests) > 2}
                while waiting:
                    outcomes: Sequence[object]
                    try:
                        outcomes = await self._commit([envelope for envelope, _ in waiting])
                    except Exception as error:  # each caller raises it, and logs it if it is a bug
                        outcomes = [error] * len(waiting)
                    for outcome in outcomes:
                        _, done = waiting.pop(0)
                        done(outcome)
                await self._gather(self._clock.monotonic_ns() - began_ns)
        finally:
            self._is_running = False

    async def _gather(self, commit_ns: int) -> None:
        """Waits briefly for the next batches of the busy nodes.

        Otherwise the nodes take turns, and each batch waits for the commit of another before its own.
        """
        if self._expected:
            self._gathered = self._host.event()
            await self._host.wait(self._gathered, min(2 * commit_ns, GATHER_NS_MAX) / 1e9)

    async def _commit(self, envelopes: Sequence[RequestBatch]) -> list[BatchReply]:
        """Commits as many of the batches as fit into one transaction. Returns their replies.

        On a full disk it evaluates them again with `no_space`, so that only the requests that need room fail.
        If the transaction is too large, it tries again with half of the requests.
        """
        limit = sum(len(envelope.requests) for envelope in envelopes)
        no_space = ""
        leases_ahead = True
        retry = Retry("another node sequences the requests of topics", _RETRIES_MAX, errors.OutcomeUnknown)
        while True:
            txn, replies = self._draft(envelopes, limit, no_space, leases_ahead=leases_ahead)
            self.waitlist.remove(txn.served)  # before the commit, whose outcome may stay unknown
            compares, operations = txn.transaction()
            if no_space and _only_refuses(replies, operations):
                raise errors.NoSpace(no_space)  # the rest of the log's space is for draining and deleting
            try:
                result = await self._chunks.txn(compares, operations, txn.chunks)
            except errors.NoSpace as error:
                if no_space:
                    raise
                no_space = str(error) or "the disk is full"
                continue
            except errors.TxnTooLarge, errors.TooLarge:
                if limit == 1 and not leases_ahead:
                    raise
                limit = max(1, limit // 2)
                leases_ahead = False
                continue
            if result.succeeded:
                self.transactions += 1
                await self._store.committed(result.revision)
                return replies
            self.conflicts += 1
            retry.attempt()

    def _draft(
        self, envelopes: Sequence[RequestBatch], limit: int, no_space: str = "", *, leases_ahead: bool = True
    ) -> tuple[PendingTxn, list[BatchReply]]:
        """Evaluates the first `limit` requests of the batches. Returns the transaction and the replies."""
        txn = PendingTxn(
            self._store,
            self.time.now_ms(),
            self._clock.time_ns(),
            no_space,
            knows_queues=self._store.level >= levels.QUEUES,
            may_park=self.may_park(),
            knows_job_times=self._store.level >= levels.JOB_TIMES,
        )
        replies = []
        for envelope in envelopes:
            if limit > 0 and txn.has_room():
                replies.append(_evaluate_batch(txn, envelope, limit))
                limit -= len(envelope.requests)
        if leases_ahead:
            self.waitlist.lease(txn)
        return txn, replies


def _only_refuses(replies: Sequence[BatchReply], operations: Sequence[Operation]) -> bool:
    """Returns whether a transaction would store nothing but the result NoSpace for each request."""
    for reply in replies:
        error_names = {name for name, _ in reply.results}
        if error_names != {errors.NoSpace.__name__}:
            return False
    return all(operation[1].startswith((rows.CLOCK, rows.NODE)) for operation in operations)


def _evaluate_batch(txn: PendingTxn, envelope: RequestBatch, limit: int) -> BatchReply:
    key = rows.NODE + pack_u64(envelope.node)
    row = txn.get(key)
    serial, last_id, results = rows.unpack(row) if row else (0, b"", ())
    if envelope.serial != serial:
        # A repeated batch gets its stored results. Any other, as after the node's restart, gets only the
        # right serial, with which its requests are sent again.
        return BatchReply(serial, results if envelope.id == last_id else ())
    results = []
    for request in envelope.requests[:limit]:
        results.append(_evaluate(txn, *request))
        if not txn.has_room():
            break  # the next transaction has room for a step of the next request
    txn.set(key, rows.pack(serial + 1, envelope.id, results))
    return BatchReply(serial + 1, results)


def _evaluate(txn: PendingTxn, name: str, *arguments: Any) -> tuple[str, Any]:
    try:
        if name not in requests.BY_NAME:
            raise errors.NotSupported(f"the leader does not support the request {name}: upgrade it")
        return "", requests.BY_NAME[name](txn, *arguments)
    except errors.AspenError as error:
        return type(error).__name__, str(error)
