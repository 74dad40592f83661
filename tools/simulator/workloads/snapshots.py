"""The workload of snapshots: each node takes, reads and deletes them, beside the programs of `files.py`.

It runs the real `Catalog` and `AsOf`. Each node also rewrites files that have chunks, and so many keys that a
deletion takes several steps. `snapshot_copies.py` has what the snapshots must hold.
"""

import os
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, Final, cast

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.snapshots.core import check
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.limits import INLINE_WRITE_BYTES_MAX
from aspenfs.state_machine.history.as_of import Snapshot
from aspenfs.state_machine.history.snapshots import DELETED, KEYSPACE
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import delete_range, prefix_end, put
from tools.simulator.cluster import SimCluster
from tools.simulator.invariants import Violation
from tools.simulator.scheduler import RandomStreams
from tools.simulator.workloads.file_nodes import SimFilesMount
from tools.simulator.workloads.files import FAILURES, HOMES, FileWorkload, RootCaller
from tools.simulator.workloads.snapshot_copies import SPANS, FullCopies, Rows

_SNAPSHOTS_MAX: Final = 4  # about: several nodes may take one at the same time
_NAMES: Final = 6  # so that a name is used again, also while its former snapshot is being deleted
_BATCHES = 6  # together they have more keys than one step of a deletion examines
_BATCH_KEYS = 100
_CONTENTS: Final = 4  # so that files and snapshots share chunks


class SnapshotWorkload:
    """Call `start` before that of `files`. At the end call `stop`, `check_kept` once all members have the
    same state, then `delete_all`, and `check_gone` when it `is_empty` and they have the same state again.
    """

    def __init__(self, cluster: SimCluster, streams: RandomStreams, files: FileWorkload) -> None:
        self.cluster = cluster
        self.files = files
        self.rng = streams.stream("snapshots")
        self.figures = Counter[str]()
        self.copies = FullCopies(cluster, self.figures)
        self.stopped = self.deletes_all = False
        self._users: list[SimSnapshotUser] = []

    def start(self) -> None:
        self.cluster.applied.append(self.copies.follow)
        self.files.mounted.append(lambda host: self._users.append(SimSnapshotUser(self, host)))

    def stop(self) -> None:
        self.stopped = True

    def delete_all(self) -> None:
        self.deletes_all = True

    @property
    def is_empty(self) -> bool:
        return not self.copies.living and not self.copies.deleting

    def check_kept(self) -> None:
        """Compares every snapshot on every member, and checks the rows."""
        members = self.cluster.members()
        for user in self._users:
            if user.process in members:
                user.compare_all()
        self._check_rows()

    def check_gone(self) -> None:
        for key, _ in self.cluster.members()[0].engine.scan(KEYSPACE, prefix_end(KEYSPACE)):
            raise Violation("snapshots-left", f"all are deleted, and {key!r} is left")
        self._check_rows()

    def _check_rows(self) -> None:
        members = self.cluster.members()
        self.files.check_rows()
        for problem in check.problems(members[0].engine):
            raise Violation("snapshots-rows", str(problem))
        if len({member.machine.state.digest() for member in members}) > 1:
            raise Violation("state-hash", "the members' states have different digests")


class SimSnapshotUser:
    """The tasks of one process. They end with it."""

    def __init__(self, workload: SnapshotWorkload, host: SimFilesMount) -> None:
        self._workload = workload
        self._rng = workload.rng
        self._figures = workload.figures
        self._host = host
        self._store = host.store
        self.process = host.process
        self._catalog = Catalog(cast(Store, host.store), host.process.machine.clock, self._settle)
        self._caller: Any = RootCaller()
        self.process.deaths.append(lambda: self._count("crashes"))
        self.process.replaced += [lambda: self._count("state_transfers"), self.compare_all]
        self.compare_all()
        self._repeat(1.0, self._take_or_delete)
        self._repeat(1.0, self._drop)
        self._repeat(1.0, self._read)
        self._repeat(4.0, self._change_keys)
        self._repeat(0.5, self._change_file)

    def _repeat(self, mean_s: float, step: Callable[[], Awaitable[None]]) -> None:
        workload = self._workload

        async def run() -> None:
            while True:
                await self._store.sleep(self._rng.expovariate(1 / mean_s))
                with suppress(*FAILURES):
                    if not workload.stopped:
                        await step()
                    elif workload.deletes_all:
                        await self._delete_all()

        self._store.spawn(run)

    def _count(self, what: str) -> None:
        """Counts a fault of the kind `what` if it has met snapshots, a deletion, or a half-done deletion."""
        rows = self._store.range(DELETED, prefix_end(DELETED))
        self._figures[f"{what}_with_snapshots"] += bool(self._catalog.all())
        self._figures[f"{what}_in_a_deletion"] += bool(rows)
        self._figures[f"{what}_between_its_steps"] += any(row.version > 1 for _, row in rows)

    # --- changing ---

    async def _settle(self) -> None:
        await self._host.tree.gate.sync()
        await self._host.volume.delegations.ask_all()

    async def _take_or_delete(self) -> None:
        snapshots = self._catalog.all()
        if len(snapshots) > self._rng.randrange(_SNAPSHOTS_MAX):
            await self._catalog.delete(self._rng.choice(snapshots))
            return
        try:
            await self._catalog.take(f"s{self._rng.randrange(_NAMES)}")
        except errors.UpgradeNeeded:
            self._figures["snapshots_refused_below_their_level"] += 1
            raise

    async def _drop(self) -> None:
        await self._catalog.drop_some()

    async def _delete_all(self) -> None:
        for snapshot in self._catalog.all():
            await self._catalog.delete(snapshot)
        while await self._catalog.drop_some():
            pass

    async def _change_keys(self) -> None:
        if self._rng.random() < 0.3:
            await self._store.txn([], [delete_range(b"d/%d" % self._rng.randrange(_BATCHES), b"d0")])
            return
        for batch in range(_BATCHES):
            await self._store.txn([], [put(b"d/%d%c" % (batch, key), b"") for key in range(_BATCH_KEYS)])

    async def _change_file(self) -> None:
        """Overwrites a part of a file in this node's home, mostly under its delegation, or removes it."""
        tree = self._host.tree
        rng = self._rng
        if not self._host.volume.formatted:
            return
        with suppress(errors.NotFound, errors.AlreadyExists, errors.Stale):
            home = tree.names.find(layout.ROOT, b"%d" % (self._host.node % HOMES))[0]
            place = home, b"data"
            await tree.gate.before_lookup(*place)
            if rng.random() < 0.1:
                await tree.unlink(*place)
                return
            try:
                file = await tree.open((await tree.lookup(*place)).ino, os.O_WRONLY, self._caller)
            except errors.NotFound:
                _, file = await tree.create(*place, 0o644, os.O_WRONLY, self._caller)
            data = bytes([1 + rng.randrange(_CONTENTS)]) * INLINE_WRITE_BYTES_MAX
            await file.write(rng.randrange(4) * len(data) // 2, data)
            await file.flush()
            await file.release()

    # --- reading ---

    def compare_all(self) -> None:
        for snapshot in self._listed():
            reader = snapshot.reader(self._catalog.store)
            self._compare(snapshot, [row for span in SPANS for row in reader.range(*span)])

    def _listed(self) -> list[Snapshot]:
        snapshots = self._catalog.all()
        self._workload.copies.check_listed(self.process, [snapshot.revision for snapshot in snapshots])
        return snapshots

    def _compare(self, snapshot: Snapshot, rows: Rows) -> None:
        self._workload.copies.check_rows(self.process, snapshot.revision, rows)
        self._figures["snapshots_compared"] += 1
        has_joined = self.process.node not in self._workload.cluster.genesis.members
        self._figures["snapshots_compared_on_joined_nodes"] += has_joined

    async def _read(self) -> None:
        """Reads a snapshot page by page, while entries are applied that may change or delete it."""
        if not (snapshots := self._listed()):
            return
        snapshot = self._rng.choice(snapshots)
        reverse = self._rng.random() < 0.5
        rows = Rows()
        reader = snapshot.reader(self._catalog.store)
        try:
            for span in SPANS[::-1] if reverse else SPANS:
                rest: tuple[bytes, bytes] | None = span
                while rest is not None:
                    page, rest = reader.page(rest, self._rng.choice((4, 256)), reverse=reverse)
                    rows += page
                    if self._rng.random() < 0.05:
                        await self._store.sleep(0.05)
        except errors.Stale:
            if snapshot in self._listed():
                raise Violation("snapshots-copy", f"{snapshot} exists, and is stale") from None
            self._figures["reads_ended_by_a_deletion"] += 1
        else:
            self._compare(snapshot, rows[::-1] if reverse else rows)
