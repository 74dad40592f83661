"""Starts a state transfer when this node has fallen behind the leader's log, or is in quarantine.

This module chooses the source and tracks the progress. The transfer is in `cluster/transfer/client.py`, and
installing the state in `replacement.py`. `cluster/raft/follower.py` and `divergence.py` decide that one is
needed.
"""

import logging
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final

import trio

from aspenfs.cluster.raft.types import StatePosition
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.cluster.transfer.client import StateTransferClient, StateTransferProgress
from aspenfs.errors import NoSpace, StorageError
from aspenfs.seams import PeerRequests

logger = logging.getLogger(__name__)

_AGAIN_S: Final = 5.0  # pause after an error of the local disk


class StateFetcher:
    """A background task that fetches and installs another node's state whenever this node needs one."""

    def __init__(self, store: NodeStore, peers: PeerRequests, directory: Path) -> None:
        self._store = store
        self._peers = peers
        self._client = StateTransferClient(peers, directory, seals=lambda: store.state.seals)
        self._asked = trio.Event()
        self._asks = 0  # rotates through the sources during a quarantine
        self._recovering = trio.CancelScope()
        self.progress: StateTransferProgress | None = None  # of the fetch under way
        store.consensus.state_wanted.append(self._want)
        store.suspended.append(self._ask)
        if store.quarantine is not None:
            self._ask()

    def _want(self, position: StatePosition, leader: int) -> None:
        """Starts a fetch because the leader has offered its state."""
        self._recovering.cancel()  # the leader's state also ends a quarantine, and is newer
        self._ask()

    def _ask(self) -> None:
        self._asked.set()

    async def run(self) -> None:
        """Waits until a state is needed and fetches it, repeatedly, until cancelled."""
        while True:
            await self._asked.wait()
            self._asked = trio.Event()
            if self._store.consensus.replica.installing is not None:
                await self._guarded(self._follow)
            elif self._store.quarantine is not None:
                await self._guarded(self._recover)

    async def _guarded(self, fetch: Callable[[], Awaitable[None]]) -> None:
        """Runs `fetch`, and handles errors of the local disk: the leader offers again, or a quarantine
        retries.
        """
        try:
            await fetch()
        except (NoSpace, StorageError, OSError) as error:
            logger.warning("the state could not be fetched: %s", error)
            if self._store.consensus.replica.installing is not None:
                self._store.consensus.replica.state_transfer_failed()
                self._store.consensus.wake()
            if self._store.quarantine is not None:
                await trio.sleep(_AGAIN_S)
                self._ask()
        finally:
            self.progress = None

    async def _follow(self) -> None:
        """Fetches and installs the leader's state, because the leader's log lacks entries that this node
        needs.
        """
        replica = self._store.consensus.replica
        wanted = replica.installing
        assert wanted is not None
        logger.info("index=%d the log does not reach back: fetching the state", wanted.index)
        fetched = await self._client.fetch(lambda: self._store.consensus.leader, wanted.index, self._note)
        await self._store.replacement.replace(fetched)
        logger.info("index=%d state fetched rows=%d bytes=%d", fetched.index, fetched.rows, fetched.bytes)

    async def _recover(self) -> None:
        """Ends a quarantine by fetching and installing the state of one of its source nodes."""
        store = self._store
        with trio.CancelScope() as self._recovering:
            fetched = await self._client.fetch(self._next_source, store.revision, self._note)
            if store.consensus.replica.installing is not None:
                return  # the leader has offered a newer one in this very moment
            await store.replacement.replace(fetched)
            logger.warning(
                "index=%d the quarantine is over: the state was fetched rows=%d bytes=%d",
                fetched.index,
                fetched.rows,
                fetched.bytes,
            )

    def _next_source(self) -> int:
        """Returns the next connected source node in rotation, or 0. So a source that has no state blocks
        nothing.
        """
        quarantine = self._store.quarantine
        assert quarantine is not None
        reachable = [node for node in quarantine.sources if node in self._peers.connected()]
        self._asks += 1
        return reachable[self._asks % len(reachable)] if reachable else 0

    def _note(self, progress: StateTransferProgress) -> None:
        self.progress = progress
