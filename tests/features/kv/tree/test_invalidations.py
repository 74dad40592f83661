"""What kv/ tells the kernel to drop when others change keys."""

import os
import random
from collections.abc import Iterator
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.features.kv.tree.key_space import MARKERS
from aspenfs.state_machine import levels
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.types import Record, delete, delete_range, put
from aspenfs.vfs.tree import Invalidation, SetAttr
from tests.support.trees.subject import KVSetup, run, whole


async def known(kv: KVSetup, *paths: bytes) -> list[int]:
    """Node ids of paths, which the kernel then knows."""
    return [(await kv.mounted.stat(path)).ino for path in paths]


def entries(kv: KVSetup) -> set[tuple[int, bytes]]:
    """The entries that became stale since the last look."""
    found = {(each.parent, each.name) for each in kv.stale if each.parent is not None}
    kv.stale.clear()
    return found


def test_put_on_a_known_file_touches_its_data() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.mounted.create(b"f", b"1")
        await kv.store.txn([], [put(b"k/f", b"2")])
        assert kv.stale == [Invalidation((await known(kv, b"f"))[0], data=True)]

    run(test)


def test_own_changes_touch_nothing() -> None:
    async def test(kv: KVSetup) -> None:
        at = kv.mounted
        await at.mkdir(b"d")
        await at.create(b"d/f", b"1")
        await at.rename(b"d/f", b"d/g")
        await at.append(b"d/g", b"2")
        await at.unlink(b"d/g")
        await at.rmdir(b"d")
        assert kv.stale == []

    run(test)


def test_new_key_touches_its_entry_and_its_directory() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.mounted.mkdir(b"d")
        (directory,) = await known(kv, b"d")
        old = (await kv.mounted.stat(b"d")).mtime_ns
        await kv.store.txn([], [put(b"k/d/f", b"")])
        assert Invalidation(directory) in kv.stale
        assert entries(kv) == {(directory, b"f")}
        assert (await kv.mounted.stat(b"d")).mtime_ns >= old

    run(test)


def test_each_change_of_names_by_others_moves_the_time_of_their_directory_on() -> None:
    """Also while the clock stands, and behind times that somebody set: the kernel keeps listings by it."""

    async def test(kv: KVSetup) -> None:
        at = kv.mounted
        await at.mkdir(b"d")
        await kv.store.txn([], [put(b"k/implicit/f", b"")])
        ahead = kv.clock.now_ns + 10**9
        await at.set(b"d", SetAttr(mtime_ns=ahead))
        set_time = await at.stat(b"d")
        assert set_time.mtime_ns == ahead
        kv.clock.time_ns = lambda: kv.clock.now_ns  # type: ignore[method-assign]
        seen = {path: [(await at.stat(path)).mtime_ns] for path in (b"d", b"implicit", b"")}
        for key in (b"k/d/f", b"k/d/sub/f", b"k/implicit/g", b"k/implicit/sub/f", b"k/f"):
            for change in (put(key, b""), delete(key)):
                await kv.store.txn([], [change])
                path = b"/".join(key.split(b"/")[1:2]) if key.count(b"/") > 1 else b""
                seen[path].append((await at.stat(path)).mtime_ns)
        for path, times in seen.items():
            assert len(set(times)) == len(times), path
        await at.set(b"d", SetAttr(mtime_ns=7))
        assert (await at.stat(b"d")).mtime_ns == 7

    run(test)


def test_deleted_key_touches_its_entry_and_keeps_what_is_open() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.mounted.create(b"f", b"last words")
        (ino,) = await known(kv, b"f")
        file = await kv.mounted.open(b"f", os.O_RDONLY)
        await kv.store.txn([], [delete(b"k/f")])
        assert Invalidation(ino) in kv.stale
        assert entries(kv) == {(kv.tree.root, b"f")}
        assert await whole(file) == b"last words"
        assert (await kv.tree.getattr(ino)).nlink == 0

    run(test)


def test_directories_that_appear_and_vanish_with_a_key_are_touched() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"k/a/b/c", b"")])
        assert entries(kv) == {(kv.tree.root, b"a")}
        a, b = await known(kv, b"a", b"a/b")
        await kv.store.txn([], [delete(b"k/a/b/c")])
        assert entries(kv) == {(kv.tree.root, b"a"), (a, b"b"), (b, b"c")}
        with pytest.raises(errors.NotFound):
            await kv.tree.getattr(a)
        await kv.store.txn([], [put(b"k/a/x", b"")])
        assert (kv.tree.root, b"a") in entries(kv)
        assert await known(kv, b"a") == [a]

    run(test)


def test_a_new_directory_spares_its_name_unless_that_has_led_to_another_inode() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"k/file", b""), put(b"k/private/f", b"")])
        await known(kv, b"file", b"private")
        await kv.store.txn([], [delete(b"k/private/f")])
        kv.stale.clear()
        private = put(MARKERS + b"private/", b"", 0, {"mode": 0o700})
        await kv.store.txn([], [put(b"k/new/f", b""), put(b"k/file/f", b""), private])
        children = {one.name: one.child for one in kv.stale if one.name}
        assert children == {b"new": 0, b"file": None, b"private": None}

    run(test)


def test_directories_that_stay_are_never_touched_as_entries() -> None:
    """Or every process in them would find its working directory deleted."""

    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"k/a/b/c", b"")])
        _, b = await known(kv, b"a", b"a/b")
        entries(kv)
        await kv.store.txn([], [put(b"k/a/b/d", b"")])
        assert entries(kv) == {(b, b"d")}
        await kv.store.txn([], [delete(b"k/a/b/c")])
        assert entries(kv) == {(b, b"c")}
        await kv.store.txn([], [put(b"k/a/b", b"own key")])
        assert entries(kv) == {(b, b"%value")}
        await kv.store.txn([], [put(b"k/a/b", b"changed")])
        assert entries(kv) == set()
        await kv.store.txn([], [delete(b"k/a/b")])
        assert entries(kv) == {(b, b"%value")}

    run(test)


def test_file_that_becomes_a_directory_and_back_is_touched_each_time() -> None:
    async def test(kv: KVSetup) -> None:
        root = kv.tree.root
        await kv.mounted.create(b"a", b"own")
        await kv.store.txn([], [put(b"k/a/b", b"")])
        assert entries(kv) == {(root, b"a")}
        await known(kv, b"a/b")
        await kv.store.txn([], [delete(b"k/a/b")])
        assert (root, b"a") in entries(kv)
        assert await kv.mounted.read(b"a") == b"own"
        await kv.store.txn([], [put(b"k/a/c", b"")])
        assert (root, b"a") in entries(kv)

    run(test)


def test_a_large_deletion_is_condensed_to_what_a_cache_can_have() -> None:
    async def test(kv: KVSetup) -> None:
        for form in (b"k/a/%d", b"k/a/deep/%d/x", b"k/a/known/%d", b"k/b/%d"):
            await kv.store.txn([], [put(form % number, b"") for number in range(100)])
        await kv.store.txn([], [put(b"k/a/known", b""), put(b"k/a/known/stays", b"")])
        await known(kv, b"a/known/7", b"b")
        kv.tree.invalidations = lambda event: ()
        kv.events.clear()
        await kv.store.txn([], [delete_range(b"k/a/", b"k/a/known/s"), delete_range(b"k/b", b"k/c")])
        kept = [event.key[2:] for event in kv.tree.condensed(kv.events)]
        assert kept == [b"a/0", b"a/deep/0/x", b"a/known", b"a/known/0", b"a/known/7", b"b/0"]

    run(test)


@pytest.mark.parametrize("order", ["forwards", "backwards", "shuffled"])
def test_deleting_many_keys_does_not_walk_over_all_that_went_before(order: str) -> None:
    """They stay in the way of each walk until the state is written."""

    async def test(kv: KVSetup) -> None:
        keys = [b"k/implied/%04d" % number for number in range(1_000)]
        for key in keys:
            await kv.store.txn([], [put(key, b"")])
        (directory,) = await known(kv, b"implied")
        entries(kv)
        passed = 0

        def items(start: bytes, end: bytes, *, reverse: bool = False) -> Iterator[tuple[bytes, Record]]:
            nonlocal passed
            for item in MemoryState.items(kv.store.state, start, end, reverse=reverse):
                passed += 1
                yield item

        kv.store.state.items = items  # type: ignore[method-assign]
        if order == "backwards":
            keys.reverse()
        elif order == "shuffled":
            random.Random(7).shuffle(keys)
        engine = kv.store.engine
        for first in range(0, len(keys), 100):
            engine.submit(engine.txn_command([], [delete(key) for key in keys[first : first + 100]])[0])
        assert entries(kv) == {(kv.tree.root, b"implied")} | {(directory, key[10:]) for key in keys}
        assert passed < 10 * len(keys)

    run(test)


@pytest.mark.parametrize("left_count", [0, 1])
def test_a_deletion_of_many_keys_looks_for_the_rest_of_their_directory_once(left_count, monkeypatch):
    async def test(kv: KVSetup) -> None:
        await kv.store.require_level(levels.FOLDER_TIMES)
        await kv.store.txn([], [put(b"k/implied/%02d" % number, b"") for number in range(50 + left_count)])
        await known(kv, b"implied")
        entries(kv)
        searches = Mock(wraps=kv.tree.space.is_there)
        monkeypatch.setattr(kv.tree.space, "is_there", searches)
        await kv.store.txn([], [delete_range(b"k/implied/", b"k/implied/50")])
        assert ((kv.tree.root, b"implied") in entries(kv)) == (left_count == 0)
        assert searches.call_count == 1

    run(test)


def test_directory_turned_into_a_file_by_one_transaction_is_touched() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"k/a/b", b"")])
        await known(kv, b"a", b"a/b")
        entries(kv)
        await kv.store.txn([], [put(b"k/a", b""), delete(b"k/a/b")])
        assert (kv.tree.root, b"a") in entries(kv)

    run(test)


def test_below_an_unknown_directory_nothing_is_touched_but_its_entry() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"k/a/b/c/d", b"")])
        assert kv.stale == [Invalidation(parent=kv.tree.root, name=b"a", child=0)]

    run(test)


def test_marker_of_others_touches_its_entry_and_attributes() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"d/new/", b"")])
        assert entries(kv) == {(kv.tree.root, b"new")}
        (ino,) = await known(kv, b"new")
        await kv.store.txn([], [put(b"d/new/", b"", 0, {"mode": 0o700})])
        assert kv.stale == [Invalidation(ino)]
        await kv.store.txn([], [delete(b"d/new/")])
        assert (kv.tree.root, b"new") in entries(kv)

    run(test)


def test_key_put_again_is_another_file_to_those_who_have_the_old_one_open() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.mounted.create(b"f", b"old")
        (ino,) = await known(kv, b"f")
        file = await kv.mounted.open(b"f", os.O_RDONLY)
        await kv.store.txn([], [delete(b"k/f")])
        await kv.store.txn([], [put(b"k/f", b"new")])
        assert await whole(file) == b"old"
        assert await known(kv, b"f") != [ino]

    run(test)


def test_key_that_turns_into_a_symlink_is_another_node() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.mounted.create(b"f", b"target")
        (ino,) = await known(kv, b"f")
        await kv.store.txn([], [put(b"k/f", b"target", 0, {"type": "symlink"})])
        assert (kv.tree.root, b"f") in entries(kv)
        (link,) = await known(kv, b"f")
        assert link != ino
        assert await kv.tree.readlink(link) == b"target"

    run(test)


def test_keys_of_other_keyspaces_touch_nothing() -> None:
    async def test(kv: KVSetup) -> None:
        await kv.store.txn([], [put(b"f/x", b""), put(b"c/x", b"")])
        assert kv.stale == []

    run(test)


@pytest.mark.parametrize("maker", ["other", "mkdir", "rename"])
def test_a_private_directory_gets_no_inode_of_a_removed_one(maker: str) -> None:
    """A user may still have the removed one open, or watch it."""

    async def test(kv: KVSetup) -> None:
        await kv.mounted.mkdir(b"private", 0o700)
        await kv.store.txn([], [put(b"k/d/sub/f", b"")])
        former = await known(kv, b"d", b"d/sub")
        await kv.store.txn([], [delete(b"k/d/sub/f")])
        if maker == "other":
            private = kv.store.get(MARKERS + b"private/").attributes
            await kv.store.txn([], [put(b"k/d/first", b""), put(MARKERS + b"d/", b"", 0, private)])
        else:
            await (kv.mounted.mkdir(b"d", 0o700) if maker == "mkdir" else kv.mounted.rename(b"private", b"d"))
        await kv.store.txn([], [put(b"k/d/sub/hidden", b"")])
        assert not set(former) & set(await known(kv, b"d", b"d/sub"))
        assert not any(kv.tree.list_names(ino, None, 10)[0] for ino in former)

    run(test)
