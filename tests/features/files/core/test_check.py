"""The check and the salvage of files/: each kind of damage is named, and a repair keeps the data."""

from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.check import NAMES_KEPT, FilesystemCheck, unreferenced_chunks
from aspenfs.features.files.core.damage import UndamagedRows, describe_rows, replacement_rows
from aspenfs.features.files.core.layout import DIRENT, I64, ROOT, dirent_key, extent_key, inode_key, xattr_key
from aspenfs.state_machine.keys import version_key
from aspenfs.state_machine.state import Scannable
from aspenfs.state_machine.types import Record, add, delete, merge, patch, put
from aspenfs.stored.check import Problem
from tests.support.files.volumes import MemoryChunks, Setup, run
from tests.support.trees.subject import Mounted

TOP, SUB, FILE = range(layout.FIRST_ID + 1, layout.FIRST_ID + 4)
DATA = b"x" * 20_000
COUNT = CHUNK_PREFIX + MemoryChunks().put(DATA)


async def filled(setup: Setup) -> Mounted:
    at = Mounted(setup.tree)
    made = [await at.mkdir(b"top"), await at.mkdir(b"top/sub"), await at.create(b"top/sub/f", DATA)]
    assert [attr.ino for attr in made] == [TOP, SUB, FILE]
    return at


def findings(setup: Setup) -> str:
    return "\n".join(f"{problem.where}: {problem.text}" for problem in setup.problems())


async def repair(setup: Setup) -> None:
    for _ in range(4):
        for problem in setup.problems():
            if problem.mend is not None:
                await setup.store.txn([], problem.mend)


MENDABLE = {
    "/top/sub/f/x: entry in inode": put(dirent_key(FILE, b"x"), DIRENT.pack(FILE, 8)),
    "/<inode 99>/x: entry in inode": put(dirent_key(99, b"x"), DIRENT.pack(FILE, 8)),
    "/top/sub: the entry's type": put(dirent_key(TOP, b"sub"), DIRENT.pack(SUB, 8)),
    "/top/sub: its parent is recorded as 1": merge(inode_key(SUB), patch(layout.PARENT, I64(ROOT))),
    "/top/sub/f: extent 0+20000 beyond size 5": merge(inode_key(FILE), patch(layout.SIZE, I64(5))),
    "inode 99: attribute of an inode": put(xattr_key(99, b"user.a"), b""),
    "/top: has hidden extended attributes": put(xattr_key(TOP, b"user.a"), b""),
    "counted 0 times, named 1 times": merge(COUNT, add(0, -1)),
    f"counter: inode {FILE} is above": put(layout.COUNTER_KEY, I64(TOP)),
}
UNMENDABLE = {
    "the inode has an unknown format": [merge(inode_key(FILE), patch(layout.FORMAT_AT, b"\x09"))],
    "/: the root directory is missing": [delete(inode_key(ROOT))],
    "/top/x: the entry has an unknown format": [put(dirent_key(TOP, b"x"), b"?")],
    "/top/x: a directory with a second name": [put(dirent_key(TOP, b"x"), DIRENT.pack(SUB, 4))],
    "is in a loop": [delete(dirent_key(ROOT, b"top")), put(dirent_key(SUB, b"top"), DIRENT.pack(TOP, 4))],
    "/top/sub/f: an extent has an unknown format": [put(extent_key(FILE, 30_000), b"\1")],
    "/top/sub/f: extents overlap at 7": [put(extent_key(FILE, 7), b"\0y")],
}


@pytest.mark.parametrize("finding", MENDABLE)
def test_damage_is_named_and_mended(finding: str) -> None:
    async def test(setup: Setup) -> None:
        at = await filled(setup)
        await setup.store.txn([], [MENDABLE[finding]])
        assert finding in findings(setup)
        await repair(setup)
        assert await at.read(b"top/sub/f") == DATA

    run(test)


@pytest.mark.parametrize("finding", UNMENDABLE)
def test_damage_that_needs_a_guess_stays_and_no_data_is_deleted(finding: str) -> None:
    async def test(setup: Setup) -> None:
        await filled(setup)
        store = setup.store
        before = dict(store.scan(b"f/", b"f0"))
        await store.txn([], UNMENDABLE[finding])
        await repair(setup)
        assert finding in findings(setup)
        for key in (dirent_key(SUB, b"f"), extent_key(FILE, 0), COUNT):
            assert store.get(key) == before[key]
        # `run` ends with a check.
        await store.txn([], [delete(key) for key, _ in store.scan(b"f/", b"f0")])

    run(test)


@pytest.mark.parametrize("earlier", ["kept", "renamed", "replaced by a file"])
def test_a_second_repair_adopts_inodes_whatever_became_of_lost_and_found(earlier: str) -> None:
    async def test(setup: Setup) -> None:
        at = await filled(setup)
        first = (await at.create(b"first", b"1")).ino
        await setup.store.txn([], [delete(dirent_key(ROOT, b"first"))])
        await repair(setup)
        old = new = b"lost+found"
        if earlier != "kept":
            old = b"saved"
            await at.rename(b"lost+found", old)
        if earlier == "replaced by a file":
            new = b"lost+found.1"
            await at.create(b"lost+found")
        await setup.store.txn([], [delete(dirent_key(TOP, b"sub"))])
        await repair(setup)
        assert await at.read(b"%s/#%d" % (old, first)) == b"1"
        assert await at.read(b"%s/#%d/f" % (new, SUB)) == DATA

    run(test)


def test_chunks_of_other_trees_are_checked_and_uncounted_chunks_are_listed() -> None:
    async def test(setup: Setup) -> None:
        await filled(setup)
        stray = setup.chunk_store.put(b"stray")
        assert list(unreferenced_chunks(setup.store, setup.chunk_store.chunks)) == [stray]
        await setup.store.txn([], [put(b"k/pack", bytes(32))])
        check = FilesystemCheck(
            setup.store, setup.chunk_store.has, {b"k/": lambda key, record: [record.value]}
        )
        assert Problem("k/pack", f"bytes are lost: no blob {bytes(32).hex()}", None) in check.problems()

    run(test)


async def salvage(setup: Setup, lost: bytes) -> None:
    await setup.store.txn([], [delete(lost)])
    rows = replacement_rows(setup.store, [lost], setup.store.revision)
    await setup.store.txn([], [put(key, record.value) for key, record in rows])
    await repair(setup)


@pytest.mark.parametrize("ino", [ROOT, SUB, FILE])
def test_a_lost_inode_is_made_anew_with_its_content(ino: int) -> None:
    async def test(setup: Setup) -> None:
        at = await filled(setup)
        await salvage(setup, inode_key(ino))
        assert await at.read(b"top/sub/f") == DATA

    run(test)


def test_a_lost_extent_is_unreadable_up_to_the_next_one() -> None:
    async def test(setup: Setup) -> None:
        at = await filled(setup)
        file = await at.open(b"top/sub/f")
        await file.write(len(DATA), b"tail")
        await salvage(setup, extent_key(FILE, 0))
        assert findings(setup).startswith("/top/sub/f: bytes 0+20000 are lost")
        with pytest.raises(errors.Corrupt):
            await file.read(len(DATA) - 1, 1)
        assert await file.read(len(DATA), 9) == b"tail"
        await file.write(0, DATA)

    run(test)


class Damaged:
    """A state that raises Corrupt at some rows, as the state database does at a wrong checksum."""

    def __init__(self, store: Scannable, keys: list[bytes]) -> None:
        self.store, self.keys = store, keys

    def get(self, key: bytes) -> Record | None:
        if key in self.keys:
            raise errors.Corrupt("data.mdb", 0, "checksum", "repair it", key)
        return self.store.get(key)

    def scan(self, start: bytes, end: bytes) -> Iterator[tuple[bytes, Record]]:
        return (row for row in self.store.scan(start, end) if self.get(row[0]))


@pytest.mark.parametrize(
    ("keys", "place"),
    [
        ([xattr_key(FILE, b"user.a")], "files/top/sub/f (the attribute user.a)"),
        ([extent_key(FILE, 0), dirent_key(TOP, b"sub")], f"files/<inode {SUB}>/f (bytes from 0 on)"),
        (
            [dirent_key(SUB, b"f"), dirent_key(TOP, b"sub"), inode_key(SUB)],
            f"files/<inode {SUB}>/f (the name)",
        ),
        ([version_key(b"k/a", 7)], "an old version of the key k/a"),
        ([layout.USAGE_KEY], "a row of the store's own, 662f75"),
    ],
)
def test_a_damaged_row_is_named_as_far_as_the_other_rows_allow(keys: list[bytes], place: str) -> None:
    async def test(setup: Setup) -> None:
        await filled(setup)
        assert str(describe_rows(Damaged(setup.store, keys), keys)[keys[0]]) == place

    run(test)


def test_damage_beyond_a_single_row_is_not_taken_for_absent_rows() -> None:
    fails = Mock(side_effect=errors.Corrupt("data.mdb", 0, "a page is lost", "repair it"))
    rows = UndamagedRows(Mock(get=fails, scan=fails))
    with pytest.raises(errors.Corrupt):
        rows.get(b"a")
    with pytest.raises(errors.Corrupt):
        list(rows.scan(b"a", b"b"))


def test_a_scan_ends_at_a_damaged_row_after_its_range() -> None:
    scan = Mock(side_effect=[errors.Corrupt("data.mdb", 0, "checksum", "repair it", b"c")])
    assert list(UndamagedRows(Mock(scan=scan)).scan(b"a", b"b")) == []


def test_damage_in_many_directories_is_named_in_bounded_memory() -> None:
    async def test(setup: Setup) -> None:
        at, paths = Mounted(setup.tree), [f"/{number}/f" for number in range(2 * NAMES_KEPT)]
        for number in range(len(paths)):
            await at.mkdir(b"%d" % number)
            attr = await at.create(b"%d/f" % number)
            await setup.store.txn([], [put(xattr_key(attr.ino, b"user.a"), b"")])
        check = FilesystemCheck(setup.store, setup.chunk_store.has)
        assert [problem.where for problem in check.problems()] == paths
        assert len(check._names) == NAMES_KEPT
        await repair(setup)

    run(test)


def test_a_name_whose_inode_is_lost_stays_for_the_salvage() -> None:
    async def test(setup: Setup) -> None:
        at = await filled(setup)
        await setup.store.txn([], [delete(inode_key(FILE))])
        with pytest.raises(errors.NotFound):
            await at.unlink(b"top/sub/f")
        await salvage(setup, inode_key(FILE))
        assert await at.read(b"top/sub/f") == DATA

    run(test)


def test_an_append_to_a_file_whose_extents_are_lost_is_kept() -> None:
    async def test(setup: Setup) -> None:
        at = await filled(setup)
        await setup.store.txn([], [delete(extent_key(FILE, 0))])
        await at.append(b"top/sub/f", b"tail")
        await repair(setup)
        assert (await at.read(b"top/sub/f"))[len(DATA) :] == b"tail"

    run(test)
