"""Restores of units and hard links, without a kernel.

`tests/mount/snapshots/test_snapshots.py` has git and SQLite.
"""

import stat
from itertools import count

import pytest
import trio

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.files.core.units import TEMPORARY
from aspenfs.features.files.stored.reader import OldFiles
from aspenfs.features.files.stored.restore import FilesRestore
from aspenfs.features.snapshots.core.catalog import Catalog
from aspenfs.stored.job import Report, Restore
from aspenfs.vfs.tree import SetAttr
from tests.support.coherence.hosts import run
from tests.support.files.administration import admins, alone_and_in_a_cluster
from tests.support.sizes import sized
from tests.support.vfs.file_systems import file_system

SQLITE = b"SQLite format 3\0"
GIT = {b"u/": b"", b"u/HEAD": b"same", b"u/objects/": b"", b"u/refs/": b"", b"u/refs/main": b"old"}
# What the snapshot has, and what changes afterwards.
UNITS = {
    "git": (GIT | {b"u/index": b"old"}, {b"u/refs/main": None, b"u/index": b"new", b"u/packed-refs": b"new"}),
    "removed": (GIT, dict.fromkeys(reversed(GIT))),
    "sqlite": (
        {b"u": SQLITE, b"u-wal": b"old", b"u-shm": b"same"},
        {b"u": SQLITE + b"new", b"u-wal": None, b"u-journal": b"new"},
    ),
    "encrypted": ({b"u": b"old", b"u-wal": b"\x37\x7f\x06\x82"}, {b"u": b"new", b"u-wal": None}),
}


async def change(a, files):
    for path, data in files.items():
        if path.endswith(b"/"):
            await (a.rmdir if data is None else a.mkdir)(path[:-1])
        elif data is None:
            await a.unlink(path)
        else:
            await (a.write if await a.exists(path) else a.create)(path, data)


async def contents(a):
    return {
        path: None if stat.S_ISDIR(a.files.volume.inode(ino).mode) else await a.read(path)
        for path, ino in a.walk().items()
        if TEMPORARY not in path
    }


async def take(a):
    """Takes a snapshot, and returns a function that restores from it and returns the changes by path."""
    snapshot = await Catalog(a.store, a.host.hosts.clock, a.files.gate.sync).create("s")
    filesystem = file_system([a.host.shown], 1)

    async def restore(path=b"", options=""):
        found, rows, names = {}, snapshot.reader(a.store), path.split(b"/") if path else []

        async def note(item):
            found.update((one["path"].removeprefix(b"files/"), one["action"]) for one in item["entries"])

        report = Report(Call({}, b"", 0, note, lambda: None), ["unchanged"])
        job = Restore(
            snapshot, rows, names, names, *(one in options for one in ("overwrite", "delete", "dry")), report
        )
        await FilesRestore(job, OldFiles(rows, a.files.volume), a.files, filesystem).run()
        await report.flush()
        return found

    return restore


@pytest.mark.filterwarnings("ignore:Async generator:ResourceWarning")  # an abandoned listing holds nothing
@pytest.mark.parametrize("unit", UNITS)
@pytest.mark.parametrize("fault", ["refusal", "kill", "other restore"])
@pytest.mark.parametrize("mode", sized(["wsync"], long=["alone", "wsync", "nowsync"]))
def test_a_unit_is_of_one_time_whichever_transaction_fails(unit, fault, mode):
    async def test(hosts):
        [a] = await admins(hosts, mode, 1)
        await change(a, UNITS[unit][0])
        old, restore, volume = await contents(a), await take(a), a.files.volume
        txn = volume.txn
        for fatal in count():
            await change(a, UNITS[unit][1])
            new, numbers, task = await contents(a), count(-fatal), trio.lowlevel.current_task()

            async def failing(*arguments, numbers=numbers, task=task, **more):
                number = next(numbers) if trio.lowlevel.current_task() is task else -1
                if number == 0 and fault == "other restore":
                    await restore(b"u")
                elif number == 0 or (number > 0 and fault == "kill"):  # then nothing is cleaned up
                    raise errors.NoSpace("the disk is full")
                return await txn(*arguments, **more)

            volume.txn = failing
            try:
                await restore(b"u", "overwrite delete")
                assert await contents(a) == old, fatal
            except errors.AspenError:
                assert await contents(a) in (old, new), fatal
                assert fault != "refusal" or a.walk().keys() in (old.keys(), new.keys())
            volume.txn = txn
            await restore(b"u", "overwrite delete")
            assert (await contents(a), a.walk().keys()) == (old, old.keys())
            if next(numbers) <= 0:
                break
        assert fatal > 5

    run(test)


@alone_and_in_a_cluster
async def test_a_directory_returns_only_if_the_options_allow_all_its_changes_and_keeps_its_quota(a):
    await change(a, UNITS["git"][0])
    restore, directory = await take(a), a.walk()[b"u"]
    await a.unlink(b"u/index")
    assert (await restore(), a.walk()[b"u"]) == ({b"u/index": "restored"}, directory)
    await change(a, UNITS["git"][1])
    await a.limit(b"u", bytes=100)
    new = await contents(a)
    for options in ("", "overwrite", "delete"):
        assert await restore(b"", options) == {b"u/": "skipped"}
    with pytest.raises(errors.InvalidArgument, match="part of files/u,"):
        await restore(b"u/refs")
    planned = await restore(b"", "overwrite delete dry")
    assert planned == {b"u/index": "overwritten", b"u/packed-refs": "deleted", b"u/refs/main": "restored"}
    assert await contents(a) == new
    assert await restore(b"", "overwrite delete") == planned
    assert await a.usage() == {b"u": (10, 6)}


@alone_and_in_a_cluster
async def test_the_quotas_within_a_replaced_directory_stay(a):
    await change(a, UNITS["git"][0] | {b"u/objects/lfs/": b"", b"u/objects/lfs/large": bytes(50)})
    restore = await take(a)
    await change(a, UNITS["git"][1] | {b"u/newer/": b""})
    for path in (b"u/objects/lfs", b"u/refs", b"u/newer"):
        await a.limit(path, bytes=100)
    await restore(b"u", "overwrite delete")
    assert await a.usage() == {b"u/objects/lfs": (50, 2), b"u/refs": (3, 2)}


@alone_and_in_a_cluster
async def test_unchanged_files_of_a_unit_need_no_room(a):
    await change(a, GIT | {b"u/objects/pack": bytes(900)})
    restore = await take(a)
    await a.call("quota.set", path=b"files", bytes=1000)
    await a.write(b"u/refs/main", b"new")
    assert await restore(b"u", "overwrite") == {b"u/refs/main": "overwritten"}


@alone_and_in_a_cluster
async def test_no_journal_returns_alone_and_a_name_alone_makes_no_journal(a):
    await change(a, {b"db-wal": b"old", b"work": b"old"})
    restore = await take(a)
    await change(a, {b"db-wal": None, b"db": SQLITE, b"work": b"new", b"work-journal": b"dear diary"})
    assert await restore(b"", "overwrite") == {b"work": "overwritten"}
    with pytest.raises(errors.InvalidArgument, match="part of files/db,"):
        await restore(b"db-wal")


@alone_and_in_a_cluster
async def test_a_directory_that_is_only_named_like_a_stage_stays(a):
    restore, ino = await take(a), (await a.mkdir(b"d")).ino
    await a.create(b"d/file")
    await a.rename(b"d", TEMPORARY + b"%d" % ino)
    await restore()
    assert len(a.walk()) == 2


async def link_as(a, groups):
    """Makes equal files with names of one letter. The names in one word are hard links."""
    for path in a.walk():
        await a.unlink(path)
    for first, *others in groups.split():
        await a.create(first.encode(), b"same")
        await a.set(first.encode(), SetAttr(mtime_ns=1))
        for other in others:
            await a.link(first.encode(), other.encode())


@alone_and_in_a_cluster
async def test_hard_links_are_joined_and_parted_as_they_were(a):
    await link_as(a, "ab cd e f")
    restore = await take(a)
    for groups in ("abcdef", "ac bd ef", "a b c d e f", "af be cd"):
        await link_as(a, groups)
        assert await restore() == {}
        await restore(b"", "overwrite")
        inodes = list(a.walk().values())
        assert list(map(inodes.index, inodes)) == [0, 0, 2, 2, 4, 5], groups
        assert await restore(b"", "overwrite") == {}
    await link_as(a, "ef")
    assert await restore(b"e", "overwrite") == {b"e": "overwritten"}


@alone_and_in_a_cluster
async def test_a_hard_link_across_a_newer_quota_returns_as_a_copy_and_is_named(a):
    await change(a, {b"a": b"text", b"q/": b"", b"q/z": b"last"})
    await a.link(b"a", b"q/b")
    await a.link(b"a", b"q/c")
    old, restore = await contents(a), await take(a)
    await change(a, dict.fromkeys((b"q/b", b"q/c", b"q/z")))
    await a.limit(b"q", bytes=100)
    assert await restore() == {b"q/b": "skipped", b"q/c": "restored", b"q/z": "restored"}
    assert (await contents(a), await a.usage()) == (old, {b"q": (8, 3)})
    assert await restore(b"", "overwrite") == {}
    await a.call("quota.remove", path=b"files/q")
    await restore(b"", "overwrite")
    assert (await a.stat(b"a")).nlink == 3


@alone_and_in_a_cluster
async def test_a_hard_link_that_a_replaced_database_cannot_keep_is_named(a):
    await change(a, {b"db/": b"", b"db/CURRENT": b"1", b"db/LOCK": b"", b"db/table": b"rows"})
    await a.link(b"db/table", b"outside")
    await a.limit(b"db", bytes=100)
    restore = await take(a)
    await change(a, {b"db/CURRENT": b"2"})
    assert await restore(b"", "overwrite") == {b"db/CURRENT": "overwritten", b"outside": "skipped"}
