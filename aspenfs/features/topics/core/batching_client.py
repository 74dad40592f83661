"""Sends this node's topic requests to the leader's sequencer, in order, and so that each takes effect at most
once.

One batch is under way at a time, and the requests that arrive meanwhile share the next one. When the leader
fails, the same batch goes to the next leader. Each request times out by itself, unless its caller is patient.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from aspenfs import errors, older_errors
from aspenfs.features.topics.core.model import BATCH_BYTES_MAX
from aspenfs.features.topics.core.ports import Done, TopicHost
from aspenfs.features.topics.core.sequencer import GATHER_NS_MAX, BatchReply, Promise, RequestBatch, Sequencer
from aspenfs.limits import MIB, PROPOSAL_TIMEOUT_MS
from aspenfs.patience import PATIENCE, is_patient
from aspenfs.seams import Clock, Entropy

_REQUEST_BYTES: Final = 2_048  # added to the size of each request, which bounds their number too
_QUEUE_BYTES_MAX: Final = 128 * MIB  # a largest batch from each connection of the control socket
_RETRY_S: Final = 0.05


@dataclass(slots=True)
class _QueuedRequest:
    request: Sequence[Any]
    size: int
    deadline_ns: int
    done: Done
    is_abandoned: bool = False  # its caller has left, or has got the outcome
    is_patient: bool = False

    def finish(self, outcome: Any) -> None:
        if not self.is_abandoned:
            self.is_abandoned = True
            self.done(outcome)


class BatchingClient:
    def __init__(
        self, node: int, sequencer: Sequencer, clock: Clock, entropy: Entropy, host: TopicHost
    ) -> None:
        self._node = node
        self._sequencer = sequencer
        self._host = host
        self._clock = clock
        self._entropy = entropy
        self._queue: deque[_QueuedRequest] = deque()
        self._queue_bytes = self._serial = self._expected = 0
        self._gathered = host.event()
        self._is_running = False
        self._is_quiet = True  # requests come one at a time

    async def ask(self, *request: Any, size: int = 0) -> Any:
        """Sends a request of `requests.py`, and returns its result once it is committed.

        Raises NoQuorum if no majority confirms it in time; it may still take effect.
        """
        promise = Promise(signal := self._host.event())
        letter = self.post(request, size, promise.keep)
        try:
            letter.is_patient = PATIENCE.get().lasts()
            while letter.is_patient:
                await self._host.wait(signal, PROPOSAL_TIMEOUT_MS / 1000)
                letter.is_patient = not letter.is_abandoned and is_patient()
            return await promise.outcome()
        finally:
            letter.is_abandoned = True

    def post(self, request: Sequence[Any], size: int, done: Done) -> _QueuedRequest:
        """Queues a request like `ask`, but passes the outcome to `done`. Raises Overloaded if the queue is
        full.
        """
        if self._queue_bytes > _QUEUE_BYTES_MAX:
            raise errors.Overloaded("too many requests for topics wait on this node")
        deadline_ns = self._clock.monotonic_ns() + PROPOSAL_TIMEOUT_MS * 1_000_000
        letter = _QueuedRequest(request, size + _REQUEST_BYTES, deadline_ns, done)
        if self._is_quiet and not self._is_running and self._start_alone(letter):
            return letter
        self._queue.append(letter)
        self._queue_bytes += letter.size
        if len(self._queue) == self._expected:
            self._gathered.set()
        if not self._is_running:
            self._is_running = True
            self._host.spawn(partial(self._run, []))
        return letter

    def _start_alone(self, letter: _QueuedRequest) -> bool:
        """Tries to send a single request at once, which saves a task. Returns whether it was sent.

        If the reply has no result, `_run` sends the batch again.
        """
        envelope = self._envelope([letter])
        leader = self._host.leader()

        def ended(reply: Any) -> None:
            try:
                self._serial, (result,) = reply
                outcome = _outcome(*result)
            except (TypeError, ValueError):  # an error, or a reply without a result
                cause = str(reply) if isinstance(reply, Exception) else ""
                self._host.spawn(partial(self._run, [letter], envelope, cause))
                return
            self._is_running = bool(self._queue)
            if self._is_running:
                self._host.spawn(partial(self._run, []))
            letter.finish(outcome)

        self._is_running = True
        if leader == self._node:
            is_started = self._sequencer.start(envelope, ended)
        else:
            is_started = bool(leader) and self._host.start_send(leader, tuple(envelope), ended)
        if not is_started:
            self._is_running = False
        return is_started

    def _envelope(self, letters: Sequence[_QueuedRequest]) -> RequestBatch:
        requests = [letter.request for letter in letters]
        return RequestBatch(self._node, self._serial, self._entropy.random_bytes(12), requests)

    def _take(self) -> list[_QueuedRequest]:
        batch: list[_QueuedRequest] = []
        size = 0
        while self._queue and (not batch or size + self._queue[0].size <= BATCH_BYTES_MAX):
            request = self._queue.popleft()
            self._queue_bytes -= request.size
            if not request.is_abandoned:
                batch.append(request)
                size += request.size
        return batch

    async def _run(
        self, taken: list[_QueuedRequest], envelope: RequestBatch | None = None, cause: str = ""
    ) -> None:
        """Sends the requests in `taken`, then all queued ones.

        If `envelope` is given, `taken` was already sent in that batch, and failed with the message `cause`.
        """
        try:
            while taken := taken or self._take():
                began_ns = self._clock.monotonic_ns()
                try:
                    envelope = envelope or self._envelope(taken)
                    self._serial, results = await self._deliver(envelope, taken, cause)
                    outcomes = [_outcome(*result) for result in results]
                except Exception as error:  # each caller raises it, and logs it if it is a bug
                    outcomes = [error] * len(taken)
                envelope, cause, self._is_quiet = None, "", len(taken) == 1 and not self._queue
                for letter, outcome in zip(taken, outcomes, strict=False):
                    letter.finish(outcome)
                del taken[: len(outcomes)]
                if not taken and len(outcomes) + len(self._queue) > 2 and self._queue_bytes < BATCH_BYTES_MAX:
                    await self._gather(len(outcomes), self._clock.monotonic_ns() - began_ns)
        finally:
            self._is_running = False

    async def _gather(self, answered: int, round_trip_ns: int) -> None:
        """Waits briefly for the next requests of the callers that were just answered.

        Otherwise they just miss the next batch, and each of their requests takes two round trips.
        """
        self._expected, self._gathered = len(self._queue) + answered, self._host.event()
        await self._host.wait(self._gathered, min(round_trip_ns // 2, GATHER_NS_MAX) / 1e9)

    async def _deliver(
        self, envelope: RequestBatch, letters: Sequence[_QueuedRequest], cause: str
    ) -> BatchReply:
        host = self._host
        while True:
            if letters[0].deadline_ns <= self._clock.monotonic_ns():  # the oldest request
                self._time_out(letters, cause or "there is no leader")
            try:
                if (leader := host.leader()) == self._node:
                    return await self._sequencer.submit(envelope)
                if leader:
                    return BatchReply(*await host.send(leader, tuple(envelope)))
            except (errors.ClusterError, errors.Closed) as error:
                cause = str(error)
            await host.wait(host.event(), _RETRY_S)

    def _time_out(self, batch: Sequence[_QueuedRequest], cause: str) -> None:
        """Fails the overdue requests, also queued ones. Raises NoQuorum if none of the batch is left."""
        text = f"no quorum confirmed the request in time ({cause}); it may still take effect"
        for letter in (*batch, *self._queue):
            if letter.deadline_ns <= self._clock.monotonic_ns() and not letter.is_patient:
                letter.finish(errors.NoQuorum(text))
        self._queue = deque(letter for letter in self._queue if not letter.is_abandoned)
        self._queue_bytes = sum(letter.size for letter in self._queue)
        if all(letter.is_abandoned for letter in batch):
            raise errors.NoQuorum(text)


def _outcome(error_name: str, value: Any) -> Any:
    """Decodes a request's result: returns `value`, or, if `error_name` is set, that error with `value` as its
    message.
    """
    if not error_name:
        return value
    kind: type[errors.AspenError] = getattr(errors, error_name, errors.RemoteFailure)
    error = kind.__new__(kind, value)  # some constructors want more than the message
    return error.because(older_errors.reason_of(value))
