"""ReadRounds: the ReadIndex requests at a leader, grouped by the round of heartbeats that confirms them.

etcd's `readOnly`, with numbered rounds in place of its contexts: all requests of a turn share one round, and
contexts of different nodes cannot collide. Not here: quorums (`progress.py`), sending (`leader.py`).

A read may use the commit index of a node that still led after the request (Raft §6.4). So the leader records
its commit index, sends a round, and answers when a quorum has answered that round or a later one.
"""

from collections import deque
from typing import Final, NamedTuple

from aspenfs.limits import RAFT_READS_MAX

_CONTEXT_BYTES: Final = 8


class ReadRequest(NamedTuple):
    node: int
    context: bytes


class ReadRounds:
    __slots__ = ("_count", "_open", "last", "waiting")

    def __init__(self) -> None:
        self.waiting: list[ReadRequest] = []  # for the next round
        self.last = 0  # number of the last round of this term
        self._open: deque[tuple[int, int, list[ReadRequest]]] = deque()  # round, index, requests
        self._count = 0  # of all unanswered requests

    def add(self, node: int, context: bytes) -> None:
        """Queues a request. Beyond RAFT_READS_MAX it is dropped, and its sender repeats it."""
        if self._count < RAFT_READS_MAX:
            self._count += 1
            self.waiting.append(ReadRequest(node, context))

    def take_waiting(self) -> list[ReadRequest]:
        """Removes the queued requests, for a leader that needs no round."""
        requests, self.waiting = self.waiting, []
        self._count -= len(requests)
        return requests

    def start(self, index: int) -> bytes:
        """Starts a round for the queued requests at commit index `index`; returns its context."""
        self.last += 1
        self._open.append((self.last, index, self.waiting))
        self.waiting = []
        return self.context

    @property
    def context(self) -> bytes:
        return self.last.to_bytes(_CONTEXT_BYTES, "big")

    @property
    def pending(self) -> bool:
        """Whether a round still waits for a quorum of answers."""
        return bool(self._open)

    def round_of(self, context: bytes) -> int:
        """Returns the number of the round with this context, or 0 if there is none."""
        number = int.from_bytes(context, "big")
        return number if len(context) == _CONTEXT_BYTES and number <= self.last else 0

    def confirm(self, number: int) -> list[tuple[int, list[ReadRequest]]]:
        """Ends the rounds up to `number`, which a quorum has answered; returns (index, requests) pairs."""
        answers = []
        rounds = self._open
        while rounds and rounds[0][0] <= number:
            _, index, requests = rounds.popleft()
            self._count -= len(requests)
            answers.append((index, requests))
        return answers
