"""Checks that nodes can use the object stores: this node regularly, and all nodes on request.

Without this, a node with wrong credentials would look healthy until its first cache miss.
"""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.chunks.bucket.buckets import Buckets
from aspenfs.limits import BUCKET_PROBE_S, BUCKET_RETRY_WINDOW_S
from aspenfs.seams import PeerRequests
from aspenfs.state_machine.store import Store

log = logging.getLogger(__name__)

KIND: Final = "bucket.probe"  # the id of a place; the answer: why the node cannot use it, or ""
_AGAIN_S: Final = 2.0  # after a failure


class BucketProbes:
    """Tests access to each place in use, by reading its marker object."""

    def __init__(
        self, store: Store, buckets: Buckets, peers: PeerRequests, used: Callable[[], Collection[int]]
    ) -> None:
        """`used` returns the places that the cluster depends on."""
        self._store = store
        self._buckets = buckets
        self._peers = peers
        self._used = used
        self._failures: dict[int, str] = {}
        self._pause = trio.CancelScope()
        buckets.changed.append(lambda: self._pause.cancel())
        peers.handle(KIND, self._answer)

    @property
    def failures(self) -> list[str]:
        return [self._failures[place] for place in self._used() if place in self._failures]

    async def run(self) -> None:
        """Probes all places in use periodically, until cancelled."""
        while True:
            self._pause = trio.CancelScope()
            for place in self._used():
                await self.probe(place)
            with self._pause:
                await trio.sleep(_AGAIN_S if self.failures else BUCKET_PROBE_S)

    async def probe(self, place: int) -> str:
        """Probes a place. Returns the reason why this node cannot use it, or "" if it can."""
        try:
            await self._buckets.confirm(place)
        except errors.AspenError as error:
            if place not in self._failures:
                log.warning("the object store cannot be used: %s", error)
                self._pause.cancel()
            self._failures[place] = str(error)
            return str(error)
        if self._failures.pop(place, None):
            log.info("the object store works again url=%s", self._buckets.bucket(place).url)
        return ""

    async def probe_everywhere(self, place: int) -> dict[int, str]:
        """Probes a place from all connected nodes. Returns the failures by node id, omitting nodes that do
        not answer.
        """
        causes: dict[int, str] = {}

        async def ask(node: int) -> None:
            with suppress(errors.AspenError):
                answer = await self._peers.request(node, KIND, place, timeout_s=2 * BUCKET_RETRY_WINDOW_S)
                causes[node] = str(answer)

        async with trio.open_nursery() as nursery:
            for node in self._peers.connected():
                nursery.start_soon(ask, node)
            causes[self._store.node_id] = await self.probe(place)
        return {node: cause for node, cause in sorted(causes.items()) if cause}

    async def _answer(self, sender: int, place: Any) -> str:
        await self._store.barrier()
        if type(place) is not int or place not in self._buckets.settings.places:
            raise errors.ProtocolError("bucket.probe: unknown object store")
        return await self.probe(place)
