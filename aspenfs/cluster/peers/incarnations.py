"""Detects a process that runs on a copy of a member's state directory, by the member's incarnations.

A node numbers its starts, and sends the nonces of the last ones (`identity.Incarnation`). This module
compares a peer's incarnation with the latest one seen. Not here: connections (`links.py`, `server.py`).

A later incarnation implies that the earlier one has ended. If that one still runs, the later one is a copy,
such as a cloned machine or a restored disk, and the process that came first stays.

An incarnation is provisional until it has voted, sent or acknowledged entries, or been connected for a while.
One that ends before then is forgotten: a copy that finds its log too old stops by itself, and the original
can come back.
"""

from collections.abc import Callable, Collection, Iterable
from typing import Final, NamedTuple, Protocol

import trio

from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.errors import PeerRefused
from aspenfs.host.state_directory.identity import Incarnation
from aspenfs.host.state_directory.refusals import COPIED, OLD_COPY, RUNS, WORDS
from aspenfs.limits import PEER_PING_MS

_IN_FLIGHT_S: Final = 0.1  # data that arrives this long after a check began was sent after it began
_POLL_S: Final = _IN_FLIGHT_S / 2
_LIVENESS_TIMEOUT_S: Final = 1.5 * PEER_PING_MS / 1000  # a live peer sends something in each ping interval
_REFUSAL_REPORTED_S: Final = 10.0  # for which a refusal is reported; a copy that runs tries again sooner
_PROVISIONAL_S: Final = 5.0  # after which an incarnation is no longer provisional
# The messages that confirm an incarnation: it sends entries as leader, acknowledges entries, or votes.
_CONFIRMING_TYPES: Final = frozenset((MessageType.APP, MessageType.APP_RESP, MessageType.VOTE_RESP))


class PeerConnection(Protocol):
    """A connection to or from a peer, with the incarnation in the peer's greeting."""

    @property
    def incarnation(self) -> int: ...

    @property
    def heard_at(self) -> float:
        """The loop's time at which data last arrived."""


class RefusedProcess(NamedTuple):
    """A process that was refused although it has a member's certificate."""

    host: str
    cause: str


class _Provisional(NamedTuple):
    """An incarnation that is forgotten again if its connections end soon."""

    at: float
    before: Incarnation | None  # the one known before it


class IncarnationTracker:
    """Tracks the latest incarnation of each peer, and refuses processes that run on a copy."""

    def __init__(self, connections: Callable[[int], Collection[PeerConnection]]) -> None:
        """`connections(peer)` returns the open connections with a peer, in both directions."""
        self._connections = connections
        self._latest: dict[int, Incarnation] = {}
        self._provisional: dict[int, _Provisional] = {}  # the peers whose latest incarnation is provisional
        self._refused: dict[int, tuple[float, RefusedProcess]] = {}

    def received(self, peer: int, messages: Iterable[Message]) -> None:
        """Confirms a peer's provisional incarnation once it votes or replicates, or is old enough. Cheap."""
        if peer not in self._provisional:
            return
        is_old = trio.current_time() - self._provisional[peer].at > _PROVISIONAL_S
        if is_old or any(message.type in _CONFIRMING_TYPES and not message.reject for message in messages):
            del self._provisional[peer]

    def ended(self, peer: int) -> None:
        """Handles the end of a connection: forgets a provisional incarnation that has no connection left."""
        provisional = self._provisional.get(peer)
        latest = self._latest.get(peer)
        if provisional is None or latest is None:
            return
        if trio.current_time() - provisional.at > _PROVISIONAL_S:
            del self._provisional[peer]
        elif all(channel.incarnation != latest.number for channel in self._connections(peer)):
            del self._provisional[peer], self._latest[peer]
            if provisional.before is not None:
                self._latest[peer] = provisional.before

    @property
    def refused(self) -> dict[int, RefusedProcess]:
        """The recently refused processes, by the member that each claimed to be."""
        since = trio.current_time() - _REFUSAL_REPORTED_S
        return {peer: refused for peer, (at, refused) in self._refused.items() if at > since}

    async def admit(self, peer: int, incarnation: Incarnation, host: str = "") -> bool:
        """Records a peer's incarnation, and returns whether it is new. Raises PeerRefused for a copy.

        While the previous incarnation is still connected, it waits briefly to see whether that one is alive.
        `host` is where the peer runs.
        """
        try:
            known = self._latest.get(peer)
            if known and incarnation.number > known.number and await self._is_alive(peer, known):
                raise PeerRefused(f"node {peer} is already running: {WORDS[COPIED]}", RUNS, peer)
            return self._record(peer, incarnation)
        except PeerRefused as refusal:
            if host:
                self._refused[peer] = trio.current_time(), RefusedProcess(host, str(refusal))
            raise

    async def _is_alive(self, peer: int, incarnation: Incarnation) -> bool:
        """Whether new data arrives on a connection of `incarnation` within _LIVENESS_TIMEOUT_S."""
        later = trio.current_time() + _IN_FLIGHT_S
        # It counts polls, since a deadline would take a stall of this node for the peer's silence.
        for _ in range(round(_LIVENESS_TIMEOUT_S / _POLL_S)):
            former = [
                channel for channel in self._connections(peer) if channel.incarnation == incarnation.number
            ]
            if not former:
                return False
            if any(channel.heard_at > later for channel in former):
                return True
            await trio.sleep(_POLL_S)
        return False

    def _record(self, peer: int, incarnation: Incarnation) -> bool:
        """Makes `incarnation` the latest, and returns whether it is new. Raises PeerRefused for a copy."""
        known = self._latest.get(peer)
        number = incarnation.number
        if known is not None:
            starts_since = number - known.number
            if starts_since < 0:
                raise PeerRefused(
                    f"node {peer} was started {known.number} times, but this is start "
                    f"number {number}: {WORDS[OLD_COPY]}",
                    OLD_COPY,
                    peer,
                )
            if starts_since == 0 and incarnation.nonce != known.nonce:
                raise PeerRefused(f"node {peer} is running twice: {WORDS[COPIED]}", COPIED, peer)
            if (
                0 < starts_since <= len(incarnation.previous)
                and incarnation.previous[starts_since - 1] != known.nonce
            ):
                raise PeerRefused(
                    f"node {peer} has no record of its start number {known.number}, which this node has "
                    f"seen: {WORDS[OLD_COPY]}",
                    OLD_COPY,
                    peer,
                )
            if starts_since == 0:
                return False
        # If `known` is provisional too, `ended` must go back to the incarnation before that one.
        before = self._provisional.get(peer, _Provisional(0, known)).before
        self._latest[peer], self._provisional[peer] = incarnation, _Provisional(trio.current_time(), before)
        return True
