"""kv/ from several hosts at once, and looked at between the apply of a change and the return of its call."""

import os
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.state_machine import levels
from aspenfs.state_machine.types import Event
from aspenfs.vfs.rename_flags import RENAME_EXCHANGE
from aspenfs.vfs.tree import SetAttr
from aspenfs.vfs.values.files import O_DRAFT, KeyChange
from tests.support.coherence.hosts import POLL_S, Hosts, HostStore, run, together
from tests.support.files.volumes import CALLER
from tests.support.trees.subject import Mounted, User, whole
from tests.support.vfs.mounts import TestMount
from tests.support.waiting import until

SEEDS = range(10)


class Place:
    """kv/ on one host, by paths. `meanwhile` runs once when a change of this host's own is applied."""

    def __init__(self, hosts: Hosts, node_id: int) -> None:
        self.store: HostStore = hosts.store(node_id)
        self.mount = TestMount()
        self.tree = KVTree(store=self.store, clock=hosts.clock, mount=self.mount)
        self.mounted = Mounted(self.tree)
        self.meanwhile: Callable[[], object] | None = None
        self.store.observe(self._observe)

    def _observe(self, revision: int, events: Sequence[Event], origin: object) -> None:
        own = origin is self.tree.origin
        if not own:
            self.tree.before_changes(events)
        for event in events:
            self.tree.on_change(event, own)
            if not own:
                list(self.tree.invalidations(event))
        if own and self.meanwhile is not None:
            look, self.meanwhile = self.meanwhile, None
            look()

    async def keys(self) -> dict[bytes, bytes]:
        await self.store.barrier()
        return {key[2:]: record.value for key, record in self.store.range(b"k/", b"k0")}


def now(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """The result of what does not suspend."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("it suspends")


def with_places(test: Callable[[Hosts, Place, Place, Place], Awaitable[None]], seed: int = 0) -> None:
    async def main(hosts: Hosts) -> None:
        await test(hosts, *(Place(hosts, node_id) for node_id in (1, 2, 3)))

    run(main, seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_an_exclusive_create_succeeds_on_one_host_only(seed: int) -> None:
    async def test(hosts: Hosts, *places: Place) -> None:
        results = await together(
            *(lambda p=place: p.mounted.create(b"d/f", b"%d" % id(p)) for place in places)
        )
        errors_of = [type(result) for result in results if isinstance(result, errors.AspenError)]
        assert errors_of == [errors.NotFound] * 3  # there is no d yet
        await places[0].mounted.mkdir(b"d")
        for place in places:
            await place.store.barrier()
        results = await together(*(lambda p=place: p.mounted.create(b"d/f") for place in places))
        assert sorted(type(result) is errors.AlreadyExists for result in results) == [False, True, True]

    with_places(test, seed)


@pytest.mark.parametrize("seed", SEEDS)
def test_appends_from_several_hosts_overwrite_nothing(seed: int) -> None:
    async def test(hosts: Hosts, *places: Place) -> None:
        await places[0].mounted.create(b"log")
        for place in places:
            await place.store.barrier()

        async def append(place: Place, number: int) -> None:
            file = await place.mounted.open(b"log", os.O_WRONLY | os.O_APPEND)
            for line in range(10):
                await file.write(
                    len(await whole(await place.mounted.open(b"log"))), b"%d.%d\n" % (number, line)
                )

        await together(*(lambda p=p, n=n: append(p, n) for n, p in enumerate(places)))
        (value,) = (await places[0].keys()).values()
        assert sorted(value.split()) == [b"%d.%d" % (n, line) for n in range(3) for line in range(10)]
        assert any(place.mount.invalidated for place in places)

    with_places(test, seed)


def test_a_key_removed_elsewhere_before_create_returns_stays_with_who_made_it() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        a.store.paused = True
        made: list[Any] = []

        async def make() -> None:
            made.append(await a.tree.create(1, b"f", 0o644, os.O_RDWR | os.O_EXCL, CALLER))

        hosts.nursery.start_soon(make)
        await until(lambda: b.store.get(b"k/f") is not None, pause_max_s=POLL_S)
        await b.mounted.unlink(b"f")
        a.store.leap()
        await until(lambda: bool(made), pause_max_s=POLL_S)
        ((attr, file),) = made
        assert attr.nlink == 0
        assert await file.write(0, b"late") == 4
        assert await whole(file) == b"late"
        assert await a.keys() == {}
        assert not a.tree.entry_is(1, b"f", attr.ino)

    with_places(test)


def test_a_key_replaced_elsewhere_before_create_returns_is_another_file() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        a.store.paused = True
        made: list[Any] = []

        async def make() -> None:
            made.append(await a.tree.create(1, b"f", 0o644, os.O_RDWR | os.O_EXCL, CALLER))

        hosts.nursery.start_soon(make)
        await until(lambda: b.store.get(b"k/f") is not None, pause_max_s=POLL_S)
        await b.mounted.unlink(b"f")
        await b.mounted.create(b"f", b"theirs")
        a.store.leap()
        await until(lambda: bool(made), pause_max_s=POLL_S)
        ((attr, file),) = made
        await file.write(0, b"ours")
        assert await a.keys() == {b"f": b"theirs"}
        assert (await a.mounted.stat(b"f")).ino != attr.ino
        assert await a.mounted.read(b"f") == b"theirs"

    with_places(test)


def test_an_open_file_is_read_while_our_own_unlink_is_on_its_way_back() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        await a.mounted.create(b"f", b"data")
        file = await a.mounted.open(b"f")
        seen: list[bytes] = []
        a.meanwhile = lambda: seen.append(now(whole(file)))
        await a.mounted.unlink(b"f")
        assert seen == [b"data"]
        assert await whole(file) == b"data"

    with_places(test)


def test_a_new_key_under_the_name_that_our_unlink_took_is_not_taken_for_the_old_one() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        await a.mounted.create(b"f", b"old")
        file = await a.mounted.open(b"f")
        await b.store.barrier()
        new: list[Any] = []

        def look() -> None:
            """Another host makes the key anew, and somebody here looks it up, before unlink(2) returns."""
            hosts.log.append(hosts.log[-1]._replace(command=create, proposer=2))
            a.store.apply_next()
            new.append(now(a.tree.lookup(1, b"f")))

        create = a.store.engine.txn_command([], [(1, b"k/f", b"new", 0, None)])[0]
        a.meanwhile = look
        await a.mounted.unlink(b"f")
        assert await whole(file) == b"old"
        assert await whole(await a.tree.open(new[0].ino, os.O_RDONLY, CALLER)) == b"new"
        assert (await a.mounted.stat(b"f")).ino == new[0].ino

    with_places(test)


@pytest.mark.parametrize("directory", [False, True])
def test_a_file_keeps_its_number_while_our_own_rename_is_on_its_way_back(directory: bool) -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        if directory:
            await a.mounted.mkdir(b"d")
        attr = await a.mounted.create(b"d/f" if directory else b"f", b"data")
        file = await a.tree.open(attr.ino, os.O_RDWR, CALLER)
        seen: list[Any] = []

        def look() -> None:
            seen.append(now(whole(file)))
            seen.append(now(a.tree.getattr(attr.ino)).nlink)
            seen.append(now(a.mounted.stat(b"e/f" if directory else b"g")).ino)

        a.meanwhile = look
        await a.mounted.rename(*((b"d", b"e") if directory else (b"f", b"g")))
        assert seen == [b"data", 1, attr.ino]
        await file.write(4, b"more")
        assert await a.keys() == {b"e/f" if directory else b"g": b"datamore"}
        assert a.tree.space.moves == []

    with_places(test)


def test_a_rename_that_lost_takes_no_node_along() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        attr = await a.mounted.create(b"f", b"data")
        await b.store.barrier()
        results = await together(lambda: a.mounted.rename(b"f", b"g"), lambda: b.mounted.rename(b"f", b"h"))
        lost = [result for result in results if isinstance(result, errors.NotFound)]
        assert len(lost) == 1
        assert list(await a.keys()) in ([b"g"], [b"h"])
        if b"h" in await a.keys():
            assert (await a.tree.getattr(attr.ino)).nlink == 0
        assert a.tree.space.moves == []

    with_places(test)


@pytest.mark.parametrize("flags", [os.O_APPEND, os.O_EXCL, os.O_TRUNC | O_DRAFT])
def test_a_new_key_follows_a_rename_that_comes_before_its_creation_has_returned(flags: int) -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        a.store.paused = True
        files: list[Any] = []

        async def make() -> None:
            _, file = await a.tree.create(1, b"f", 0o644, os.O_WRONLY | flags, CALLER)
            await file.write(0, b"one")
            files.append(file)

        hosts.nursery.start_soon(make)
        await until(lambda: b.store.get(b"k/f") is not None, pause_max_s=POLL_S)
        await b.mounted.rename(b"f", b"taken")
        a.store.leap()
        await until(lambda: bool(files), pause_max_s=POLL_S)
        await files[0].write(3, b"two")
        assert await a.keys() == {b"taken": b"onetwo"}

    with_places(test)


def test_a_new_key_is_removed_although_its_first_value_is_on_its_way() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        _, file = await a.tree.create(1, b"f", 0o644, os.O_WRONLY | os.O_TRUNC | O_DRAFT, CALLER)
        a.store.paused = True
        hosts.nursery.start_soon(file.write, 0, b"one")
        await until(lambda: b.store.get(b"k/f") is not None, pause_max_s=POLL_S)

        async def resume() -> None:
            await trio.sleep(POLL_S)
            a.store.go_on()

        assert await together(lambda: a.tree.unlink(1, b"f"), resume) == [None, None]
        assert await b.keys() == {}

    with_places(test)


def test_root_writes_a_key_that_another_host_has_made_in_place_of_a_users_new_one() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        flags = os.O_WRONLY | os.O_TRUNC | O_DRAFT
        attr, of_user = await a.tree.create(1, b"f", 0o644, flags, User(1000, 1000))
        of_root = await a.tree.open(attr.ino, flags, User())
        await b.mounted.create(b"f", b"theirs")
        await a.store.barrier()
        with pytest.raises(errors.AccessDenied):
            await of_user.store(KeyChange(0, ((0, b"user"),)))
        await of_root.store(KeyChange(0, ((0, b"root"),)))
        assert await b.keys() == {b"f": b"root"}

    with_places(test)


def test_a_new_key_that_is_not_stored_yet_counts_as_replaced_once_a_rename_is_applied() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        await a.mounted.create(b"tmp", b"saved")
        _, file = await a.tree.create(1, b"f", 0o644, os.O_WRONLY | os.O_TRUNC | O_DRAFT, CALLER)
        a.meanwhile = lambda: now(file.store(KeyChange(0, ((0, b"earlier"),))))
        await a.mounted.rename(b"tmp", b"f")
        assert a.meanwhile is None
        assert await b.keys() == {b"f": b"saved"}

    with_places(test)


@pytest.mark.parametrize("folder", [b"d", b"d/one", b"d/two"])
def test_a_new_key_that_is_not_stored_yet_follows_a_rename_of_its_folder(folder: bytes) -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        for path in (b"first", b"first/one", b"first/two"):
            await a.mounted.mkdir(path)
            await a.mounted.set(path, SetAttr(atime_ns=1, mtime_ns=1))
        await a.mounted.rename(b"first", b"d")  # now only their order tells the markers apart
        parent = (await a.mounted.stat(folder)).ino
        _, file = await a.tree.create(parent, b"f", 0o644, os.O_WRONLY | os.O_TRUNC | O_DRAFT, CALLER)
        await b.store.barrier()
        await b.mounted.rename(b"d", b"e")
        await a.store.barrier()
        await file.store(KeyChange(0, ((0, b"output"),)))
        assert await b.keys() == {b"e" + folder[1:] + b"/f": b"output"}

    with_places(test)


def test_a_rename_replaces_a_key_that_has_taken_the_place_of_a_users_new_one() -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        await a.mounted.create(b"tmp", b"saved")
        await a.tree.create(1, b"f", 0o644, os.O_WRONLY | os.O_TRUNC | O_DRAFT, User(1000, 1000))
        await b.mounted.create(b"f", b"theirs")
        await a.store.barrier()
        await a.mounted.rename(b"tmp", b"f")
        assert await b.keys() == {b"f": b"saved"}

    with_places(test)


@pytest.mark.parametrize("call", ["create", "mkdir", "write", "chmod"])
def test_a_change_that_an_exchange_of_its_folder_overtakes_lands_in_that_folder(call: str) -> None:
    async def test(hosts: Hosts, a: Place, b: Place, c: Place) -> None:
        await b.store.require_level(levels.FOLDER_GENERATIONS)
        for name in b"live", b"new":
            await b.mounted.mkdir(name)
            await b.mounted.create(name + b"/f", name)
        await a.store.barrier()
        folder = (await a.mounted.stat(b"live")).ino
        file = await a.mounted.open(b"live/f")
        file.request = 1  # as from a kernel; a client's write also compares the key's last revision
        calls = {
            "create": lambda: a.tree.mknod(folder, b"g", 0o644, 0, CALLER),
            "mkdir": lambda: a.tree.mkdir(folder, b"d", 0o755, CALLER),
            "write": lambda: file.write(0, b"LIVE"),
            "chmod": lambda: a.tree.setattr(folder, SetAttr(mode=0o700), User()),
        }
        a.store.paused = True
        await b.tree.rename(1, b"new", 1, b"live", RENAME_EXCHANGE)
        exchanged = b.store.revision

        async def resume() -> None:
            await until(lambda: len(hosts.log) > exchanged)
            a.store.go_on()

        await together(calls[call], resume)
        await b.store.barrier()
        rows = b.store.range(b"d/", b"d0") + b.store.range(b"k/", b"k0")
        assert {key[2:].split(b"/")[0] for key, row in rows if row.mod_revision > exchanged} == {b"new"}

    with_places(test)
