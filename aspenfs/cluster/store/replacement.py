"""Takes a bad state out of service, and installs another node's state while the store runs.

Related modules detect a bad state (`divergence.py`), fetch another (`state_fetcher.py`), mark the quarantine
on disk (`cluster/state/quarantine.py`), and swap the directories (`cluster/transfer/client.py`).
"""

import logging
from collections.abc import Callable
from functools import partial

import trio

from aspenfs.cluster.raft.types import StatePosition
from aspenfs.cluster.state.damage import StateDamage
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.quarantine import StateQuarantine
from aspenfs.cluster.store.health import StoreHealth
from aspenfs.cluster.store.pipeline import Pipeline, stored_configuration
from aspenfs.cluster.store.storage import NodeStorage
from aspenfs.cluster.transfer.client import FetchedState, install
from aspenfs.host.state_directory.state_swap import STATE_DIRECTORY
from aspenfs.limits import TICK_MS
from aspenfs.state_machine.engine import Engine

logger = logging.getLogger(__name__)


class StateReplacement:
    def __init__(
        self,
        storage: NodeStorage,
        engine: Engine,
        pipeline: Pipeline,
        health: StoreHealth,
        damage: StateDamage,
    ) -> None:
        self._storage = storage
        self._engine = engine
        self._pipeline = pipeline
        self._health = health
        self._damage = damage
        self._consensus = pipeline.consensus
        self._replica = pipeline.consensus.replica
        self.suspended: list[Callable[[], object]] = []  # called when a quarantine begins
        self.replaced: list[Callable[[], object]] = []  # called after `replace`: every cached row is stale
        if storage.quarantine_at_start is not None:
            self.suspend(storage.quarantine_at_start)

    def suspend(self, marker: StateQuarantine) -> None:
        """Begins a quarantine: until `replace`, no entry is evaluated, and callers get Diverged.

        The node still appends to its log, and votes.
        """
        if not self._health.is_sound:
            return
        logger.error(
            "index=%d quarantine: %s (%s on this node, %s on nodes %s): it serves no requests until it has "
            "fetched their state. If that does not finish, check aspen status",
            marker.index,
            marker.cause,
            marker.found.hex()[:16] or "unreadable",
            marker.digest.hex()[:16] or "intact",
            " ".join(map(str, marker.sources)),
        )
        self._health.begin_quarantine(marker)
        self._replica.suspend(marker.error())
        for callback in self.suspended:
            callback()

    async def replace(self, fetched: FetchedState) -> None:
        """Installs the state in `state.new`, which was fetched from another node. An error stops the store.

        No entry may be evaluated meanwhile: the replica must be suspended, or waiting for this state
        transfer. Callers that wait for a revision which the new state includes are woken.
        """
        assert fetched.index >= self._engine.revision, "a state of the past"
        position = StatePosition(fetched.index, fetched.term, stored_configuration(fetched.configuration))
        consensus = self._consensus
        storage = self._storage
        await self._wait_for_log_space()
        keeps_log = consensus.prepare_restore(position)
        while keeps_log and consensus.persisted < fetched.index:
            self._pipeline.syncer.request()  # after a loss of power the log must still continue that state
            await trio.sleep(TICK_MS / 1000)
        put_in_place = partial(install, storage.directory, storage.wal, fetched.index, keeps_log=keeps_log)
        try:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(self._pipeline.applier.stop)
                await trio.to_thread.run_sync(put_in_place)
            self._switch_to(position, keeps_log=keeps_log)
        except BaseException as error:
            self._health.fail(error)
            raise
        self._consensus.wake()  # the replica may have messages to send and entries to sync
        for callback in self.replaced:
            callback()

    async def _wait_for_log_space(self) -> None:
        """Waits until the replica's log writes succeed again.

        The replica retries a refused write at each tick, and those entries would not continue an emptied log.
        """
        if self._replica.is_stalled:
            logger.warning(
                "cannot install the fetched state until there is space for the log: "
                "free disk space on its file system"
            )
        while self._replica.is_stalled:
            self._health.check_not_stopped()
            await trio.sleep(TICK_MS / 1000)

    def _switch_to(self, position: StatePosition, *, keeps_log: bool) -> None:
        """Switches the store to the installed state. It does not suspend, so readers see the old state or the
        new.
        """
        self._storage.state.adopt(StateDb(self._storage.directory / STATE_DIRECTORY))
        self._engine.rebase(position.index)
        self._consensus.rebase(position, keeps_log=keeps_log)
        self._pipeline.restart_applier(position.index)
        self._health.check_not_stopped()
        self._health.end_quarantine()
        self._damage.forget()
        if keeps_log:
            self._replica.resume()
        else:
            self._replica.state_installed(position)
