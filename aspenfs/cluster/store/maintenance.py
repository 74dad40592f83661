"""The periodic maintenance of a store, every SYNC_INTERVAL_MS.

Every node syncs and applies the entries that no caller waits for, returns free pages of its state to the file
system, and refills its reserve of disk space. The leader, or a single node, also expires leases, ends the
writer epochs of former members, and compacts history. A follower compacts history if its state is out of disk
space.
"""

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.cluster.store.disk_space import DiskSpace
from aspenfs.cluster.store.health import StoreHealth
from aspenfs.cluster.store.history_compaction import HistoryCompaction
from aspenfs.cluster.store.outage_detector import LeadershipSample, OutageDetector
from aspenfs.cluster.store.pipeline import Pipeline
from aspenfs.cluster.store.writer import CommandWriter
from aspenfs.host.loop import recurring
from aspenfs.host.loop.shared_timer import poll
from aspenfs.limits import SYNC_INTERVAL_MS
from aspenfs.state_machine import levels
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.speculative.writes import SpeculativeWrites

logger = logging.getLogger(__name__)

_EXPIRY_PAUSE_S: Final = 0.005  # between two entries of one expiry, in which the loop serves others
# Any other error stops a single node. ClusterError means that another node joined meanwhile.
_TOLERATED_ALONE: Final = (errors.NoSpace, errors.Compacted, errors.Corrupt, errors.ClusterError)


class StoreMaintenance:
    def __init__(
        self,
        engine: Engine,
        pipeline: Pipeline,
        writer: CommandWriter,
        health: StoreHealth,
        space: DiskSpace,
        ahead: SpeculativeWrites,
        directory: Path,
    ) -> None:
        self._engine = engine
        self._pipeline = pipeline
        self._writer = writer
        self._ahead = ahead
        self._consensus = pipeline.consensus
        self._health = health
        self._space = space
        self.compaction = HistoryCompaction(engine, writer, space, pipeline.applier.state.free_bytes)
        self._outages = OutageDetector(engine, directory)
        self._is_writing = False
        self._has_failed = False

    async def run(self) -> None:
        """Runs the maintenance every SYNC_INTERVAL_MS, until cancelled."""
        async with trio.open_nursery() as nursery:
            self._look_for_outage()
            while True:
                await poll(SYNC_INTERVAL_MS / 1000)
                self._look_for_outage()
                self._pipeline.advance()
                self._space.refill_reserve()
                has_work = self._consensus.leading or self._space.stall is not None
                if has_work and self._health.is_sound and not self._is_writing:
                    self._is_writing = True
                    nursery.start_soon(self._write)  # its wait for a quorum must not delay the local work
                elif self._has_failed and not has_work:  # a former leader stops reporting its failure
                    self._has_failed = False
                    recurring.HISTORY.keep_only()

    async def expire_leases(self) -> None:
        """Ends the expired leases. If there are none, a single node may record log time instead."""
        while await self._expire_some():
            await trio.sleep(_EXPIRY_PAUSE_S)
            self._look_for_outage()

    async def _expire_some(self) -> bool:
        """Ends one batch of expired leases. Returns True if it did, and more have expired."""
        if self._writer.is_held_up:  # the renewals of leases are held up too
            return False
        command = self._engine.expire_command(is_alone=self._consensus.replica.alone)
        if self._consensus.replica.alone:
            command = command or self._engine.time_command()
        elif command is not None:
            # Confirm leadership first: a leader without a majority must not end leases that nobody could
            # renew.
            await self._consensus.read_index()
            self._look_for_outage()
            command = self._engine.expire_command(is_alone=False) if self._consensus.leading else None
        return bool(command and await self._writer.execute(command) and self._engine.expired_leases())

    def _look_for_outage(self) -> None:
        raft = self._consensus.replica.raft
        leads = self._consensus.leading
        sight = LeadershipSample(
            running_ns=int(trio.current_time() * 1e9),
            term=raft.term,
            has_leader=bool(raft.leader),
            is_leading=leads,
            has_voted=bool(raft.vote),
        )
        # A long gap between two samples counts as an outage, so leases outlast the wait for a large command.
        if self._health.is_sound and not self._writer.is_held_up:
            with suppress(errors.Corrupt):  # a row about leases is damaged: only leases are unusable
                self._outages.look(sight)

    async def _end_epochs(self) -> None:
        """Ends the writer epochs of former members, and this node's own if it has become the only member."""
        for key, row in self._engine.range(writers.PREFIX, writers.END):
            node = writers.node_of(key)
            if node not in self._consensus.configuration.members:
                with suppress(errors.LeaseNotFound):
                    await self._writer.execute(self._engine.revoke_command(row.lease))
            elif self._consensus.replica.alone:
                await self._ahead.end()

    async def _lead(self) -> None:
        """Does the chores of a leader, if this node is one."""
        if not self._consensus.leading:
            return
        try:
            if self._consensus.replica.alone and self._space.is_log_full:
                await self._writer.probe_log_space()
            await self.expire_leases()
            if self._engine.level >= levels.DELEGATIONS:
                await self._end_epochs()
        except errors.NoSpace as error:  # compaction may be what makes room
            logger.debug("revision=%d a chore waits: %s", self._engine.revision, error)

    async def _write(self) -> None:
        """Does the chores that write to the log: those of a leader, and the compaction of history."""
        alone = self._consensus.replica.alone
        tolerated = _TOLERATED_ALONE if alone else (errors.AspenError,)
        try:
            await self._lead()
            await self.compaction.take_turn(is_alone=self._consensus.replica.alone, between_steps=self._lead)
            recurring.HISTORY.succeeded("compaction")
        except tolerated as error:
            recurring.HISTORY.failed(error, "compaction")
            self._has_failed = True
            logger.debug("revision=%d a chore waits: %s", self._engine.revision, error)
        except Exception as error:
            self._health.fail(error)
        finally:
            self._is_writing = False
