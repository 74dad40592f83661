"""Sequencer: makes one transaction of the envelopes of all nodes, one transaction at a time.

Every node has one, and the leader's gets the envelopes, so that no two compete. That is for speed only: each
transaction compares the clock row, so two sequencers at once are safe. The results of an envelope are stored
with its changes, and an envelope that comes again gets them again (docs/design/topics.md).
"""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.events.topics import requests, rows
from aspenfs.events.topics.draft import Draft
from aspenfs.events.topics.ports import Chunks, Done, Host
from aspenfs.events.topics.waitlist import Waitlist
from aspenfs.kv.keys import pack_u64
from aspenfs.kv.store import Store
from aspenfs.kv.types import Operation, RowReader
from aspenfs.kv.watch import Signal
from aspenfs.seams import Clock

_ATTEMPTS: Final = 16  # at a transaction whose compare fails
_SUPERSEDED: Final = "another envelope of that node has arrived"
GATHER_NS_MAX: Final = 10_000_000  # that a courier or the sequencer waits for more requests


class Envelope(NamedTuple):
    """Requests of one node. It takes effect only if `serial` envelopes of that node have done so before."""

    node: int
    serial: int
    id: bytes
    requests: Sequence[Sequence[Any]]


class Reply(NamedTuple):
    """`results` are (name of an error or "", its message or the value) for the first requests, perhaps none.
    The others have not taken effect. `serial` is for the next envelope."""

    serial: int
    results: Sequence[tuple[str, Any]]


class Promise:
    """The outcome of work that another task carries out."""

    __slots__ = ("_outcome", "_signal")

    def __init__(self, signal: Signal) -> None:
        self._signal = signal
        self._outcome: Any = None

    def keep(self, outcome: Any) -> None:
        self._outcome = outcome
        self._signal.set()

    async def outcome(self) -> Any:
        await self._signal.wait()
        if isinstance(self._outcome, Exception):
            raise self._outcome
        return self._outcome


class LogTime:
    """The time in the clock row, continued by this node's boot clock. No wall clock has a part in it."""

    def __init__(self, state: RowReader, clock: Clock) -> None:
        self._state, self._clock = state, clock
        self._ahead_ms = -(clock.monotonic_ns() // 1_000_000)
        self._written_ms = 0
        self._ticked_ms = -self._ahead_ms

    def tick(self, *, has_leader: bool) -> None:
        """Takes the time since the last call off log time if there is no leader to renew leases with."""
        boot_ms = self._clock.monotonic_ns() // 1_000_000
        if not has_leader:
            self._ahead_ms -= boot_ms - self._ticked_ms
        self._ticked_ms = boot_ms

    def written_ms(self) -> int:
        row = self._state.get(rows.CLOCK)
        return int(rows.unpack(row.value)[0]) if row else 0

    def now_ms(self, *, leads: bool = True) -> int:
        """A node that does not lead adopts each new time in the row, even an earlier one than its own."""
        boot_ms, written_ms = self._clock.monotonic_ns() // 1_000_000, self.written_ms()
        if (
            not written_ms
            or written_ms > boot_ms + self._ahead_ms
            or (written_ms != self._written_ms and not leads)
        ):
            self._ahead_ms = max(written_ms, 1) - boot_ms
        self._written_ms = written_ms
        return boot_ms + self._ahead_ms


class Sequencer:
    def __init__(self, store: Store, chunks: Chunks, clock: Clock, host: Host) -> None:
        self._store, self._chunks, self._clock, self._host = store, chunks, clock, host
        self.time = LogTime(store, clock)
        self._waiting: dict[int, tuple[Envelope, Done]] = {}  # the newest of each node
        self.waitlist = Waitlist(clock)
        self._is_running = False
        self._expected: set[int] = set()  # busy nodes that have their reply and have sent nothing since
        self._gathered = host.event()
        self.transactions = self.conflicts = 0

    async def submit(self, fields: Sequence[Any]) -> Reply:
        """Returns when the envelope's changes are committed. After a ClusterError, send it again."""
        promise = Promise(self._host.event())
        self.post(fields, promise.keep)
        reply: Reply = await promise.outcome()
        return reply

    def post(self, fields: Sequence[Any], done: Done) -> None:
        """As `submit`, for a caller without a task."""
        envelope = Envelope(*fields)
        if self.start(envelope, done):
            return
        self._expected.discard(envelope.node)
        if not self._expected:
            self._gathered.set()
        former, self._waiting[envelope.node] = self._waiting.get(envelope.node), (envelope, done)
        if former:
            former[1](errors.OutcomeUnknown(_SUPERSEDED))
        self._resume()

    def _resume(self) -> None:
        if self._waiting and not self._is_running:
            self._is_running = True
            self._host.spawn(self._run)

    def start(self, envelope: Envelope, done: Done) -> bool:
        """Proposes a lone request at once, which saves a task. False, and no effect, if that cannot be."""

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
            draft, replies = self._draft([envelope], 1)
            if not draft.chunks and self._host.start_txn(*draft.transaction(), ended):
                self.waitlist.remove(draft.served)
                return True
        self._is_running = False
        return False

    async def _run(self) -> None:
        try:
            while self._waiting:
                taken, self._waiting = list(self._waiting.values()), {}
                began_ns = self._clock.monotonic_ns()
                self._expected = {one.node for one, _ in taken if len(one.requests) > 2}
                while taken:
                    outcomes: Sequence[object]
                    try:
                        outcomes = await self._commit([envelope for envelope, _ in taken])
                    except Exception as error:  # each caller raises it, and logs it if it is a bug
                        outcomes = [error] * len(taken)
                    for outcome in outcomes:
                        taken.pop(0)[1](outcome)
                await self._gather(self._clock.monotonic_ns() - began_ns)
        finally:
            self._is_running = False

    async def _gather(self, commit_ns: int) -> None:
        """Waits briefly for the next envelopes of the busy nodes.

        Otherwise the nodes take turns, and each envelope waits for the commit of another before its own.
        """
        if self._expected:
            self._gathered = self._host.event()
            await self._host.wait(self._gathered, min(2 * commit_ns, GATHER_NS_MAX) / 1e9)

    async def _commit(self, envelopes: Sequence[Envelope]) -> list[Reply]:
        """The replies to the first envelopes: as many as fit into a transaction."""
        limit, attempts = sum(len(envelope.requests) for envelope in envelopes), 0
        no_space, leases_ahead = "", True
        while attempts < _ATTEMPTS:
            draft, replies = self._draft(envelopes, limit, no_space, leases_ahead=leases_ahead)
            self.waitlist.remove(draft.served)  # before the commit, whose outcome may stay unknown
            compares, operations = draft.transaction()
            if no_space and _only_refuses(replies, operations):
                raise errors.NoSpace(no_space)  # the rest of the log's space is for draining and deleting
            try:
                result = await self._chunks.txn(compares, operations, draft.chunks)
            except errors.NoSpace as error:
                if no_space:
                    raise
                no_space = str(error) or "the disk is full"
                continue
            except (errors.TxnTooLarge, errors.TooLarge):
                if limit == 1 and not leases_ahead:
                    raise
                limit, leases_ahead = max(1, limit // 2), False
                continue
            if result.succeeded:
                self.transactions += 1
                await self._store.committed(result.revision)
                return replies
            attempts += 1
            self.conflicts += 1
        raise errors.OutcomeUnknown("another node sequences the requests of topics")

    def _draft(
        self, envelopes: Sequence[Envelope], limit: int, no_space: str = "", *, leases_ahead: bool = True
    ) -> tuple[Draft, list[Reply]]:
        """Evaluates the first `limit` requests."""
        draft, replies = Draft(self._store, self.time.now_ms(), self._clock.time_ns(), no_space), []
        for envelope in envelopes:
            if limit > 0:
                replies.append(_open(draft, envelope, limit))
                limit -= len(envelope.requests)
        if leases_ahead:
            self.waitlist.lease(draft)
        return draft, replies


def _only_refuses(replies: Sequence[Reply], operations: Sequence[Operation]) -> bool:
    """Whether a transaction would store nothing but a NoSpace for each request."""
    return all({name for name, _ in reply.results} == {errors.NoSpace.__name__} for reply in replies) and all(
        operation[1].startswith((rows.CLOCK, rows.NODE)) for operation in operations
    )


def _open(draft: Draft, envelope: Envelope, limit: int) -> Reply:
    key = rows.NODE + pack_u64(envelope.node)
    row = draft.get(key)
    serial, last_id, results = rows.unpack(row) if row else (0, b"", ())
    if envelope.serial != serial:
        return Reply(serial, results if envelope.id == last_id else ())
    results = [_evaluate(draft, *request) for request in envelope.requests[:limit]]
    draft.set(key, rows.pack(serial + 1, envelope.id, results))
    return Reply(serial + 1, results)


def _evaluate(draft: Draft, name: str, *arguments: Any) -> tuple[str, Any]:
    try:
        if name not in requests.BY_NAME:
            raise errors.NotSupported(f"the leader does not know the request {name}: upgrade it")
        return "", requests.BY_NAME[name](draft, *arguments)
    except errors.AspenError as error:
        return type(error).__name__, str(error)
