"""Builds all parts of a node, connects them, and serves the mount until it is stopped.

All construction and the order of startup and shutdown are in this module. The surrounding process is in
`process.py`.
"""

import gc
import logging
import mmap
import os
import signal
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.backup.online_backup import OnlineBackup, pin_objects
from aspenfs.chunks.bucket.buckets import Buckets, s3_opener
from aspenfs.chunks.core.garbage import GarbageCandidates
from aspenfs.chunks.core.locations import has_chunks_of
from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.chunks.objects.service import ESSENTIAL, ObjectService
from aspenfs.chunks.replication.group_sync import GroupSync
from aspenfs.chunks.replication.replicator import ChunkReplicator
from aspenfs.chunks.rpc import ChunksControl
from aspenfs.cluster.consensus.clock_watch import ClockWatch
from aspenfs.cluster.consensus.replication_lag import ReplicationLag
from aspenfs.cluster.members.manager import MemberManager
from aspenfs.cluster.members.overview import REFUSED, WAS_REMOVED, ClusterProblem, name_of
from aspenfs.cluster.members.peer_service import DeferredPeers, PeerService
from aspenfs.cluster.members.reports import MemberReports
from aspenfs.cluster.members.upgrades import LevelUpgrader
from aspenfs.cluster.peers import credentials
from aspenfs.cluster.peers import settings as peer_settings
from aspenfs.cluster.raft.types import NodeId
from aspenfs.cluster.rpc import ClusterControl
from aspenfs.cluster.store.checkpoints import Checkpoints
from aspenfs.cluster.store.disk_space import DiskReserve
from aspenfs.cluster.store.divergence import DivergenceDetector
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.cluster.store.state_fetcher import StateFetcher
from aspenfs.cluster.transfer.server import StateTransferServer
from aspenfs.control.command import Call
from aspenfs.control.command import Command as ControlCommand
from aspenfs.control.keepalive import with_keepalive
from aspenfs.control.server import ControlServer
from aspenfs.daemon import last_mount
from aspenfs.daemon.acl import ClusterAcl
from aspenfs.daemon.cache_expiry import CacheExpiry
from aspenfs.daemon.check.node import OnlineCheck
from aspenfs.daemon.check.object_stores import ObjectsCheck
from aspenfs.daemon.garbage_collection import GarbageCollection
from aspenfs.daemon.mount_options import MountOptions
from aspenfs.daemon.readiness import MountCallbacks
from aspenfs.daemon.status.cluster import ChunkFacts, ClusterFacts, StateFacts, describe_cluster
from aspenfs.daemon.status.damaged_rows import DamagedRows
from aspenfs.daemon.status.document import describe
from aspenfs.daemon.status.health_checks import HealthChecks
from aspenfs.daemon.status.lost_changes import LostChanges
from aspenfs.daemon.status.metrics import Metrics, for_prometheus
from aspenfs.daemon.status.recent_events import RecentEvents
from aspenfs.daemon.tasks import BackgroundTasks, pause
from aspenfs.daemon.trees import Trees
from aspenfs.events.core import cluster_events
from aspenfs.features import records
from aspenfs.features.files.core.schema import SCHEMA
from aspenfs.features.files.core.volume import Volume
from aspenfs.features.resources import Resources
from aspenfs.features.status.tree.tree import metrics as metrics_text
from aspenfs.fuse import handshake
from aspenfs.fuse.extra_requests import ExtraRequests
from aspenfs.fuse.handshake import Handshake
from aspenfs.fuse.locks import lock_calls, lock_fast_paths
from aspenfs.fuse.loop import SPIN_US
from aspenfs.fuse.notifier import Notifier
from aspenfs.fuse.operations import AttributeOverrides, Operations
from aspenfs.fuse.raw import RawCalls
from aspenfs.fuse.session import serve
from aspenfs.host import descriptors, identity, installed, state_swap
from aspenfs.host.disk import RealDisk
from aspenfs.host.paths import StateDirectory
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.kv.levels import CLUSTER_ACL
from aspenfs.vfs.coherence import Coherence
from aspenfs.vfs.filesystem import FileSystem
from aspenfs.vfs.inodes import ROOT_INODE
from aspenfs.vfs.tree import Usage
from aspenfs.web import metrics_endpoint
from aspenfs.web.server import HttpServer

log = logging.getLogger(__name__)

GC_THRESHOLDS: Final = (50_000, 20, 100)  # a listing of thousands of entries is not garbage


class Node:
    """All parts of one mounted node. Must be constructed inside the trio loop that runs it."""

    def __init__(self, options: MountOptions, directory: StateDirectory) -> None:
        self.options, self.directory = options, directory
        self._control: ControlServer | None = None
        descriptors.raise_limit()
        self.clock = clock = SystemClock()
        disk = RealDisk(directory.path)
        state_swap.recover(disk)  # before any read: it may finish a replacement of the state
        if credentials.load(directory.path) is None:  # with a certificate, `load` detects a lost log
            identity.check_data_present(directory.path)
            identity.create_log_id(directory.path, SystemEntropy())
        incarnation = identity.begin_incarnation(directory.path, SystemEntropy())
        self.chunk_store = ChunkStore.open(disk)
        self.store = NodeStore.open(
            directory.path,
            clock,
            SystemEntropy(),
            name=options.name,
            disk=disk,
            pre_sync=[self._sync_chunks],
            pre_sync_due=self._must_sync_chunks,
            verify_entry=partial(has_chunks_of, self.chunk_store.has),
            reserve=DiskReserve(directory.path),
            incarnation=incarnation.number,
            salvages=True,
            schema=SCHEMA,
            essential=[*ESSENTIAL, *(prefix for record in records() for prefix in record.essential())],
        )
        if self.store.identity.name != options.name:
            raise errors.InvalidArgument(
                f"{directory.path} holds the cluster {self.store.identity.name!r}, not {options.name!r}: "
                "mount it by its name, or name another state directory with -o state_dir="
            )
        self._make_cluster_parts(disk, incarnation)
        self.tasks = BackgroundTasks()
        self.chunks = RefcountedChunks(
            self.store, self.replicator, self.replicator, self.garbage, trio.lowlevel.checkpoint
        )
        self.volume = Volume(
            self.store,
            self.chunks,
            clock,
            peers=self.peers,
            nowsync=options.nowsync,
            tasks=self.tasks,
            is_member=self._is_member,
            yield_to_loop=trio.lowlevel.checkpoint,
        )
        self.members.before_removal.append(self.volume.delegations.recalls.ask_to_leave)
        self.objects = ObjectService(
            self.buckets,
            self.replicator,
            self.peers,
            clock,
            SystemEntropy(),
            is_in_use=self._is_in_use,
            leads=lambda: self.store.consensus.leading,
            sync=self.chunk_sync,
            disk_size=self._disk_size,
        )
        self.chunks_control = ChunksControl(
            self.store,
            self.buckets,
            self.objects,
            self.peers,
            directory.path,
            SystemEntropy(),
            partial(name_of, self.members),
            self._was_removed,
        )
        self.trees = Trees(
            Resources(
                store=self.store,
                volume=self.volume,
                chunks=self.chunks,
                tasks=self.tasks,
                clock=clock,
                status=self.status,
                metrics=self.metrics,
                node_names=lambda: {node: member.name for node, member in self.members.table().items()},
                peers=self.peers,
                unseal=options.unseal,
                hooks_file=options.hooks,
                usage=self._usage,
                directory=directory.path,
                atime=options.atime != "noatime",
                sync=options.sync,
                uid=os.geteuid(),
                gid=os.getegid(),
                has_network=self.has_network,
                cluster=f"{options.name}/{self.store.identity.cluster_id.hex()}",
                release=installed.release(),
                view=self._view,
            )
        )
        self.notifier = notifier = Notifier(
            lambda: [ROOT_INODE, *self.filesystem.inodes.known],
            lambda inode: self.filesystem.inodes.knows(inode),
        )
        coherence = Coherence(self.store, options.consistency, notifier, pause, has_network=self.has_network)
        self.overrides = AttributeOverrides(
            options.uid,
            options.gid,
            options.umask or 0,
            options.attr_timeout_s,
            options.entry_timeout_s,
            options.sync,
        )
        self.filesystem = filesystem = FileSystem(
            self.trees.makers(),
            clock.time_ns(),
            coherence,
            trio.lowlevel.checkpoint,
            owners_shown=self.overrides.shows_owners,
            page_bytes=mmap.PAGESIZE,
        )
        self.collection = GarbageCollection(self.chunks, self.chunk_store, self.store.space.note_collection)
        self.expiry = CacheExpiry(filesystem, notifier)
        self.store.replaced.append(self.filesystem.replaced)
        self.store.ahead.ended.append(lambda loss: filesystem.on_change(loss.events, own=False))
        self.store.replaced.append(self.volume.delegations.state_replaced)
        self.store.suspended.append(self.volume.forget_ids)
        self.store.suspended.append(lambda: coherence.invalidate_all(filesystem.inodes.known))
        self.front = HttpServer(self.trees.routes)
        self.stop = trio.Event()
        self._announcing = trio.CancelScope()
        self.events = RecentEvents(self._view, self._cluster_view, clock.time_ns)
        self.losses = LostChanges(self.volume, self.tasks, directory.path, self.events.note)

    def _make_cluster_parts(self, disk: RealDisk, incarnation: identity.Incarnation) -> None:
        """Builds the parts that communicate with other nodes. A single node has them too."""
        path, store, clock, entropy = self.directory.path, self.store, self.clock, SystemEntropy()
        consensus, options = store.consensus, self.options
        self.peers = peers = DeferredPeers()
        self.chunk_sync = GroupSync(self.chunk_store.sync, lambda: self.chunk_store.dirty)
        self.buckets = Buckets(
            store,
            store.identity.cluster_id,
            s3_opener(path),
            upload=options.upload,
            cache_bytes=options.cache_bytes,
        )
        store.replaced.append(self.buckets.reload)
        self.garbage = GarbageCandidates(store)
        self.garbage.protect(store.ahead.needs_chunk)
        self.replicator = replicator = ChunkReplicator(
            self.chunk_store,
            store,
            peers,
            lambda: consensus.configuration,
            NodeId(store.node_id),
            clock,
            self.garbage,
            sync=self.chunk_sync,
            leads=lambda: consensus.leading,
            refusal=lambda: store.space.refusal,
            free_bytes=lambda: 0 if store.space.is_log_full else disk.free_bytes(),
        )
        store.await_before_proposals(replicator.before_propose)
        store.observe(replicator.observe, (CHUNK_PREFIX[:2],))
        store.replaced.append(replicator.state_replaced)
        self.members = MemberManager(store, consensus, peers, replicator.lacking)
        self.lags = ReplicationLag(consensus)
        settings = peer_settings.effective(path, options.listen, options.advertise)
        own = self.members.table().get(store.node_id)
        if settings is None and own is not None and not store.alone:
            settings = peer_settings.recreate(path, own.name, own.addresses)
        # The node may get a network later, but the flags negotiated with the kernel at mount time stay.
        self.has_network = settings is not None
        self.peering = PeerService(
            path, store, self.members, self.lags, peers, incarnation, clock, entropy, settings
        )
        self.upgrades = LevelUpgrader(store, self.members, self.peering.known_level)
        self.acl = ClusterAcl(
            options, store, peers, lambda: bool(self.upgrades.outdated(CLUSTER_ACL)), self._is_down
        )
        self.clocks = ClockWatch(consensus, peers, clock, incarnation.number)
        self.damaged = DamagedRows(store)
        self.health_checks = HealthChecks(
            path,
            store,
            self.chunk_store,
            self.members,
            self.peering,
            clock,
            self._chunk_facts,
            damaged=self.damaged,
            has_network=self.has_network,
            component_problems=lambda: [
                *self.losses.problems(),
                *self.chunks_control.problems(),
                *self._acl_problems(),
                *self.trees.problems(),
            ],
        )
        self.reports = MemberReports(peers, clock, self.health_checks, installed.release())
        self.catching_up = StateFetcher(store, peers, path)
        self.transfers = StateTransferServer(
            store.state, entropy, disk.free_bytes, lambda: store.quarantine and store.quarantine.error()
        )
        self.transfers.register(peers)
        store.suspended.append(self.transfers.expire)
        self.checkpoints = Checkpoints(store.state, store.pipeline.applier, disk.free_bytes)
        self.divergence = DivergenceDetector(store, self.checkpoints, peers, clock, self.members.step_down)

    # --- callbacks for the lower layers ---

    def _must_sync_chunks(self) -> bool:
        # Nothing is dirty during the replay, when there is no replicator yet.
        return self.chunk_store.dirty and self.replicator.must_sync_with_log

    def _sync_chunks(self) -> None:
        """Runs in the sync thread before the log is synced: chunks must be durable before their entry."""
        if self._must_sync_chunks():
            self.chunk_store.sync()

    def _is_in_use(self, digest: bytes) -> bool:
        return digest in self.chunks.pinned or self.store.ahead.needs_chunk(digest)

    def _disk_size(self) -> tuple[int, int]:
        disk = os.statvfs(self.directory.path)
        return disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize

    def _usage(self) -> Usage:
        disk = os.statvfs(self.directory.path)
        free = disk.f_bavail if self.store.space.refusal is None else 0  # the rest is reserved for deletes
        return self.objects.usage(Usage(disk.f_frsize, disk.f_blocks, free, 0, 0))

    def status(self, *, with_paths: bool = False) -> Mapping[str, Any]:
        """Returns the status document. `with_paths` adds the paths of lost changes, which cluster/ must not
        show.
        """
        status = describe(
            self.options,
            self.store,
            self.chunk_store,
            self.volume,
            self.filesystem,
            self.notifier,
            self._cluster_facts(),
            {
                **self.trees.figures(),
                **self.objects.figures(),
                **self.front.figures(),
                **(self._control.figures() if self._control else {}),
            },
            [*self.trees.warnings(), *self.objects.warnings(), *self.front.warnings()],
        )
        losses = self.losses.rows(with_paths=with_paths)
        return {
            **status,
            **self.chunks_control.summary(),
            "losses": losses,
            "events": self.events.for_status(),
        }

    def metrics(self) -> Metrics:
        return for_prometheus({**self.status()["figures"], **self.trees.series()})

    def _cluster_facts(self) -> ClusterFacts:
        return ClusterFacts(
            self.store.node_id,
            self.members,
            self.lags,
            self.store.consensus,
            self.peering,
            self._chunk_facts,
            lambda: self.catching_up.progress,
            lambda: StateFacts(self.divergence.latest, self.store.quarantine),
            self.clocks.rates,
            self.health_checks,
            self.reports,
            self.upgrades,
        )

    def _cluster_view(self) -> Mapping[str, Any]:
        """Returns the part of the status from which `cluster/events` is derived."""
        status = describe_cluster(self._cluster_facts(), self.clock.time_ns())
        return {**status.fields, "problems": [problem._asdict() for problem in status.problems]}

    def _view(self) -> cluster_events.ObservedCluster:
        consensus, network = self.store.consensus, self.peering.network
        up = {self.store.node_id, *(network.connected() if network is not None else ())}
        members = {
            int(node): cluster_events.ObservedMember(
                name_of(self.members, node),
                self.members.role(node).replace("leader", "voter"),
                node in up,
                self.transfers.sent.get(node, 0),
            )
            for node in self.members.configuration.members
        }
        return cluster_events.ObservedCluster(consensus.leader, consensus.term, members)

    def _chunk_facts(self) -> ChunkFacts:
        status = self.replicator.status()
        return ChunkFacts(status.missing, status.unavailable, status.waiting_for_room)

    # --- coherence ---

    def _is_member(self, node_id: int) -> bool:
        now = self.store.consensus.configuration
        return any(node_id in some for some in (now.voters, now.outgoing, now.learners, now.learners_next))

    # --- startup and shutdown ---

    async def run(self, progress: MountCallbacks) -> None:
        """Serves until unmounted, stopped by a signal, or the store fails."""
        options = self.options
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.store.run)
                await nursery.start(self.tasks.run)
                await nursery.start(self.replicator.run)
                await nursery.start(self.objects.run)
                nursery.start_soon(self.chunks_control.run)
                nursery.start_soon(self.damaged.run)
                nursery.start_soon(self.clocks.run)
                nursery.start_soon(self.reports.run)
                nursery.start_soon(self.catching_up.run)
                nursery.start_soon(self.transfers.run)
                nursery.start_soon(self.checkpoints.run)
                nursery.start_soon(self.divergence.run)
                await nursery.start(self.peering.run)
                nursery.start_soon(self.upgrades.run)
                # The control socket opens before the mount, so that a join can show its progress.
                cluster = ClusterControl(
                    self.store.identity,
                    self.store,
                    self.members,
                    self.lags,
                    self.peering,
                    self.reports,
                    self.clock,
                    SystemEntropy(),
                )
                check = OnlineCheck(self.store, self.chunk_store, self.replicator)
                objects_check = ObjectsCheck(self.store, self.objects, self.chunks_control)
                backup = OnlineBackup(
                    self.store,
                    self.chunks,
                    self.chunk_store,
                    self.clock,
                    self.directory.path,
                    installed.release(),
                    self.volume.delegations.ask_all,
                    partial(pin_objects, self.store, self.objects),
                )
                handlers = {
                    "check": check.handle,
                    "backup": backup.handle,
                    "sync": self._sync,
                    "state.digest": self._digest,
                    "state.compare": self._compare,
                    "chunks.check": with_keepalive(objects_check.handle),
                    **cluster.handlers,
                    **self.chunks_control.handlers,
                }
                self._control = control = ControlServer(
                    partial(self.status, with_paths=True),
                    {method: ControlCommand(handler) for method, handler in handlers.items()},
                    *self.trees.control(),
                    release=installed.release(),
                    has_leader=lambda: bool(self.store.consensus.replica.raft.leader),
                )
                await nursery.start(partial(control.serve, str(self.directory.control_socket)))
                is_new = await self._ensure_formatted()
                await self._decide_acl(is_new=is_new)
                self.store.observe(self.filesystem.observe, self.filesystem.keyspaces)
                self.losses.begin()
                await self.trees.begin()
                log.info("state is open revision=%d", self.store.revision)
                if options.subtree != "/":
                    await self.filesystem.inodes.use_subtree(os.fsencode(options.subtree))
                if options.metrics is not None:
                    await nursery.start(
                        metrics_endpoint.serve,
                        options.metrics,
                        lambda: metrics_text({"metrics": self.metrics()}),
                    )
                await self.front.start(
                    nursery,
                    str(self.directory.http_socket),
                    options.http,
                    options.http_cert,
                    options.http_key,
                )
                nursery.start_soon(self.acl.run)
                nursery.start_soon(self.trees.run)
                nursery.start_soon(self.collection.run)
                nursery.start_soon(self.expiry.run)
                nursery.start_soon(self._signals)
                nursery.start_soon(self.events.run)
                gc.collect()
                gc.freeze()
                gc.set_threshold(*GC_THRESHOLDS)
                operations = Operations(self.filesystem, self.overrides, acl=self.acl.is_on)
                calls = {**ExtraRequests(operations).handlers(), **lock_calls(self.filesystem)}
                fast_paths = lock_fast_paths(self.filesystem)
                try:
                    await serve(
                        operations,
                        RawCalls(calls, self._handshake().initialised, fast_paths, operations.endless),
                        options.mountpoint,
                        options.fuse_options(),
                        spin_us=SPIN_US if options.spin_us is None else options.spin_us,
                        no_spin=lambda: self.store.committing or self.chunk_sync.busy,
                        notifier=self.notifier,
                        ready=partial(nursery.start_soon, self._announce, progress),
                        stop=self.stop,
                    )
                finally:
                    self._announcing.cancel()
                    progress.unmounted()
                    await self._finish()
                nursery.cancel_scope.cancel()
        finally:
            try:
                self.store.close()  # syncs the chunks that its log names
            finally:
                self.chunk_store.close()

    async def _decide_acl(self, *, is_new: bool) -> None:
        """Decides whether this mount enforces ACLs.

        A single node that an older release mounted with `acl` keeps its feature level, so that a downgrade
        stays possible. It remembers the option locally and reports it to nodes that join.
        """
        last = last_mount.find(self.directory)
        others = self.members.configuration.members - {self.store.node_id}
        await self.acl.decide(others, may_raise_level=is_new or bool(last and "acl" not in last.options))

    def _is_down(self, node: int) -> bool:
        network, leader = self.peering.network, self.store.consensus.leader
        return network is None or (network.peer_error(node) is not None and node != leader)

    def _handshake(self) -> Handshake:
        return Handshake(
            handshake.PARALLEL_DIROPS
            | handshake.CACHE_SYMLINKS
            | handshake.DIRECT_IO_ALLOW_MMAP
            | (handshake.POSIX_LOCKS | handshake.FLOCK_LOCKS if self.has_network else 0)
            | (handshake.DONT_MASK if self.acl.is_on else 0),
            # The kernel keeps stale pages after an asynchronous direct write.
            unwanted=handshake.ASYNC_DIO,
        )

    def _remember(self) -> list[str]:
        """Saves this mount's options for the next mount. Returns a list with a warning if that fails."""
        mount = last_mount.LastMount.of(self.options)
        if self.acl.is_on and "acl" not in mount.options:
            mount = mount._replace(options=("acl", *mount.options))
        try:
            last_mount.write(self.directory, mount)
        except OSError as error:
            return [f"the options are not remembered: {self.directory.last_mount}: {error.strerror}"]
        return []

    def _acl_problems(self) -> list[ClusterProblem]:
        problem = self.acl.problem(partial(name_of, self.members, self.store.node_id))
        return [] if problem is None else [problem]

    async def _finish(self) -> None:
        """Shuts down after the unmount: stops the trees, gives up the read lease, and transfers
        leadership.
        """
        await self.trees.end()
        self.losses.end()
        try:
            self.store.consensus.retire()
            await self.members.step_down()
            await self.chunks_control.log_out_if_removed()
        except errors.SyncFailed:
            raise  # nothing may be built upon what was written
        except Exception:
            log.exception("another node becomes the leader when this one is gone")

    def _was_removed(self) -> bool:
        return WAS_REMOVED in describe_cluster(self._cluster_facts(), self.clock.time_ns()).problems

    async def _announce(self, progress: MountCallbacks) -> None:
        """Reports that the mount responds, waits for the trees' startup work, and then reports readiness."""
        progress.mounted()
        with self._announcing:
            warnings = await trio.to_thread.run_sync(self._remember)
            warnings += [*await self.trees.ready(), *map(": ".join, self._acl_problems())]
        if self._announcing.cancel_called:  # unmounted meanwhile
            return
        for problem in describe_cluster(self._cluster_facts(), self.clock.time_ns()).problems:
            if problem == WAS_REMOVED or problem.cause.startswith(REFUSED):
                warnings = [f"{problem.cause}: {problem.advice}"]  # it is the cause of all others
                break
        progress.ready({"ready": True, "warning": "\n".join(warnings)} if warnings else {"ready": True})

    async def _ensure_formatted(self) -> bool:
        """Waits until the file system exists, and returns whether this call created it.

        A single node formats it. A member of a larger cluster receives it from the leader.
        """
        await self.store.health.wait_recovered()
        if self.store.alone:
            is_new = not self.volume.formatted
            await self.volume.format(uid=os.geteuid(), gid=os.getegid())
            return is_new
        while not self.volume.formatted:  # noqa: ASYNC110 – installing a state transfer sends no events
            await trio.sleep(0.05)
        return False

    async def _sync(self, call: Call) -> int:
        """Handles `aspen sync`: flushes access times, waits until all accepted changes are committed, and
        returns the revision.
        """
        try:
            await self.filesystem.sync()
        finally:
            self.losses.raise_unreported()
        await self.store.ahead.wait()
        return await self.store.committed()

    async def _digest(self, call: Call) -> Mapping[str, Any]:
        """Returns the digest of the applied state, which is equal on all nodes at the same index."""
        found = await self.transfers.digest(self.store.node_id, None)
        return {**found, "digest": found["digest"].hex()}

    async def _compare(self, call: Call) -> Mapping[str, Any]:
        """Handles `aspen check --cluster`: has all members compare their states. The streamed items only
        report progress.
        """
        verdict = await self.divergence.compare(lambda index: call.item({"index": index}))
        rows = [
            {
                "id": node,
                "name": name_of(self.members, node),
                "digest": verdict.told[node].hex() if node in verdict.told else None,
                "differs": node in verdict.differing,
                "cause": verdict.silent.get(node, ""),
            }
            for node in sorted({*verdict.told, *verdict.silent})
        ]
        return {"index": verdict.index, "digest": verdict.digest.hex(), "members": rows}

    async def _signals(self) -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as received:
            async for number in received:
                log.info("stopping signal=%s", signal.Signals(number).name)
                self.stop.set()
