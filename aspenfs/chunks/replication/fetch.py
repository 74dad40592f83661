"""Fetches chunks from other nodes: for a waiting reader, for read-ahead, and for repair.

This module chooses the peer, tries the next one if it is slow or lacks the chunk, and shares one request
among all callers that need the same chunk. Each chunk is verified against its digest and stored, which also
replaces a damaged local copy.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.replication import wire
from aspenfs.cluster.raft.types import NodeId
from aspenfs.limits import CHUNK_ASK_MAX, CHUNK_FETCH_REQUESTS_MAX
from aspenfs.seams import PeerRequests

logger = logging.getLogger(__name__)

# An answer can queue behind 16 MiB from each peer, which takes this long at 1 Mbit/s a peer. One that is down
# costs no such wait, since its requests fail when its link falls silent.
REQUEST_TIMEOUT_S: Final = 120.0
HEDGE_S: Final = 0.5  # for a waiting reader, the next peer is tried too after this delay
BACKGROUND_HEDGE_S: Final = 10.0  # the same for read-ahead and repair
AVOID_NS: Final = 5 * 10**9  # a peer that failed is asked last for so long
GROUP: Final = 8  # chunks asked for together: small ones share a round trip, large ones several peers
WANTS_MAX: Final = 1_024  # more are not fetched ahead


class _PendingFetch:
    """The state of one chunk that is being fetched."""

    __slots__ = ("answers", "data", "digest", "done", "found", "kept", "started", "waiting")

    def __init__(self, digest: bytes) -> None:
        self.digest = digest
        self.done = trio.Event()
        self.started = False  # it does not wait for its turn any more
        self.found = False  # a peer has sent it
        self.kept = False  # it is stored on this disk
        self.data: bytes | None = None  # kept only for waiting readers
        self.waiting = 0  # the number of those
        self.answers: list[str] = []  # why each peer did not supply it


class FetchFailures(NamedTuple):
    """The chunks that `ChunkFetcher.fill` could not store, by cause."""

    nowhere: list[bytes]  # no reachable peer has them
    no_room: list[bytes]  # fetched, but this node's disk is full


class ChunkFetcher:
    """Fetches missing chunks from peers, and stores them. All methods run in the loop's thread."""

    def __init__(
        self,
        chunk_store: ChunkStore,
        peers: PeerRequests,
        now_ns: Callable[[], int],
        has_room: Callable[[], bool],
        kept: Callable[[bytes], object],
    ) -> None:
        """`kept` is called with the digest of each fetched chunk that was stored."""
        self._chunk_store = chunk_store
        self._peers = peers
        self._now = now_ns
        self._kept = kept
        self.has_room = has_room
        self._nursery: trio.Nursery | None = None
        self._wants: dict[bytes, _PendingFetch] = {}  # by digest, until its fetch has ended
        self._background = trio.CapacityLimiter(CHUNK_FETCH_REQUESTS_MAX)
        self._load: dict[int, int] = {}  # by peer: its requests under way
        self._failed_ns: dict[int, int] = {}  # by peer: when a request last failed
        self.fetched_bytes = 0
        self.active_ns = 0  # when a reader waited last

    def start(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    def stop(self) -> None:
        self._nursery = None

    @property
    def under_way(self) -> int:
        return len(self._wants)

    async def fetch(self, digest: bytes, ahead: Sequence[bytes] = ()) -> bytes:
        """Fetches and returns a chunk, and prefetches `ahead`. Raises Unavailable if no peer has it."""
        self.active_ns = self._now()
        want = self._wants.get(digest) or self._want(digest)
        if not want.started:  # a new one, or one that is queued in the background, which a reader overtakes
            want.started = True
            self._start([want], None)
        new = [other for other in ahead if other not in self._wants]
        self._in_background(new[: max(0, WANTS_MAX - len(self._wants))])
        want.waiting += 1
        try:
            await want.done.wait()
        finally:
            want.waiting -= 1
        if want.data is None:
            answers = "; ".join(want.answers) or "no other node is connected"
            raise errors.Unavailable(
                f"chunk {digest.hex()} cannot be read on this node or any other: {answers}; start the node "
                "that wrote it, or restore the file from a backup (`aspen check` names it)"
            )
        return want.data

    async def fill(self, digests: Iterable[bytes]) -> FetchFailures:
        """Fetches and stores chunks at background priority. Returns those for which that failed."""
        digests = list(digests)
        self._in_background([digest for digest in digests if digest not in self._wants])
        wants = [self._wants[digest] for digest in digests if digest in self._wants]
        for want in wants:
            await want.done.wait()
        nowhere = [want.digest for want in wants if not want.found]
        no_room = [want.digest for want in wants if want.found and not want.kept]
        return FetchFailures(nowhere, no_room)

    def _want(self, digest: bytes) -> _PendingFetch:
        want = self._wants[digest] = _PendingFetch(digest)
        return want

    def _in_background(self, digests: Sequence[bytes]) -> None:
        for at in range(0, len(digests), GROUP):
            group = dict.fromkeys(digests[at : at + GROUP])
            self._start([self._want(digest) for digest in group], self._background)

    def _start(self, wants: list[_PendingFetch], limiter: trio.CapacityLimiter | None) -> None:
        if self._nursery is None:
            for want in wants:
                want.answers.append("this node is stopping")
                self._end(want)
        else:
            self._nursery.start_soon(self._obtain, wants, limiter)

    def _end(self, want: _PendingFetch) -> None:
        del self._wants[want.digest]
        want.done.set()

    # --- asking ---

    async def _obtain(self, wants: list[_PendingFetch], limiter: trio.CapacityLimiter | None) -> None:
        """Fetches chunks from the peers, and ends every fetch. With a `limiter` it first waits its turn."""
        try:
            if limiter is None:
                await self._ask_around(wants, HEDGE_S)
            else:
                async with limiter:
                    for want in wants:
                        want.started = True
                    await self._ask_around(wants, BACKGROUND_HEDGE_S)
        finally:
            for want in wants:
                if not want.done.is_set():
                    self._end(want)

    async def _ask_around(self, wants: list[_PendingFetch], wait_s: float) -> None:
        """Asks one peer after another until all chunks have arrived. None delays the next beyond `wait_s`."""
        async with trio.open_nursery() as nursery:
            for node in self._in_order():
                answered = trio.Event()
                self._load[node] = self._load.get(node, 0) + 1
                nursery.start_soon(self._ask, node, wants, answered, nursery.cancel_scope)
                with trio.move_on_after(wait_s):
                    await answered.wait()

    def _in_order(self) -> list[NodeId]:
        """Returns the connected peers, best first: those without a recent failure, then the least loaded."""
        now = self._now()

        def rank(node: NodeId) -> tuple[bool, int, int]:
            has_failed = now - self._failed_ns.get(node, -AVOID_NS) < AVOID_NS
            return has_failed, self._load.get(node, 0), node

        return sorted(map(NodeId, self._peers.connected()), key=rank)

    async def _ask(
        self, node: NodeId, wants: list[_PendingFetch], answered: trio.Event, others: trio.CancelScope
    ) -> None:
        pending = [want for want in wants if not want.done.is_set()]
        try:
            while pending and (answers := await self._request(node, pending)):
                for want, data in zip(pending, answers, strict=False):
                    self._take(want, node, data)
                    await trio.lowlevel.checkpoint()  # each one was hashed and written: some 0.4 ms
                pending = [want for want in pending[len(answers) :] if not want.done.is_set()]
        finally:
            self._load[node] -= 1
            answered.set()
        if all(want.done.is_set() for want in wants):
            others.cancel()

    async def _request(self, node: NodeId, wants: list[_PendingFetch]) -> list[bytes | None]:
        """Requests chunks from one peer.

        Returns the data, or None, for each of the first few `wants`. Returns [] if the request fails.
        """
        body = [want.digest for want in wants[:CHUNK_ASK_MAX]]
        try:
            answer = await self._peers.request(node, wire.GET, body, timeout_s=REQUEST_TIMEOUT_S)
            return wire.found_of(answer, len(body))
        except errors.AspenError as error:
            logger.info("node=%d gives no chunks: %s", node, error)
            self._failed_ns[node] = self._now()
            for want in wants:
                want.answers.append(f"node {node}: {error}")
            return []

    def _take(self, want: _PendingFetch, node: NodeId, data: bytes | None) -> None:
        if want.done.is_set():
            return
        if data is None:
            want.answers.append(f"node {node} does not have it")
            return
        if digest_of(data) != want.digest:
            want.answers.append(f"node {node} sent data that does not match the digest")
            logger.error("node=%d chunk=%s was received with a wrong digest", node, want.digest.hex())
            return
        self.fetched_bytes += len(data)
        if want.waiting:
            want.data = data
        want.kept = self.keep(want.digest, data)
        want.found = True
        self._end(want)

    def keep(self, digest: bytes, data: bytes) -> bool:
        """Stores a verified chunk. False if there is no room for it."""
        try:
            if not self.has_room():
                return False
            self._chunk_store.add(digest, data)
        except errors.NoSpace:
            return False
        self._kept(digest)
        return True
