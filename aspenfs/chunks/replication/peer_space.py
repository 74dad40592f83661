"""Tracks whether a majority has disk space for the chunks of this node's speculative writes.

If the chunk of a speculative write is refused, that write and all later ones are lost. So a node that writes
chunks polls the voters' free space, and when there is too little, each such write waits for its own result.
Nothing is reserved: another program can still fill a disk between two polls.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from aspenfs.chunks.replication import wire
from aspenfs.chunks.replication.push import has_majority
from aspenfs.cluster.raft.types import Configuration, NodeId
from aspenfs.errors import AspenError
from aspenfs.limits import AHEAD_BYTES_MAX, CHUNK_SEGMENT_BYTES, WAL_SEGMENT_BYTES
from aspenfs.seams import PeerRequests

POLL_NS: Final = 250_000_000
VALID_NS: Final = 2_000_000_000  # of an answer, from its request
MARGIN_BYTES: Final = WAL_SEGMENT_BYTES + CHUNK_SEGMENT_BYTES  # the log and collection may take it at once


@dataclass(slots=True)
class _Voter:
    next_poll_ns: int = 0
    valid_until_ns: int = 0
    stored_bytes_max: int = 0  # it has space until `PeerSpace` has counted so many bytes


class PeerSpace:
    """Polls the free disk space of the other voters. All methods run in the loop's thread."""

    def __init__(
        self,
        peers: PeerRequests,
        configuration: Callable[[], Configuration],
        node: NodeId,
        now_ns: Callable[[], int],
    ) -> None:
        self._peers = peers
        self._configuration = configuration
        self._node = node
        self._now = now_ns
        self._nursery: trio.Nursery | None = None
        self._voters: dict[int, _Voter] = {}
        self._stored_bytes = 0

    def start(self, nursery: trio.Nursery) -> None:
        self._nursery = nursery

    def stop(self) -> None:
        self._nursery = None

    def note_stored(self, size_bytes: int) -> None:
        """Counts a new chunk of this node, which every voter will receive."""
        self._stored_bytes += size_bytes

    def poll(self) -> bool:
        """Returns whether this node and the connected voters with enough space form a majority.

        It refreshes old answers in the background, so the first call after a pause returns False.
        """
        configuration = self._configuration()
        now_ns = self._now()
        with_room = [int(self._node)]
        for node in self._peers.connected() & {*configuration.voters, *configuration.outgoing}:
            voter = self._voters.setdefault(node, _Voter())
            if now_ns >= voter.next_poll_ns and self._nursery is not None:
                voter.next_poll_ns = now_ns + VALID_NS  # one request at a time
                self._nursery.start_soon(self._request, NodeId(node), voter)
            if now_ns < voter.valid_until_ns and self._stored_bytes <= voter.stored_bytes_max:
                with_room.append(node)
        return has_majority(configuration, with_room)

    async def _request(self, node: NodeId, voter: _Voter) -> None:
        sent_ns = self._now()
        stored_bytes = self._stored_bytes
        with suppress(AspenError):  # its last answer expires
            answer = await self._peers.request(node, wire.ROOM, None, timeout_s=VALID_NS / 1e9)
            # All members may write at once, and each may have a queue of chunks on the way already.
            share_bytes = (wire.room_of(answer) - MARGIN_BYTES) // len(self._configuration().members)
            voter.stored_bytes_max = stored_bytes + share_bytes - AHEAD_BYTES_MAX
            voter.valid_until_ns = sent_ns + VALID_NS
        voter.next_poll_ns = sent_ns + POLL_NS
