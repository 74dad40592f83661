"""Fetching another node's state: when the leader's log no longer reaches back to this node, or in quarantine.

Belongs here: when it is done, from whom, and its progress. Not here: the transfer
(`snapshots/client.py`), putting the state in place (`replacement.py`), when it is needed
(`cluster/follower.py`, `divergence.py`).
"""

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import trio

from aspenfs.cluster.types import Snapshot
from aspenfs.errors import NoSpace, StorageError
from aspenfs.runtime.snapshots.client import Progress, SnapshotClient
from aspenfs.runtime.store.node_store import NodeStore
from aspenfs.seams import PeerRequests

logger = logging.getLogger(__name__)

_AGAIN_S: Final = 5.0  # after this node's disk has refused


class CatchingUp:
    """`run` beside the store, while there may be a network."""

    def __init__(self, store: NodeStore, peers: PeerRequests, directory: Path) -> None:
        self._store, self._peers = store, peers
        self._client = SnapshotClient(peers, directory, seals=lambda: store.state.seals)
        self._asked = trio.Event()
        self._asks = 0  # of sources of a node in quarantine
        self._recovering = trio.CancelScope()
        self.progress: Progress | None = None  # of the fetch under way
        store.consensus.snapshot_wanted.append(self._want)
        store.suspended.append(self._ask)
        if store.quarantine is not None:
            self._ask()

    def _want(self, snapshot: Snapshot, leader: int) -> None:
        self._recovering.cancel()  # that state is as good, and newer
        self._ask()

    def _ask(self) -> None:
        self._asked.set()

    async def run(self) -> None:
        """Until cancelled."""
        while True:
            await self._asked.wait()
            self._asked = trio.Event()
            if self._store.consensus.replica.installing is not None:
                await self._guarded(self._follow)
            elif self._store.quarantine is not None:
                await self._guarded(self._recover)

    async def _guarded(self, fetch: Callable[[], Awaitable[None]]) -> None:
        """An error of the local disk ends the attempt. The leader offers again; a quarantine retries."""
        try:
            await fetch()
        except (NoSpace, StorageError, OSError) as error:
            logger.warning("the state could not be fetched: %s", error)
            if self._store.consensus.replica.installing is not None:
                self._store.consensus.replica.snapshot_failed()
                self._store.consensus.wake()
            if self._store.quarantine is not None:
                await trio.sleep(_AGAIN_S)
                self._ask()
        finally:
            self.progress = None

    async def _follow(self) -> None:
        """The leader's log does not reach back to where this node is."""
        replica = self._store.consensus.replica
        wanted = replica.installing
        assert wanted is not None
        logger.info("index=%d the log does not reach back: fetching the state", wanted.index)
        fetched = await self._client.fetch(lambda: self._store.consensus.leader, wanted.index, self._note)
        await self._store.replacement.replace(fetched)
        logger.info("index=%d state fetched rows=%d bytes=%d", fetched.index, fetched.rows, fetched.bytes)

    async def _recover(self) -> None:
        """Ends a quarantine with the state of one of its sources."""
        store = self._store
        with trio.CancelScope() as self._recovering:
            fetched = await self._client.fetch(self._next_source, store.revision, self._note)
            if store.consensus.replica.installing is not None:
                return  # the leader has offered a newer one in this very moment
            await store.replacement.replace(fetched)
            logger.warning("index=%d the quarantine is over: the state was fetched rows=%d bytes=%d",
                           fetched.index, fetched.rows, fetched.bytes)  # fmt: skip

    def _next_source(self) -> int:
        """The connected sources in turn, so that one without a snapshot blocks nothing; 0: none."""
        quarantine = self._store.quarantine
        assert quarantine is not None
        there = [node for node in quarantine.sources if node in self._peers.connected()]
        self._asks += 1
        return there[self._asks % len(there)] if there else 0

    def _note(self, progress: Progress) -> None:
        self.progress = progress
