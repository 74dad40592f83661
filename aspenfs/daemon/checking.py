"""Verification of a whole node: log, state database, blobs, and the invariants of files/.

Belongs here: the order of the checks and what each needs; offline (nobody else works on the state) and
online (beside a serving daemon). Not here: the invariants themselves (`filesystem/check.py`), printing.

Offline the log is verified by recovering from it, as the next mount would. Online it is not: the daemon
that appends to it has verified it when it started.
"""

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import trio

from aspenfs import errors
from aspenfs.blobs.store import BlobStore
from aspenfs.daemon.lock import ENDING_S, StateLock
from aspenfs.daemon.paths import StateDirectory
from aspenfs.daemon.repair import repair_state
from aspenfs.filesystem.check import Check, ChunksOf, Scannable, unnamed_blobs
from aspenfs.filesystem.damaged import places
from aspenfs.filesystem.layout import BLOB_PREFIX
from aspenfs.filesystem.locations import has_chunks_of, location_in, needs_disks
from aspenfs.filesystem.volume import NoReplicas, Replicas
from aspenfs.runtime.control.command import Call
from aspenfs.runtime.machine import identity, swap
from aspenfs.runtime.machine.disk import RealDisk
from aspenfs.runtime.machine.system import SystemClock, SystemEntropy
from aspenfs.runtime.state.check import Summary
from aspenfs.runtime.state.readers import Snapshot
from aspenfs.runtime.store import salvage
from aspenfs.runtime.store.node_store import NodeStore
from aspenfs.trees import records

BLOBS_A_TURN = 100  # looked for by the online check between two turns of others
_LOST_ADVICE = "unless a node that is down has them, remove the file or write it again from a backup"
APPLIED_WITHIN_S = 60.0  # a committed change is in the state database within a second as a rule
PASSES_MAX = 8  # a repair may uncover what it hid; each pass mends what the last one left


class Finding(NamedTuple):
    """`part` is log, state, blobs, or the name of a tree. `mended`: done; `mendable`: --repair would."""

    part: str
    where: str
    text: str
    mendable: bool = False
    mended: bool = False


class Totals(NamedTuple):
    keys: int
    inodes: int
    chunks: int


def check_offline(
    directory: StateDirectory, *, repair: bool, done: Callable[[Totals], None]
) -> Iterator[Finding]:
    """Findings, worst part first; `done` gets the totals if the walk came to its end. Busy if in use."""
    with StateLock.acquire(directory, patience_s=ENDING_S):
        disk = RealDisk(directory.path)
        try:
            swap.recover(disk)  # before anything is opened: it may give way to something else
            identity.check_kept(directory.path)
            blobs = BlobStore.open(disk)
        except errors.StorageError as error:
            yield Finding("blobs", "", str(error))
            return
        except errors.IdentityLost as error:
            yield Finding("log", "", str(error))
            return
        try:
            if repair:
                for where, text in repair_state(directory.path, lambda: _opened(directory.path, blobs)):
                    yield Finding("state", where, text, True, True)
            store = _opened(directory.path, blobs)
        except errors.StorageError as error:
            blobs.close()
            yield Finding("log", "", str(error))
            return
        unnamed: list[bytes] = []
        try:
            yield from _verify_opened(store, blobs, repair, done, unnamed)
        finally:
            try:
                store.close()
                # Only now no start evaluates an entry again that may have named them. While a damaged state
                # is kept, they may be what is left of somebody's file.
                blobs.delete([] if salvage.kept_files(directory.path) else unnamed)
            finally:
                blobs.close()


def _opened(path: Path, blobs: BlobStore) -> NodeStore:
    return NodeStore.open(
        path,
        SystemClock(),
        SystemEntropy(),
        background=False,
        verify_entry=partial(has_chunks_of, blobs.has),
    )


def _verify_opened(
    store: NodeStore, blobs: BlobStore, repair: bool, done: Callable[[Totals], None], unnamed: list[bytes]
) -> Iterator[Finding]:
    try:
        seen = store.state.verify()
    except errors.Corrupt as error:
        yield Finding("state", error.file, str(error))
        return
    with store.snapshot() as snapshot:
        yield from _damaged_rows(snapshot, seen)
    chunks = 0
    for digest, damage in blobs.verify(quarantine=repair):
        chunks += 1
        if damage is not None:
            yield Finding("blobs", digest.hex() if digest else damage.file, str(damage), True, repair)
    if seen.damaged:  # what else is wrong may be so on their account alone
        done(Totals(seen.keys, 0, chunks))
        return

    def is_kept(digest: bytes) -> bool:
        return blobs.has(digest) or location_in(store.get(BLOB_PREFIX + digest)) is not None

    look = TreesCheck(store, is_kept)
    for _ in range(PASSES_MAX if repair else 0):
        mends = [problem.mend for _, problem in look.problems if problem.mend is not None]
        if not mends:
            break
        for part, problem in look.problems:
            if problem.mend is not None:
                yield Finding(part, problem.where, problem.text, True, True)
        trio.run(_mend, store, mends)
        look = TreesCheck(store, is_kept)
    yield from look.findings()
    if repair:
        # A crash between storing a chunk and naming it leaves bytes that nothing will ever delete.
        unnamed += unnamed_blobs(store, _digests(blobs))
    done(Totals(seen.keys, look.files.inodes, chunks))


class TreesCheck:
    """What is wrong in the rows of all trees, in a state that stands still: (name of the tree, problem)."""

    def __init__(self, state: Scannable, has_blob: Callable[[bytes], bool] | None) -> None:
        named: dict[bytes, ChunksOf] = {}
        for record in records():
            named.update(record.chunks)
        self.files = Check(state, has_blob, named)
        self.problems = [("files", problem) for problem in self.files.problems()]
        for record in records():
            if record.check is not None:
                self.problems += [(record.name, problem) for problem in record.check(state)]

    def findings(self) -> Iterator[Finding]:
        for part, problem in self.problems:
            yield Finding(part, problem.where, problem.text, problem.mend is not None)


def _damaged_rows(snapshot: Snapshot, seen: Summary) -> Iterator[Finding]:
    """By name, as far as the other rows tell."""
    for place in places(snapshot, seen.damaged).values() if seen.damaged else ():
        text = f"{place.what}: not what was written" if place.where else "not what was written"
        yield Finding("state", place.where or place.what, text)


async def _mend(store: NodeStore, mends: list[Any]) -> None:
    for operations in mends:
        await store.txn([], operations)


def _digests(blobs: BlobStore) -> Iterator[bytes]:
    for digest, damage in blobs.verify():
        if digest is not None and damage is None:
            yield digest


class OnlineCheck:
    """The daemon's own answer to `aspen check`: walks a snapshot in a thread. What it mends are blobs that
    other nodes have and this one does not, or not in one piece."""

    def __init__(self, store: NodeStore, blobs: BlobStore, replicas: Replicas | None = None) -> None:
        self.store, self.blobs, self.replicas = store, blobs, replicas or NoReplicas()
        self._running = False

    async def handle(self, call: Call) -> dict[str, int]:
        """Sends each finding as an item, a list of the fields of Finding; the totals are the result. Busy."""
        if self._running:
            raise errors.Busy("a check is under way; wait for its end")
        self._running = True
        try:
            return await self._check(call)
        finally:
            self._running = False

    async def _check(self, call: Call) -> dict[str, int]:
        # What is looked at is the state database: what was written before this call must be in it.
        revision = await self.store.committed()
        with trio.move_on_after(APPLIED_WITHIN_S) as waiting:
            await self.store.applied(revision)
        if waiting.cancelled_caught:
            raise errors.Busy("the state does not follow the log: is the disk full? see aspen status")
        try:
            seen, findings = await trio.to_thread.run_sync(self._look_over)
        except errors.Corrupt as error:
            self.store.damage.note(error)
            await call.item([*Finding("state", error.file, str(error))])
            return {"keys": 0, "inodes": 0, "chunks": 0}
        self.store.damage.note_rows(seen.damaged)
        for finding in findings:
            await call.item([*finding])
        named: Iterable[bytes] = ()
        inodes = 0
        if not seen.damaged:  # what else is wrong may be so on their account alone
            look = await trio.to_thread.run_sync(self._walk)
            named, inodes = look.files.references, look.files.inodes
            for finding in look.findings():
                await call.item([*finding])
        gone: set[bytes] = set()
        for count, digest in enumerate(named):
            if not self.blobs.has(digest) and needs_disks(self.store.get(BLOB_PREFIX + digest)):
                # In a cluster it may just be on its way here: that is no finding.
                lost = await self._fetched(digest, "bytes are lost: there is no such blob")
                if lost:
                    gone.add(digest)
                    await call.item([*Finding("files", digest.hex(), lost)])
            if not count % BLOBS_A_TURN:
                await trio.lowlevel.checkpoint()
        for finding in await trio.to_thread.run_sync(self._files_with, gone) if gone else ():
            await call.item([*finding])
        chunks = 0
        for found, damage in self.blobs.verify():
            chunks += 1
            if damage is not None:
                lost = await self._fetched(found, "") if found and self._is_named(found) else "not named"
                where = found.hex() if found else damage.file
                await call.item([*Finding("blobs", where, str(damage), True, mended=not lost)])
            await trio.lowlevel.checkpoint()
        return {"keys": seen.keys, "inodes": inodes, "chunks": chunks}

    async def _fetched(self, digest: bytes, otherwise: str) -> str:
        """Fetches a chunk from another node or an object store; returns why that failed, or nothing."""
        is_uploaded = location_in(self.store.get(BLOB_PREFIX + digest)) is not None
        if not self.replicas.is_clustered and not is_uploaded:
            return otherwise or "this node is alone"
        try:
            if not self.blobs.has(digest):  # a good copy may lie beside a damaged one
                await self.replicas.fetch(digest)
        except (errors.Unavailable, errors.BucketError) as error:
            return str(error)
        return "" if is_uploaded or self.blobs.has(digest) else "there is no room to keep it"

    def _is_named(self, digest: bytes) -> bool:
        """Still: the snapshot is older than the index of blobs, and what nobody names may be gone."""
        row = self.store.get(BLOB_PREFIX + digest)
        return row is not None and any(row.value[:8])

    def _look_over(self) -> tuple[Summary, list[Finding]]:
        """In a thread."""
        seen = self.store.state.verify()
        with self.store.snapshot() as snapshot:
            return seen, list(_damaged_rows(snapshot, seen))

    def _files_with(self, gone: set[bytes]) -> list[Finding]:
        """Names the files that have one of these lost chunks. In a thread."""
        with self.store.snapshot() as snapshot:
            known = set(TreesCheck(snapshot, None).findings())
            found = TreesCheck(snapshot, lambda digest: digest not in gone).findings()
            return [one._replace(text=f"{one.text}; {_LOST_ADVICE}") for one in found if one not in known]

    def _walk(self) -> TreesCheck:
        """In a thread. Whether a blob is there is asked afterwards, in the loop, which owns the blobs."""
        with self.store.snapshot() as snapshot:
            return TreesCheck(snapshot, None)
