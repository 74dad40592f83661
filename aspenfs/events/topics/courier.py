"""Courier: takes the requests of this node to the leader's sequencer, in order, each with one effect.

One envelope is under way at a time, and the requests that arrive meanwhile share the next one. When the
leader fails, the same envelope goes to the next leader.
"""

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from aspenfs import errors
from aspenfs.events.topics.model import BATCH_BYTES_MAX
from aspenfs.events.topics.ports import Host
from aspenfs.events.topics.sequencer import GATHER_NS_MAX, Envelope, Promise, Reply, Sequencer
from aspenfs.limits import MIB, PROPOSAL_TIMEOUT_MS
from aspenfs.seams import Clock, Entropy

_REQUEST_BYTES: Final = 2_048  # added to the size of each request, which bounds their number too
_QUEUE_BYTES_MAX: Final = 128 * MIB  # a largest batch from each connection of the control socket
_RETRY_S: Final = 0.05

Done = Callable[[Any], object]  # gets the result of a request, or its exception; must not raise


@dataclass(slots=True)
class _Letter:
    request: Sequence[Any]
    size: int
    deadline_ns: int
    done: Done
    is_abandoned: bool = False


class Courier:
    def __init__(self, node: int, sequencer: Sequencer, clock: Clock, entropy: Entropy, host: Host) -> None:
        self._node, self._sequencer, self._host = node, sequencer, host
        self._clock, self._entropy = clock, entropy
        self._queue: deque[_Letter] = deque()
        self._queue_bytes = self._serial = self._expected = 0
        self._gathered = host.event()
        self._is_running = False

    async def ask(self, *request: Any, size: int = 0) -> Any:
        """The result of a request of `requests.py`, once committed. NoQuorum: it may yet take effect."""
        promise = Promise(self._host.event())
        letter = self.post(request, size, promise.keep)
        try:
            return await promise.outcome()
        finally:
            letter.is_abandoned = True

    def post(self, request: Sequence[Any], size: int, done: Done) -> _Letter:
        """As `ask`, for a caller without a task. `done` is called in a later turn of the loop. Overloaded."""
        if self._queue_bytes > _QUEUE_BYTES_MAX:
            raise errors.Overloaded("too many requests for topics wait on this node")
        deadline_ns = self._clock.monotonic_ns() + PROPOSAL_TIMEOUT_MS * 1_000_000
        letter = _Letter(request, size + _REQUEST_BYTES, deadline_ns, done)
        self._queue.append(letter)
        self._queue_bytes += letter.size
        if len(self._queue) == self._expected:
            self._gathered.set()
        if not self._is_running:
            self._is_running = True
            self._host.spawn(self._run)
        return letter

    def _take(self) -> list[_Letter]:
        taken: list[_Letter] = []
        size = 0
        while self._queue and (not taken or size + self._queue[0].size <= BATCH_BYTES_MAX):
            letter = self._queue.popleft()
            self._queue_bytes -= letter.size
            if not letter.is_abandoned:
                taken.append(letter)
                size += letter.size
        return taken

    async def _run(self) -> None:
        try:
            taken: list[_Letter] = []
            while taken := taken or self._take():
                began_ns = self._clock.monotonic_ns()
                try:
                    self._serial, results = await self._deliver(taken)
                    outcomes = [_error(name, value) if name else value for name, value in results]
                except Exception as error:  # each caller raises it, and logs it if it is a bug
                    outcomes = [error] * len(taken)
                for letter, outcome in zip(taken, outcomes, strict=False):
                    letter.done(outcome)
                del taken[: len(outcomes)]
                if not taken and len(outcomes) + len(self._queue) > 2 and self._queue_bytes < BATCH_BYTES_MAX:
                    await self._gather(len(outcomes), self._clock.monotonic_ns() - began_ns)
        finally:
            self._is_running = False

    async def _gather(self, answered: int, round_trip_ns: int) -> None:
        """Waits briefly for the next requests of the callers that were just answered.

        Otherwise they just miss the next envelope, and each of their requests takes two round trips.
        """
        self._expected, self._gathered = len(self._queue) + answered, self._host.event()
        await self._host.wait(self._gathered, min(round_trip_ns // 2, GATHER_NS_MAX) / 1e9)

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
