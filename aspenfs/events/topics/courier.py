"""Courier: takes the requests of this node to the leader's sequencer, in order, each with one effect.

One envelope is under way at a time, and the requests that arrive meanwhile share the next one. When the
leader fails, the same envelope goes to the next leader.
"""

from collections import deque
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.events.topics.model import BATCH_BYTES_MAX
from aspenfs.events.topics.ports import Host
from aspenfs.events.topics.sequencer import Envelope, Promise, Reply, Sequencer
from aspenfs.limits import MIB, PROPOSAL_TIMEOUT_MS
from aspenfs.seams import Clock, Entropy

_REQUEST_BYTES: Final = 2_048  # added to the size of each request, which bounds their number too
_QUEUE_BYTES_MAX: Final = 128 * MIB  # a largest batch from each connection of the control socket
_RETRY_S: Final = 0.05
_GATHER_S_MAX: Final = 0.01


class _Letter(NamedTuple):
    request: Sequence[Any]
    size: int
    deadline_ns: int


class Courier:
    def __init__(self, node: int, sequencer: Sequencer, clock: Clock, entropy: Entropy, host: Host) -> None:
        self._node, self._sequencer, self._host = node, sequencer, host
        self._clock, self._entropy = clock, entropy
        self._queue: deque[Promise] = deque()
        self._queue_bytes = self._serial = self._expected = 0
        self._gathered = host.event()
        self._is_running = False

    async def ask(self, *request: Any, size: int = 0) -> Any:
        """The result of a request of `requests.py`, once committed. NoQuorum: it may yet take effect."""
        if self._queue_bytes > _QUEUE_BYTES_MAX:
            raise errors.Overloaded("too many requests for topics wait on this node")
        deadline_ns = self._clock.monotonic_ns() + PROPOSAL_TIMEOUT_MS * 1_000_000
        promise = Promise(_Letter(request, size + _REQUEST_BYTES, deadline_ns), self._host.event())
        self._queue.append(promise)
        self._queue_bytes += promise.work.size
        if len(self._queue) == self._expected:
            self._gathered.set()
        if not self._is_running:
            self._is_running = True
            self._host.spawn(self._run)
        return await promise.outcome()

    def _take(self) -> list[Promise]:
        taken: list[Promise] = []
        size = 0
        while self._queue and (not taken or size + self._queue[0].work.size <= BATCH_BYTES_MAX):
            promise = self._queue.popleft()
            self._queue_bytes -= promise.work.size
            if not promise.is_abandoned:
                taken.append(promise)
                size += promise.work.size
        return taken

    async def _run(self) -> None:
        try:
            taken: list[Promise] = []
            while taken := taken or self._take():
                began_ns = self._clock.monotonic_ns()
                try:
                    self._serial, results = await self._deliver([promise.work for promise in taken])
                    outcomes = [_error(name, value) if name else value for name, value in results]
                except Exception as error:  # each caller raises it, and logs it if it is a bug
                    outcomes = [error] * len(taken)
                for promise, outcome in zip(taken, outcomes, strict=False):
                    promise.keep(outcome)
                del taken[: len(outcomes)]
                if not taken and len(outcomes) + len(self._queue) > 2 and self._queue_bytes < BATCH_BYTES_MAX:
                    await self._gather(len(outcomes), (self._clock.monotonic_ns() - began_ns) / 1e9)
        finally:
            self._is_running = False

    async def _gather(self, answered: int, round_trip_s: float) -> None:
        """Waits briefly for the next requests of the callers that were just answered.

        Otherwise they just miss the next envelope, and each of their requests takes two round trips.
        """
        self._expected, self._gathered = len(self._queue) + answered, self._host.event()
        await self._host.wait(self._gathered, min(round_trip_s / 2, _GATHER_S_MAX))

    async def _deliver(self, letters: Sequence[_Letter]) -> Reply:
        host, requests = self._host, [letter.request for letter in letters]
        envelope = Envelope(self._node, self._serial, self._entropy.random_bytes(12), requests)
        cause = "there is no leader"
        while self._clock.monotonic_ns() < letters[-1].deadline_ns:
            try:
                if (leader := host.leader()) == self._node:
                    return await self._sequencer.submit(envelope)
                if leader:
                    return Reply(*await host.send(leader, tuple(envelope)))
            except (errors.ClusterError, errors.Closed) as error:
                cause = str(error)
            await host.wait(host.event(), _RETRY_S)
        raise errors.NoQuorum(
            f"no majority confirmed the request in time ({cause}); it may still take effect"
        )


def _error(name: str, message: str) -> Exception:
    kind: type[Exception] = getattr(errors, name, errors.RemoteFailure)
    return kind.__new__(kind, message)  # some constructors want more than the message
