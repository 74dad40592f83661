"""Which start of a member is the right one, and which process runs on a copy of its state directory.

A node numbers its starts, and sends the nonces of the last ones (`identity.Incarnation`). Belongs here:
judging the start that a peer names against the latest one that this node has seen. Not here: connections
(`links.py`, `server.py`).

A later start follows the former one, so the former one is over. If it is not, the later one is that of a
copy: a cloned machine, or a restored disk. Then the process that came first stays, whatever the numbers say.

A start *counts* once it has promised something, or has been connected for a while. One that ends before is as
if it had not been: a copy that finds its log too old stops by itself, and the original comes back.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple, Protocol

import trio

from aspenfs.cluster.messages import Message, MessageType
from aspenfs.errors import PeerRefused
from aspenfs.limits import PEER_PING_MS
from aspenfs.runtime.encoding.refusals import COPIED, OLD_COPY, RUNS, WORDS
from aspenfs.runtime.machine.identity import Incarnation

_ARRIVED_S: Final = 0.1  # what comes in later than that was sent after the question
_SIGN_S: Final = 1.5 * PEER_PING_MS / 1000  # each end of a connection says something at least every ping
_KEPT_S: Final = 10.0  # a copy that runs tries again sooner
_COUNTS_S: Final = 5.0
# Votes, entries that are on its disk, and those that it has others write as their leader.
_PROMISES: Final = frozenset((MessageType.APP, MessageType.APP_RESP, MessageType.VOTE_RESP))


class Connection(Protocol):
    """To or from a peer; `channel.Channel` with the start that was greeted."""

    @property
    def incarnation(self) -> int: ...

    @property
    def heard_at(self) -> float:
        """When something last came in."""


class Refused(NamedTuple):
    """A process that shows the certificate of a member and is not let in."""

    host: str
    cause: str


class _Recent(NamedTuple):
    """A start that does not count yet."""

    at: float
    before: Incarnation | None  # the one known before it


class Incarnations:
    """Of all peers, as this node has seen them."""

    def __init__(self, connections: Callable[[int], Collection[Connection]]) -> None:
        """`connections`: those with a peer that are not over, whoever made them."""
        self._connections = connections
        self._latest: dict[int, Incarnation] = {}
        self._recent: dict[int, _Recent] = {}
        self._refused: dict[int, tuple[float, Refused]] = {}

    def received(self, peer: int, messages: Iterable[Message]) -> None:
        """Raft messages of a peer, as they come in. Cheap."""
        if self._recent and peer in self._recent and (
            trio.current_time() - self._recent[peer].at > _COUNTS_S
            or any(message.type in _PROMISES and not message.reject for message in messages)
        ):
            del self._recent[peer]

    def ended(self, peer: int) -> None:
        """A connection with a peer has."""
        recent, latest = self._recent.get(peer), self._latest.get(peer)
        if recent is None or latest is None:
            return
        if trio.current_time() - recent.at > _COUNTS_S:
            del self._recent[peer]
        elif all(each.incarnation != latest.number for each in self._connections(peer)):
            del self._recent[peer], self._latest[peer]
            if recent.before is not None:
                self._latest[peer] = recent.before

    @property
    def refused(self) -> dict[int, Refused]:
        """Of late, by member."""
        since = trio.current_time() - _KEPT_S
        return {peer: refused for peer, (at, refused) in self._refused.items() if at > since}

    async def admit(self, peer: int, incarnation: Incarnation, host: str = "") -> bool:
        """Records a peer's start; True if it is a new one. PeerRefused for a copy; `host`: where it runs.

        Waits for a sign of the former start, as long as there is a connection to it.
        """
        try:
            known = self._latest.get(peer)
            if known and incarnation.number > known.number and await self._goes_on(peer, known):
                raise PeerRefused(f"node {peer} runs already: {WORDS[COPIED]}", RUNS, peer)
            return self._record(peer, incarnation)
        except PeerRefused as refusal:
            if host:
                self._refused[peer] = trio.current_time(), Refused(host, str(refusal))
            raise

    async def _goes_on(self, peer: int, incarnation: Incarnation) -> bool:
        later = trio.current_time() + _ARRIVED_S
        with trio.move_on_after(_SIGN_S):
            while True:
                former = [each for each in self._connections(peer) if each.incarnation == incarnation.number]
                if not former:
                    return False
                if any(each.heard_at > later for each in former):
                    return True
                await trio.sleep(_ARRIVED_S / 2)
        return False

    def _record(self, peer: int, incarnation: Incarnation) -> bool:
        known, number = self._latest.get(peer), incarnation.number
        if known is not None:
            starts_since = number - known.number
            if starts_since < 0:
                raise PeerRefused(f"node {peer} was started {known.number} times, but this is start "
                                  f"number {number}: {WORDS[OLD_COPY]}", OLD_COPY, peer)  # fmt: skip
            if starts_since == 0 and incarnation.nonce != known.nonce:
                raise PeerRefused(f"node {peer} runs twice: {WORDS[COPIED]}", COPIED, peer)
            if (
                0 < starts_since <= len(incarnation.previous)
                and incarnation.previous[starts_since - 1] != known.nonce
            ):
                raise PeerRefused(f"node {peer} does not know of its start number {known.number}, which "
                                  f"was seen here: {WORDS[OLD_COPY]}", OLD_COPY, peer)  # fmt: skip
            if starts_since == 0:
                return False
        before = self._recent.get(peer, _Recent(0, known)).before
        self._latest[peer], self._recent[peer] = incarnation, _Recent(trio.current_time(), before)
        return True
