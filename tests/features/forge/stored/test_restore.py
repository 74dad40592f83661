"""Restores of repositories on a store in memory, and the rows of the forge that snapshots keep."""

from contextlib import suppress
from pathlib import Path
from random import Random

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.core.refcounted_chunks import no_pause
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.objects.pack_format import name_of
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.core.refs import checkouts
from aspenfs.features.forge.core.repositories import ABANDONED_NS
from aspenfs.features.forge.pijul.records import Change
from aspenfs.features.forge.stored.restore import RepositoriesRestore
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.state_machine.history import snapshots
from aspenfs.state_machine.state import internal
from aspenfs.state_machine.types import prefix_end, put
from aspenfs.stored.job import Report, Restore
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, hex_of
from tests.support.trio_loop import in_trio

FIRST, SECRET, LATER = (commit_of(Random(seed).randbytes(20_000)) for seed in range(3))
KINDS = {value for value in vars(rows).values() if type(value) is bytes and value[:-1] == rows.KEYSPACE}


class Client:
    async def item(self, item) -> None:
        pass


class Taken(Hosted):
    """The repository r with the branches main and secret, and a snapshot of it after `snapshot`."""

    async def start(self) -> Taken:
        await self.create()
        await self.push("main", FIRST)
        await self.push("secret", SECRET)
        self.store = self.forge.store
        self.catalog = Catalog(self.store, self.clock, no_pause)
        return self

    async def snapshot(self) -> None:
        self.taken = await self.catalog.create("s")

    async def restore(self, path: bytes, to: bytes = b"") -> dict[str, int]:
        report, names = Report(Client()), (path.split(b"/"), (to or path).split(b"/"))
        job = Restore(self.taken, self.taken.reader(self.store), *names, True, False, False, report)
        await RepositoriesRestore(job, self.forge, self.host).run()
        return dict(report.counts)

    def keys(self) -> list[bytes]:
        return [key for key, _ in self.store.range(rows.KEYSPACE, prefix_end(rows.KEYSPACE))]

    def before_txn(self, number: int, other) -> None:
        """Runs `other` before that transaction of the store, counted from 0."""
        txn, left = self.store.txn, iter(range(number, -1, -1))

        async def overtaken(*arguments, **more):
            if next(left, None) == 0:
                await other()
            return await txn(*arguments, **more)

        self.store.txn = overtaken


def test_snapshots_have_each_kind_of_row_that_is_part_of_a_repository() -> None:
    """A new kind needs a decision, and a feature level if snapshots are to have it."""
    kept = {kind for kind in KINDS if snapshots.is_in_snapshots(kind + b"id")}
    passing = {rows.COLLECTION, rows.REDIRECT, rows.GIVEN_UP, rows.LFS_UPLOAD, rows.LFS_LOCK}
    passing |= {rows.OWN_HEAD, rows.CHECKED_OUT}  # they describe work trees, which are outside the repository
    passing |= {rows.LAST_CHECK}  # a restored one would cause its event again; CHECKS has the results
    assert KINDS - kept == passing | {rows.MIRROR}  # a mirror's address may have a password
    copied = {rows.NAME, rows.SETTINGS, rows.CHANGES, rows.COUNTS, rows.PACK, rows.LOOSE, rows.PART}
    assert kept == copied | {*rows.PLAIN, rows.LFS_OBJECT, rows.LFS_PART, rows.PIJUL_CHANGE}


def test_the_engine_and_the_forge_find_the_same_chunks_in_a_row() -> None:
    digests = (b"a" * 32, b"b" * 32)
    values = [
        rows.StorageRecord(1, 2, 3, 4, 5, 6, None, digests).pack(),
        rows.StorageRecord(1, 2, 3, 4, inline=b"".join(digests)).pack(),
        bytes(rows.TIME_BYTES) + b"".join(digests),
    ]
    naming, change = [], Change(1, "message", "", "", (), (), digests=digests).pack()
    for kind in sorted(KINDS):
        for row in (internal(1, value) for value in ([change] if kind == rows.PIJUL_CHANGE else values)):
            found = tuple(snapshots.chunks_of(kind + b"id", row))
            assert found == tuple(rows.chunks_of(kind + b"id", row))
            naming += [kind] * (found == digests)
    assert set(naming) == {rows.PACK, rows.LOOSE, rows.PART, rows.PIJUL_CHANGE}


@in_trio
async def test_a_branch_brings_back_no_other_dropped_object(tmp_path: Path) -> None:
    one = await Taken(tmp_path).start()
    await one.gc()  # both are in one pack now
    await one.snapshot()
    await one.push("main", LATER)
    await one.point("secret", None)
    await one.gc(0, force=True)
    assert await one.restore(b"r/branches/main") == {"overwritten": 1}
    assert (await one.has(FIRST), await one.has(SECRET)) == (True, False)
    await one.fsck()
    await one.catalog.delete(one.taken)
    await one.host.git.cache.tidy()  # which has files of the snapshot


@pytest.mark.parametrize("number", [0, 1])
@in_trio
async def test_a_gc_during_a_restore_leaves_no_ref_without_objects(tmp_path: Path, number: int) -> None:
    one, child = await Taken(tmp_path).start(), commit_of(b"child", FIRST[0])
    await one.push("main", child)
    await one.snapshot()
    await one.point("main", FIRST[0])
    await one.gc(0, force=True)

    async def drop_the_parent() -> None:
        await one.point("main", None)
        await one.gc(0, force=True)

    one.before_txn(number, drop_the_parent)
    with suppress(errors.Stale):
        await one.restore(b"r/branches/main", b"r/branches/old")
    assert one.repository.refs.get(b"refs/heads/old") is None
    assert await one.restore(b"r/branches/main", b"r/branches/old") == {"restored": 1}
    assert one.repository.refs.get(b"refs/heads/old") == hex_of(child[0])
    await one.fsck()


@in_trio
async def test_a_copy_shares_chunks_and_keeps_the_order_of_comments_and_events(tmp_path: Path) -> None:
    one = await Taken(tmp_path).start()
    tracker = one.forge.tracker(one.repository)
    await tracker.open_issue(ROOT_USER, "A bug", "")
    for count in range(70):
        await tracker.add_comment(1, ROOT_USER, f"{count}")
        await tracker.label(1, ROOT_USER, [f"l{count}"], [f"l{count - 1}"])
    await one.snapshot()
    held, references = len(one.forge.chunks.held), one.chunks()
    await one.restore(b"r", b"copy")
    copy = one.forge.find("copy")
    assert one.forge.tracker(copy).timeline(1) == tracker.timeline(1)
    assert await copy.read(name_of(FIRST[2])) == FIRST[2]
    assert (len(one.forge.chunks.held), one.chunks()) == (held, 2 * references)


@in_trio
async def test_checkouts_and_the_last_check_are_not_restored_and_go_with_a_repository(tmp_path: Path) -> None:
    one = await Taken(tmp_path).start()
    kinds = (rows.OWN_HEAD, rows.CHECKED_OUT, rows.LAST_CHECK)

    def passing_keys() -> list[bytes]:
        return [key for key in one.keys() if key.startswith(kinds)]  # noqa: SIM118 – not a dict

    await checkouts.set_head(one.repository, 1000, b"ref: refs/heads/secret")
    await checkouts.set_checked_out(one.repository, 1000, checkouts.CheckedOut(b"", bytes(32), 1), b"index")
    await one.store.txn([], [put(rows.LAST_CHECK + one.repository.id, b"report")])
    await one.snapshot()
    await one.push("main", LATER)
    await checkouts.set_head(one.repository, 1000, hex_of(LATER[0]))
    before = passing_keys()
    assert len(before) == 4  # with the one part of the index

    assert (await one.restore(b"r"))["overwritten"] == 1
    assert await one.restore(b"r", b"copy") == {"restored": 1}
    assert passing_keys() == before
    assert checkouts.head(one.repository, 1000) == hex_of(LATER[0])
    await one.forge.delete("r", ROOT_USER)
    assert passing_keys() == []


@in_trio
async def test_an_unfinished_copy_is_unseen_and_removed_once_it_stands_still(tmp_path: Path) -> None:
    one = await Taken(tmp_path).start()
    await one.snapshot()
    keys, references = one.keys(), one.chunks()

    async def maintain() -> None:
        assert one.forge.names() == ["r"]
        await one.forge.sweep_deleted()
        assert one.keys() != keys
        one.clock.wall_ahead_ns += ABANDONED_NS
        one.before_txn(1, resume)
        await one.forge.sweep_deleted()

    async def resume() -> None:  # while the sweep is under way
        waiting.set()
        await ended.wait()

    async def stand_still() -> None:
        nursery.start_soon(maintain)
        await waiting.wait()

    waiting, ended = trio.Event(), trio.Event()
    one.before_txn(1, stand_still)
    async with trio.open_nursery() as nursery:
        assert await one.restore(b"r", b"copy") == {"skipped": 1}
        ended.set()
    assert (one.keys(), one.chunks()) == (keys, references)
    assert await one.restore(b"r", b"copy") == {"restored": 1}
