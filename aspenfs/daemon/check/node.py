"""Verifies a whole node for `aspen check`: the log, the state database, the chunks and each tree's rows.

The offline check has exclusive use of the state directory, and verifies the log by recovering from it as the
next mount would. The online check runs inside the daemon and skips the log, which the daemon verified at
startup.

This module sets the order of the checks. The invariants of files/ are in `features/files/core/check.py`;
`cli/status/check.py` prints the findings.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import trio

from aspenfs import errors
from aspenfs.chunks.core.backends import NoReplicas, Replicas
from aspenfs.chunks.core.locations import has_chunks_of, location_in, needs_disks
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.state.check import StateCheckSummary
from aspenfs.cluster.state.read_view import ReadView
from aspenfs.cluster.store import salvage
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.control.command import Call
from aspenfs.daemon.check.repair import repair_state
from aspenfs.daemon.state_lock import ENDING_S, StateLock
from aspenfs.features import records
from aspenfs.features.files.core.check import FilesystemCheck, unreferenced_chunks
from aspenfs.features.files.core.damage import describe_rows
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity, state_swap
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.state_machine.state import Scannable
from aspenfs.stored.check import ChunksOf

CHUNKS_PER_CHECKPOINT = 100  # the online check yields to other tasks after this many lookups
_LOST_ADVICE = "unless a node that is down has them, remove the file or write it again from a backup"
APPLIED_WITHIN_S = 60.0  # a committed change is in the state database within a second as a rule
PASSES_MAX = 8  # one repair can expose further problems, which the next pass repairs


class CheckFinding(NamedTuple):
    """One problem found by a check.

    `part` is "log", "state", "blobs", "objects" or the name of a tree. `mendable` means that --repair can fix
    the problem, `mended` that it was fixed.
    """

    part: str
    where: str
    text: str
    mendable: bool = False
    mended: bool = False


class CheckTotals(NamedTuple):
    keys: int
    inodes: int
    chunks: int


def check_offline(
    directory: StateDirectory, *, repair: bool, done: Callable[[CheckTotals], None]
) -> Iterator[CheckFinding]:
    """Checks a stopped node and yields its findings, the most fundamental part first.

    Calls `done` with the totals if the check reaches its end. Raises Busy if the state directory is in use.
    """
    with StateLock.acquire(directory, wait_s=ENDING_S):
        disk = RealDisk(directory.path)
        try:
            state_swap.recover(disk)  # first: it may finish a pending replacement of the log or state
            identity.check_data_present(directory.path)
            chunk_store = ChunkStore.open(disk)
        except errors.StorageError as error:
            yield CheckFinding("blobs", "", str(error))
            return
        except errors.IdentityLost as error:
            yield CheckFinding("log", "", str(error))
            return
        try:
            if repair:
                open_store = partial(_open_store, directory.path, chunk_store)
                for where, text in repair_state(directory.path, open_store):
                    yield CheckFinding("state", where, text, mendable=True, mended=True)
            store = _open_store(directory.path, chunk_store)
        except errors.StorageError as error:
            chunk_store.close()
            yield CheckFinding("log", "", str(error))
            return
        unreferenced: list[bytes] = []
        try:
            yield from _verify_opened(store, chunk_store, repair, done, unreferenced)
        finally:
            try:
                store.close()
                # Only after the close can no restart replay an entry that refers to these chunks. While a
                # damaged state file is kept, they may be all that is left of a file, so they stay.
                chunk_store.delete([] if salvage.kept_files(directory.path) else unreferenced)
            finally:
                chunk_store.close()


def _open_store(path: Path, chunk_store: ChunkStore) -> NodeStore:
    return NodeStore.open(
        path,
        SystemClock(),
        SystemEntropy(),
        background=False,
        verify_entry=partial(has_chunks_of, chunk_store.has),
    )


def _verify_opened(
    store: NodeStore,
    chunk_store: ChunkStore,
    repair: bool,
    done: Callable[[CheckTotals], None],
    unreferenced: list[bytes],
) -> Iterator[CheckFinding]:
    """Checks the rows, the chunks and the trees. With `repair`, it also fills `unreferenced`."""
    try:
        summary = store.state.verify()
    except errors.Corrupt as error:
        yield CheckFinding("state", error.file, str(error))
        return
    with store.read_view() as read_view:
        yield from _damaged_rows(read_view, summary)
    chunks = 0
    for digest, damage in chunk_store.verify(quarantine=repair):
        chunks += 1
        if damage is not None:
            yield CheckFinding(
                "blobs", digest.hex() if digest else damage.file, str(damage), mendable=True, mended=repair
            )
    if summary.damaged:  # further findings might only be consequences of the damaged rows
        done(CheckTotals(summary.keys, 0, chunks))
        return

    def is_kept(digest: bytes) -> bool:
        return chunk_store.has(digest) or location_in(store.get(CHUNK_PREFIX + digest)) is not None

    trees = TreesCheck(store, is_kept)
    for _ in range(PASSES_MAX if repair else 0):
        mends = [problem.mend for _, problem in trees.problems if problem.mend is not None]
        if not mends:
            break
        for part, problem in trees.problems:
            if problem.mend is not None:
                yield CheckFinding(part, problem.where, problem.text, mendable=True, mended=True)
        trio.run(_mend, store, mends)
        trees = TreesCheck(store, is_kept)
    yield from trees.findings()
    if repair:
        # A crash between storing a chunk and referencing it leaves a chunk that is never collected.
        unreferenced += unreferenced_chunks(store, _digests(chunk_store))
    done(CheckTotals(summary.keys, trees.files.inodes, chunks))


class TreesCheck:
    """Checks the rows of all trees in an unchanging state. `problems` holds (tree name, problem) pairs."""

    def __init__(self, state: Scannable, has_chunk: Callable[[bytes], bool] | None) -> None:
        named: dict[bytes, ChunksOf] = {}
        for record in records():
            named.update(record.chunks)
        self.files = FilesystemCheck(state, has_chunk, named)
        self.problems = [("files", problem) for problem in self.files.problems()]
        for record in records():
            if record.check is not None:
                self.problems += [(record.name, problem) for problem in record.check(state)]

    def findings(self) -> Iterator[CheckFinding]:
        for part, problem in self.problems:
            yield CheckFinding(part, problem.where, problem.text, problem.mend is not None)


def _damaged_rows(read_view: ReadView, summary: StateCheckSummary) -> Iterator[CheckFinding]:
    """Yields a finding for each damaged row, named by its path or key if the intact rows allow that."""
    for place in describe_rows(read_view, summary.damaged).values() if summary.damaged else ():
        text = f"{place.what}: not what was written" if place.where else "not what was written"
        yield CheckFinding("state", place.where or place.what, text)


async def _mend(store: NodeStore, mends: list[Any]) -> None:
    for operations in mends:
        await store.txn([], operations)


def _digests(chunk_store: ChunkStore) -> Iterator[bytes]:
    for digest, damage in chunk_store.verify():
        if digest is not None and damage is None:
            yield digest


class OnlineCheck:
    """The control method `check`: verifies a read view of the state in a thread while the daemon serves.

    Its only repair is to fetch missing or damaged chunks from other nodes or an object store.
    """

    def __init__(self, store: NodeStore, chunk_store: ChunkStore, replicas: Replicas | None = None) -> None:
        self.store = store
        self.chunk_store = chunk_store
        self.replicas = replicas or NoReplicas()
        self._running = False

    async def handle(self, call: Call) -> dict[str, int]:
        """Runs the check, sends each finding as a list of CheckFinding's fields, and returns the totals.

        Raises Busy if a check is already running, or if committed changes do not reach the state database in
        time.
        """
        if self._running:
            raise errors.Busy("another check is in progress; wait for it to finish")
        self._running = True
        try:
            return await self._check(call)
        finally:
            self._running = False

    async def _check(self, call: Call) -> dict[str, int]:
        # The check reads the state database, which must first contain every earlier write.
        revision = await self.store.committed()
        with trio.move_on_after(APPLIED_WITHIN_S) as waiting:
            await self.store.applied(revision)
        if waiting.cancelled_caught:
            raise errors.Busy("the state is not catching up with the log: is the disk full? see aspen status")
        call.report("checking the state")
        try:
            summary, findings = await trio.to_thread.run_sync(self._verify_checksums)
        except errors.Corrupt as error:
            self.store.damage.note(error)
            await call.item([*CheckFinding("state", error.file, str(error))])
            return {"keys": 0, "inodes": 0, "chunks": 0}
        self.store.damage.note_rows(summary.damaged)
        for finding in findings:
            await call.item([*finding])
        referenced: Iterable[bytes] = ()
        inodes = 0
        if not summary.damaged:  # further findings might only be consequences of the damaged rows
            call.report("checking names and inodes")
            trees = await trio.to_thread.run_sync(self._walk)
            referenced = trees.files.references
            inodes = trees.files.inodes
            for finding in trees.findings():
                await call.item([*finding])
        await self._check_presence(call, referenced)
        chunks = await self._check_contents(call)
        return {"keys": summary.keys, "inodes": inodes, "chunks": chunks}

    async def _check_presence(self, call: Call, digests: Iterable[bytes]) -> None:
        """Fetches the chunks that this node lacks, and reports those that are lost, with their files."""
        gone: set[bytes] = set()
        for count, digest in enumerate(digests):
            if not self.chunk_store.has(digest) and needs_disks(self.store.get(CHUNK_PREFIX + digest)):
                # In a cluster the chunk may still be replicating to this node, which is no finding.
                failure = await self._fetch(digest, "bytes are lost: there is no such blob")
                if failure:
                    gone.add(digest)
                    await call.item([*CheckFinding("files", digest.hex(), failure)])
            if not count % CHUNKS_PER_CHECKPOINT:
                await trio.lowlevel.checkpoint()
        if gone:
            for finding in await trio.to_thread.run_sync(self._files_with, gone):
                await call.item([*finding])

    async def _check_contents(self, call: Call) -> int:
        """Verifies each chunk on this disk, and fetches damaged ones again. Returns the number of chunks."""
        count = 0
        total = self.chunk_store.stats().chunks
        for digest, damage in self.chunk_store.verify():
            call.report("checking chunks", count, total)
            count += 1
            if damage is not None:
                failure = await self._fetch(digest, "") if digest else "its digest is unreadable"
                where = digest.hex() if digest else damage.file
                finding = CheckFinding("blobs", where, str(damage), mendable=True, mended=not failure)
                await call.item([*finding])
            await trio.lowlevel.checkpoint()
        return count

    async def _fetch(self, digest: bytes, otherwise: str) -> str:
        """Fetches a chunk from another node or an object store. Returns the reason for a failure, or "".

        `otherwise` is the reason if there is no place to fetch it from.
        """
        is_uploaded = location_in(self.store.get(CHUNK_PREFIX + digest)) is not None
        if not self.replicas.is_clustered and not is_uploaded:
            return otherwise or "there is no other member to repair it from"
        try:
            if not self.chunk_store.has(digest):  # a good copy may lie beside a damaged one
                await self.replicas.fetch(digest)
        except (errors.Unavailable, errors.BucketError) as error:
            return str(error)
        return "" if is_uploaded or self.chunk_store.has(digest) else "there is no space to keep it"

    def _verify_checksums(self) -> tuple[StateCheckSummary, list[CheckFinding]]:
        """Verifies the checksums of all rows, and returns the summary and the findings. Runs in a thread."""
        summary = self.store.state.verify()
        with self.store.read_view() as read_view:
            return summary, list(_damaged_rows(read_view, summary))

    def _files_with(self, gone: set[bytes]) -> list[CheckFinding]:
        """Returns a finding for each file that contains one of the lost chunks. Runs in a thread."""
        with self.store.read_view() as read_view:
            known = set(TreesCheck(read_view, None).findings())
            findings = TreesCheck(read_view, lambda digest: digest not in gone).findings()
            return [
                finding._replace(text=f"{finding.text}; {_LOST_ADVICE}")
                for finding in findings
                if finding not in known
            ]

    def _walk(self) -> TreesCheck:
        """Checks the rows of all trees, in a thread.

        The caller looks up the chunks afterwards, since only the event loop may use the chunk store.
        """
        with self.store.read_view() as read_view:
            return TreesCheck(read_view, None)
