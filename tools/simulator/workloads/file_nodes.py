"""Runs the real tree files/ on a simulated process, with stand-ins for `NodeStore`, the peer network and
maintenance.

There is no kernel, and all nodes share one store of chunks. The programs that use the tree are in `files.py`.
"""

import random
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, cast

from blake3 import blake3

from aspenfs import errors
from aspenfs.chunks.core.backends import LocalChunks
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.features.files.core.schema import SCHEMA
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.files.tree.tree import FilesTree
from aspenfs.state_machine import commands
from aspenfs.state_machine.commands import Command
from aspenfs.state_machine.patience import PATIENCE, is_patient
from aspenfs.state_machine.speculative.writes import SpeculativeWrites
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Compare, Operation
from aspenfs.vfs.mount import Mount
from aspenfs.vfs.tree import Usage
from aspenfs.vfs.writes import UnsavedWrite
from tools.simulator.cluster import SimCluster
from tools.simulator.process import SimProcess
from tools.simulator.scheduler import SECOND
from tools.simulator.workloads.services import Done, ProcessTasks, first_outcome

_ROUND_S: Final = 0.5
_FAULT_PROBABILITY: Final = 0.01  # that a request or reply is lost, and also that it is delayed


async def _patiently(begin: Callable[[Done], object]) -> Any:
    """Returns the `first_outcome`. A patient task begins again after NoQuorum, as it does in `NodeStore`."""
    while True:
        try:
            return await first_outcome(begin)
        except errors.NoQuorum:
            if not is_patient():
                raise


class SimChunks:
    """Implements the part of `LocalChunks` that writing and reading use. No chunk is lost or collected."""

    def __init__(self) -> None:
        self._chunks: dict[bytes, bytes] = {}

    def put(self, data: bytes) -> bytes:
        digest = blake3(data).digest()
        self._chunks[digest] = bytes(data)
        return digest

    def get(self, digest: bytes, offset: int = 0, size: int | None = None) -> bytes:
        return self._chunks[digest][offset:][:size]

    def has(self, digest: bytes) -> bool:
        return digest in self._chunks


class SimMemberStore(ProcessTasks):
    """Implements `ProposalPort`, and the part of `Store` that files/ and snapshots use, for a member of a
    multi-node cluster.
    """

    alone = is_only_member = False

    def __init__(self, process: SimProcess) -> None:
        super().__init__(process)
        self.ahead = SpeculativeWrites(
            process.engine, process.node, process.machine.clock, self.event, self, SCHEMA
        )
        self.level_changed = process.engine.level_changed
        process.replaced.append(self.ahead.state_replaced)

    @property
    def level(self) -> int:
        return self.process.engine.level

    async def require_level(self, level: int) -> None:
        if self.level < level:
            raise errors.UpgradeNeeded(f"this needs feature level {level}")

    async def txn(self, compares: Sequence[Compare], then: Sequence[Operation], origin: object = None) -> Any:
        command, _ = self.process.engine.txn_command(compares, then, ())
        return await self._execute(command, origin)

    async def lease_grant(self, ttl_ms: int) -> int:
        return int(await self._execute(self.process.engine.grant_command(ttl_ms), None))

    async def lease_keepalive(self, lease: int) -> None:
        await self._execute(self.process.engine.keepalive_command(lease), None)

    async def lease_revoke(self, lease: int) -> None:
        await self._execute(self.process.engine.revoke_command(lease), None)

    async def _execute(self, command: Command, origin: object) -> Any:
        replica = self.process.replica
        patience = PATIENCE.get().lasts

        def propose(done: Done) -> None:
            replica.propose(commands.encode(command), (command, origin), done, patience=patience)
            self.soon(replica.pump)

        return await _patiently(propose)

    async def committed(self, revision: int | None = None) -> int:
        if revision is not None:
            return await self.process.engine.committed(revision)
        await self.ahead.drain()
        return self.revision

    @property
    def abandoned_total(self) -> int:
        return self.process.replica.proposals.abandoned_total

    def is_current(self, inodes: Collection[int] | None = None) -> bool:
        return self.process.replica.can_read(inodes)

    async def barrier(self, inodes: Collection[int] | None = None) -> int:
        replica = self.process.replica
        replica.keep_lease(inodes)
        if not replica.can_read(inodes):

            def read(done: Done) -> None:
                self.soon(replica.pump)
                replica.read(done, inodes)

            await _patiently(read)
        return self.revision

    # --- ProposalPort ---

    @property
    def has_leader(self) -> bool:
        return bool(self.process.raft.leader)

    def check(self, operations: Sequence[Operation]) -> None:
        """Accepts all operations: a simulated node has no space reserve and no quarantine."""

    def chunk_bytes(self, operations: Sequence[Operation]) -> int:
        return 0

    def is_prepared(self, operations: Sequence[Operation]) -> bool:
        return self.process.machine.rng.random() < 0.5

    async def prepare(self, operations: Sequence[Operation]) -> None:
        """Sometimes sleeps, to simulate the time that replicating chunks takes."""
        rng = self.process.machine.rng
        if rng.random() < 0.1:
            await self.sleep(rng.expovariate(20))

    def propose(self, command: Command, encoded: bytes, done: Done, origin: object = None) -> None:
        self.process.replica.propose(encoded, (command, origin), done)
        self.soon(self.process.replica.pump)


class SimFilesMount(Mount):
    """One node's mount of files/, which also implements `PeerRequests`. `hosts` has each node's
    latest mount.
    """

    def __init__(
        self,
        cluster: SimCluster,
        process: SimProcess,
        hosts: Mapping[int, SimFilesMount],
        chunks: SimChunks,
        rng: random.Random,
        *,
        nowsync: bool,
        repeats: bool = False,
    ) -> None:
        self._cluster = cluster
        self._hosts = hosts
        self._rng = rng
        self.process = process
        self.node = process.node
        self.nowsync = nowsync
        self.handlers: dict[str, Callable[[Any, Any], Awaitable[Any]]] = {}
        self.kept_bytes = b""  # all that the tree has handed over for keeping
        self.store = SimMemberStore(process)
        self.volume = Volume(
            cast("Store", self.store),
            RefcountedChunks(cast("Store", self.store), cast("LocalChunks", chunks)),
            process.machine.clock,
            tasks=self.store,
            is_member=lambda node: node in process.configuration.members,
            peers=self,
            nowsync=nowsync,
            repeats=repeats,
        )
        self.tree = FilesTree(self.volume, lambda: Usage(0, 0, 0, 0, 0), self, atime=False)
        process.replaced.extend((self.volume.delegations.state_replaced, self.tree.replaced))
        self.store.spawn(self._keep_up)

    @property
    def sends_flush(self) -> bool:
        return True

    def keep_unsaved(self, write: UnsavedWrite, error: errors.AspenError | None = None) -> None:
        self.kept_bytes += write.read()

    async def _keep_up(self) -> None:
        while True:
            with suppress(errors.AspenError):
                if self.volume.formatted:
                    await self.volume.delegations.round()
            await self.store.sleep(_ROUND_S)

    # --- PeerRequests ---

    def handle(self, kind: str, handler: Callable[[Any, Any], Awaitable[Any]]) -> None:
        self.handlers[kind] = handler

    def connected(self) -> set[int]:
        return {node for node in self._cluster.running if self._cluster.network.reachable(node, self.node)}

    async def request(self, to: int, kind: str, body: Any, *, timeout_s: float) -> Any:
        def begin(done: Done) -> None:
            def reply(outcome: object) -> None:
                self._cluster.trace(f"node {to} answers {kind} {body} of node {self.node}: {outcome}")
                self._carry(to, self.node, lambda: done(outcome))

            def arrive() -> None:
                host = self._hosts[to]
                if host.process.alive:
                    host.store.serve(lambda: host.handlers[kind](self.node, body), reply)

            self._carry(self.node, to, arrive)
            timeout_ns = int(timeout_s * SECOND) if to in self._cluster.running else 0
            self._cluster.scheduler.after(
                timeout_ns, lambda: done(errors.PeerUnreachable("no reply")), "files"
            )

        return await first_outcome(begin)

    def _carry(self, sender: int, to: int, arrive: Callable[[], object]) -> None:
        """Calls `arrive` after the network's delay. A few messages are late, and a few are lost."""
        chance = self._rng.random()
        if self._cluster.network.reachable(sender, to) and chance > _FAULT_PROBABILITY:
            late_ns = self._rng.randrange(2 * SECOND) if chance < 2 * _FAULT_PROBABILITY else 0
            self._cluster.scheduler.after(self._cluster.question_ns() + late_ns, arrive, "files")
