"""The periodic work of a store, every SYNC_INTERVAL_MS.

Every node syncs and applies the entries that no caller waits for, gives free pages of its state back to the
disk, and refills its reserve of disk space. The leader, or a node alone, also expires leases, ends the lives
of former members and compacts history. So does, for history, a follower whose state finds no room.
"""

import logging
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.kv import levels, writers
from aspenfs.kv.ahead import Ahead
from aspenfs.kv.engine import Engine
from aspenfs.limits import SYNC_INTERVAL_MS
from aspenfs.runtime.store.compaction import Compaction
from aspenfs.runtime.store.disk_space import DiskSpace
from aspenfs.runtime.store.health import Health
from aspenfs.runtime.store.outage_watch import OutageWatch, Sight
from aspenfs.runtime.store.pipeline import Pipeline
from aspenfs.runtime.store.writer import CommandWriter

logger = logging.getLogger(__name__)

# Any other error of a chore stops a node alone. ClusterError: another node joined during the chore.
_TOLERATED_ALONE: Final = (errors.NoSpace, errors.Compacted, errors.Corrupt, errors.ClusterError)


class Chores:
    def __init__(self, engine: Engine, pipeline: Pipeline, writer: CommandWriter, health: Health,
                 space: DiskSpace, ahead: Ahead, directory: Path) -> None:  # fmt: skip
        self._engine, self._pipeline, self._writer, self._ahead = engine, pipeline, writer, ahead
        self._consensus, self._health, self._space = pipeline.consensus, health, space
        self._compaction = Compaction(engine, writer, space, pipeline.applier.state.free_bytes)
        self._outages = OutageWatch(engine, directory)
        self._is_writing = False

    async def run(self) -> None:
        """Until cancelled."""
        async with trio.open_nursery() as nursery:
            self._look_for_outage()
            while True:
                await trio.sleep(SYNC_INTERVAL_MS / 1000)
                self._look_for_outage()
                self._pipeline.advance()
                self._space.refill_reserve()
                has_work = self._consensus.leading or self._space.stall is not None
                if has_work and self._health.is_sound and not self._is_writing:
                    self._is_writing = True
                    nursery.start_soon(self._write)  # its wait for a quorum must not delay the local chores

    async def expire_leases(self) -> None:
        """Ends the leases whose time is over."""
        command = self._engine.expire_command()
        if self._consensus.replica.alone:
            command = command or self._engine.time_command()
        elif command is not None:
            # A leader that has just lost its majority must not end what the outage keeps from being renewed.
            await self._consensus.read_index()
            self._look_for_outage()
            command = self._engine.expire_command() if self._consensus.leading else None
        if command is not None:
            await self._writer.execute(command)

    def _look_for_outage(self) -> None:
        raft, leads = self._consensus.replica.raft, self._consensus.leading
        sight = Sight(int(trio.current_time() * 1e9), raft.term, bool(raft.leader), leads, bool(raft.vote))
        if self._health.is_sound:
            with suppress(errors.Corrupt):  # a row about leases is damaged: only leases are unusable
                self._outages.look(sight)

    async def _end_lives(self) -> None:
        """Ends the lives of nodes that are no members any more, and that of a node that is left alone."""
        for key, row in self._engine.range(writers.PREFIX, writers.END):
            node = writers.node_of(key)
            if node not in self._consensus.configuration.members:
                with suppress(errors.LeaseNotFound):
                    await self._writer.execute(self._engine.revoke_command(row.lease))
            elif self._consensus.replica.alone:
                await self._ahead.end()

    async def _lead(self) -> None:
        if self._consensus.replica.alone and self._space.is_log_full:
            await self._writer.probe_log_space()
        await self.expire_leases()
        if self._engine.level >= levels.DELEGATIONS:
            await self._end_lives()

    async def _write(self) -> None:
        alone = self._consensus.replica.alone
        tolerated = _TOLERATED_ALONE if alone else (errors.AspenError,)
        try:
            try:
                if self._consensus.leading:
                    await self._lead()
            except errors.NoSpace as error:  # compaction may be what makes room
                logger.debug("revision=%d a chore waits: %s", self._engine.revision, error)
            await self._compaction.take_turn()
        except tolerated as error:
            logger.debug("revision=%d a chore waits: %s", self._engine.revision, error)
        except Exception as error:
            self._health.fail(error)
        finally:
            self._is_writing = False
