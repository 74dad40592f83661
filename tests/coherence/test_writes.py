"""Writes and new files on several hosts: in order, appends whole, and no error is lost."""

import os
import stat
from collections.abc import Awaitable, Callable

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.tree.open_files import OpenInode
from aspenfs.limits import FILE_BYTES_MAX, MIB
from aspenfs.vfs import acl
from aspenfs.vfs.tree import OpenFile, SetAttr
from tests.support.coherence.hosts import Host, Hosts, run, together
from tests.support.files.volumes import CALLER
from tests.support.sizes import sized
from tests.support.trees.subject import User, whole

SEEDS = range(sized(4, long=10))
CREATE = os.O_CREAT | os.O_RDWR
NOBODY = 0xFFFFFFFF
NAMED = [
    acl.AclEntry(acl.USER_OBJ, 6, NOBODY), acl.AclEntry(acl.USER, 6, 77),
    acl.AclEntry(acl.GROUP_OBJ, 4, NOBODY), acl.AclEntry(acl.MASK, 6, NOBODY),
    acl.AclEntry(acl.OTHER, 4, NOBODY),
]  # fmt: skip


async def create(host: Host, name: bytes = b"f", flags: int = CREATE) -> tuple[int, OpenInode]:
    attr, file = await host.tree.create(1, name, 0o644, flags, CALLER)
    assert isinstance(file, OpenInode)
    return attr.ino, file


async def close(file: OpenFile) -> None:
    try:
        await file.flush()
    finally:
        await file.release()


def with_two(test: Callable[[Hosts, Host, Host], Awaitable[None]], seed: int = 0, early: bool = True) -> None:
    async def main(hosts: Hosts) -> None:
        a, b = await hosts.host(1), await hosts.host(2)
        a.mount.sends_flush = b.mount.sends_flush = early
        await hosts.everywhere()
        await test(hosts, a, b)

    run(main, seed)


async def seen_by(host: Host) -> bytes:
    await host.store.barrier()
    return await host.mounted.read(b"f")


@pytest.mark.parametrize("early", [False, True])
def test_writers_of_one_host_never_conflict(early: bool) -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"log")
        files = [await a.mounted.open(b"log", os.O_WRONLY | os.O_APPEND) for _ in range(200)]

        async def append(n: int) -> None:
            await files[n].write(0, b"line %03d\n" % n)
            await files[n].flush()
            await files[n].release()

        await together(*(lambda n=n: append(n) for n in range(200)))
        data = await a.mounted.read(b"log")
        assert sorted(data.splitlines(keepends=True)) == [b"line %03d\n" % n for n in range(200)]

    with_two(test, early=early)


@pytest.mark.parametrize("look", ["read", "getattr", "lookup", "listed", "setattr", "truncate"])
def test_who_looks_at_a_file_sees_what_was_written_here(look: str) -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        ino = (await a.mounted.create(b"f", b"-" * 10)).ino
        file = await a.tree.open(ino, os.O_RDWR, CALLER)
        await file.write(5, b"x" * 10)
        tree = a.tree
        if look == "read":
            assert await file.read(0, 20) == b"-----xxxxxxxxxx"
        elif look == "getattr":
            assert (await tree.getattr(ino)).size == 15
        elif look == "lookup":
            assert (await tree.lookup(1, b"f")).size == 15
        elif look == "listed":
            names, _ = tree.list_names(1, None, 10)
            (attr,) = await tree.lookup_all(1, names)
            assert attr is not None
            assert attr.size == 15
        elif look == "setattr":
            assert (await tree.setattr(ino, SetAttr(mode=0o600), CALLER)).size == 15
        else:
            assert (await tree.setattr(ino, SetAttr(size=12), CALLER)).size == 12
            assert await file.read(0, 20) == b"-----xxxxxxx"
        await file.release()

    with_two(test)


def test_without_a_word_at_close_a_write_itself_waits_and_tells_its_error() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"f", b"old")
        file = await a.mounted.open(b"f")
        a.store.cut = True
        with pytest.raises(errors.NoQuorum):
            await file.write(0, b"new")
        a.store.go_on()
        await file.write(0, b"NEW")
        assert await seen_by(b) == b"NEW"
        await file.sync(False)
        await file.release()

    with_two(test, early=False)


def test_a_write_beyond_the_largest_file_is_refused_at_once() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"f")
        file = await a.mounted.open(b"f")
        with pytest.raises(errors.TooLarge):
            await file.write(FILE_BYTES_MAX - 1, b"xx")
        await file.flush()
        await file.release()

    with_two(test)


def test_an_append_that_another_host_overtook_is_dropped_from_the_kernel() -> None:
    """The kernel has put the bytes into its pages where it believed the end to be."""

    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        ino = (await a.mounted.create(b"f", b"12345")).ino
        await hosts.everywhere()
        mine = await a.mounted.open(b"f", os.O_WRONLY | os.O_APPEND)
        await mine.write(5, b"aaaaa")
        await mine.flush()
        assert a.mount.invalidated == []
        await hosts.everywhere()
        await b.mounted.append(b"f", b"bbbbb")
        await mine.write(10, b"ccccc")
        await mine.flush()
        assert a.mount.invalidated == [ino]
        await mine.release()
        assert await seen_by(b) == b"12345aaaaabbbbbccccc"

    with_two(test)


def test_an_append_of_whole_pages_is_told_from_a_page_that_is_written_back() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        ino = (await a.mounted.create(b"f", b"1" * 4096)).ino
        await hosts.everywhere()
        file = await a.tree.open(ino, os.O_RDWR | os.O_APPEND, CALLER)
        await b.mounted.append(b"f", b"2" * 4096)
        await hosts.everywhere()
        await file.write(4096, b"3" * 4096, False)
        await file.flush()
        assert await whole(file) == b"1" * 4096 + b"2" * 4096 + b"3" * 4096
        await file.write(0, b"4" * 4096, True)
        await file.flush()
        assert (await whole(file))[:4097] == b"4" * 4096 + b"2"
        await file.release()

    with_two(test)


def test_an_append_that_the_kernel_has_cut_at_a_page_stays_whole() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"f", b"-" * 4000)
        await hosts.everywhere()
        file = await a.mounted.open(b"f", os.O_RDWR | os.O_APPEND)

        async def elsewhere() -> None:
            for _ in range(20):
                await b.mounted.append(b"f", b"b" * 10)

        async def here() -> None:
            await file.write(4000, b"a" * 96, False)
            await trio.sleep(0.0001)
            await file.write(4096, b"a" * 104, False)
            await file.flush()

        await together(here, elsewhere)
        await file.release()
        assert b"a" * 200 in await seen_by(b)

    with_two(test)


@pytest.mark.parametrize("seed", SEEDS)
def test_any_writes_in_any_order_leave_what_the_last_of_them_left(seed: int) -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        random = hosts.random
        await a.mounted.create(b"f")
        file = await a.mounted.open(b"f")
        model = bytearray()
        for step in range(120):
            size = random.choice((1, 10, 3000, 17_000, 70_000))
            at = random.choice((len(model), random.randrange(len(model) + 100_000)))
            data = bytes([step % 251 + 1]) * size
            await file.write(at, data)
            if at > len(model):
                model.extend(bytes(at - len(model)))
            model[at : at + size] = data
            if random.random() < 0.05:
                size = random.randrange(len(model) + 1)
                await a.tree.setattr((await a.mounted.stat(b"f")).ino, SetAttr(size=size), CALLER)
                del model[size:]
            if random.random() < 0.2:
                await trio.sleep(random.random() / 100)
        await file.flush()
        await file.release()
        assert await seen_by(b) == bytes(model)

    with_two(test, seed)


def test_nothing_is_held_for_writes_that_failed() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"f")
        file = await a.mounted.open(b"f")
        a.store.cut = True
        with pytest.raises(errors.NoQuorum):
            await file.write(0, b"x" * MIB)
        assert not a.volume.chunks.pinned
        a.store.go_on()
        await file.release()

    with_two(test)


def test_the_parts_of_an_append_that_the_kernel_has_cut_stay_together() -> None:
    """The second one may be some ms late on a busy machine; another host appends meanwhile."""

    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"f", b"-" * 4000)
        await hosts.everywhere()
        mine = await a.mounted.open(b"f", os.O_RDWR | os.O_APPEND)
        theirs = await b.mounted.open(b"f", os.O_WRONLY | os.O_APPEND)
        await mine.write(4000, b"a" * 96, mapped=False)
        await trio.sleep(0.006)
        await theirs.write(4000, b"b" * 10)
        await theirs.flush()
        await mine.write(4096, b"a" * 30, mapped=False)
        await mine.flush()
        await mine.release()
        await theirs.release()
        assert (await seen_by(b))[4000:] in (b"a" * 126 + b"b" * 10, b"b" * 10 + b"a" * 126)

    with_two(test)


def test_a_file_that_others_made_meanwhile_is_opened_for_who_may_open_all_and_looked_up_for_others() -> None:
    """The kernel does not check: it believes that the caller has made it."""

    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        theirs = (await b.mounted.create(b"f", mode=0o600)).ino
        await a.store.barrier()
        somebody, root = User(1000, 1000), User(0, 0)
        with pytest.raises(errors.Stale):
            await a.tree.create(1, b"f", 0o644, CREATE, somebody)
        with pytest.raises(errors.AlreadyExists):
            await a.tree.create(1, b"f", 0o644, CREATE | os.O_EXCL, somebody)
        attr, file = await a.tree.create(1, b"f", 0o644, CREATE, root)
        assert attr.ino == theirs
        await file.release()
        assert not a.tree.open_files.counts

    with_two(test)


@pytest.mark.parametrize("seed", SEEDS)
def test_many_at_a_time_from_both_hosts(seed: int) -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        async def some(host: Host, prefix: bytes) -> None:
            for n in range(20):
                name = prefix + b"%d" % n
                _, file = await create(host, name)
                await file.write(0, name)
                if n % 3 == 0:
                    await host.tree.rename(1, name, 1, name + b"r", 0)
                elif n % 3 == 1:
                    await host.tree.unlink(1, name)
                await close(file)

        await together(
            *(
                lambda host=host, p=p: some(host, p)
                for host, p in ((a, b"a"), (a, b"b"), (b, b"c"), (a, b"d"))
            )
        )
        await hosts.everywhere()
        names, _ = b.tree.list_names(1, None, 1000)
        expected = {
            p + b"%d" % n + (b"r" if n % 3 == 0 else b"")
            for p in (b"a", b"b", b"c", b"d")
            for n in range(20)
            if n % 3 != 1
        }
        assert set(names) == expected
        for name in names:
            assert await b.mounted.read(name) == name.removesuffix(b"r")

    with_two(test, seed)


@pytest.mark.parametrize("seed", range(10))
def test_two_hosts_write_and_chmod_one_file(seed: int) -> None:
    """Both hosts change one file; what each has told last is what is there, or the other's."""

    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        ino = (await a.mounted.create(b"f")).ino
        await hosts.everywhere()
        modes: dict[int, int] = {}

        async def change(host: Host, base: int) -> None:
            file = await host.tree.open(ino, os.O_WRONLY, CALLER)
            for n in range(20):
                await file.write(n, b"x")
                modes[base] = base + n
                await host.tree.setattr(ino, SetAttr(mode=base + n), CALLER)
                if hosts.random.random() < 0.3:
                    await trio.sleep(hosts.random.random() * 0.01)
            await file.flush()
            await file.release()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(change, a, 0o100)
            nursery.start_soon(change, b, 0o200)
        await a.store.barrier()
        attr = await a.tree.getattr(ino)
        assert stat.S_IMODE(attr.mode) in modes.values()
        assert attr.size == 20

    with_two(test, seed)


async def chmod_while_writing(host: Host, mode: int) -> tuple[int, OpenInode]:
    """A file of 0644 that is being written; then its mode is changed."""
    ino, file = await create(host)
    await host.tree.setattr(ino, SetAttr(mode=0o644), CALLER)
    await file.sync(True)
    await file.write(0, b"one")
    await file.write(3, b"two")
    await host.tree.setattr(ino, SetAttr(mode=mode), CALLER)
    return ino, file


@pytest.mark.parametrize("how", ["rename", "link", "exchange"])
def test_another_name_comes_after_writes_and_chmod(how: str) -> None:
    """Nobody finds a secret under its name before its mode."""

    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"other")
        ino, file = await chmod_while_writing(a, 0o600)
        if how == "rename":
            await a.tree.rename(1, b"f", 1, b"secret", 0)
        elif how == "link":
            assert stat.S_IMODE((await a.tree.link(ino, 1, b"secret")).mode) == 0o600
        else:
            await a.tree.rename(1, b"other", 1, b"f", 2)
        await b.store.barrier()
        attr = await b.tree.lookup(1, b"other" if how == "exchange" else b"secret")
        assert (attr.ino, stat.S_IMODE(attr.mode), attr.size) == (ino, 0o600, 6)
        await close(file)

    with_two(test)


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("whose", ["mine", "theirs"])
def test_an_access_control_list_and_the_mode_agree(seed: int, whose: str) -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        ino, file = await chmod_while_writing(a, 0o600)
        host = a if whose == "mine" else b
        if host is b:
            await b.store.barrier()  # as the lookup of the name would
        await host.tree.setxattr(ino, acl.ACCESS, acl.pack(NAMED))
        await close(file)
        await b.store.barrier()
        mode = stat.S_IMODE((await b.tree.getattr(ino)).mode)
        held = acl.parse(await b.tree.getxattr(ino, acl.ACCESS))
        assert held == acl.with_mode(held, mode)
        assert mode == acl.mode_bits(NAMED) or whose == "theirs"

    with_two(test, seed)


def test_what_another_host_changes_meanwhile_is_shown() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        ino, file = await create(a)
        await file.write(0, b"x" * 100)
        await a.tree.setattr(ino, SetAttr(mode=0o666), CALLER)
        seen = []
        for n in range(60):  # something is always under way
            await file.write(0, b"%02d" % n)
            if n == 20:
                await b.store.barrier()
                await b.tree.setattr(ino, SetAttr(mode=0o600, size=8), CALLER)
            if n > 40:
                await a.store.barrier()
                attr = await a.tree.getattr(ino)
                seen.append((stat.S_IMODE(attr.mode), attr.size))
            await trio.sleep(0.001)
        assert set(seen) == {(0o600, 8)}
        await close(file)

    with_two(test)


def test_an_append_that_ends_with_a_page_is_seen_and_each_open_file_reports_its_error_once() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        ino = (await a.mounted.create(b"f", b"-" * 4000)).ino
        one, other = await a.mounted.open(b"f", os.O_RDWR | os.O_APPEND), await a.mounted.open(b"f")
        await one.write(4000, b"a" * 96, mapped=False)
        assert (await a.tree.getattr(ino)).size == 4096
        await one.write(4096, b"a", mapped=False)
        a.store.cut = True
        await one.write(4097, b"a" * 4095, mapped=False)
        with pytest.raises(errors.NoQuorum):
            await one.flush()
        a.store.go_on()
        late = await a.mounted.open(b"f")
        for file in (other, one):  # a flush does not use the error up
            with pytest.raises(errors.NoQuorum):
                await file.sync(False)
        assert a.mount.invalidated == [ino]
        for file in (one, other, late):
            await close(file)

    with_two(test)


def test_a_write_that_waits_for_an_earlier_one_fails_with_it() -> None:
    async def test(hosts: Hosts, a: Host, b: Host) -> None:
        await a.mounted.create(b"f", b"-" * 4000)
        file = await a.mounted.open(b"f", os.O_RDWR | os.O_APPEND)
        a.store.cut = True
        await file.write(4000, b"a" * 96, mapped=False)
        await trio.sleep(1)
        a.store.go_on()
        with pytest.raises(errors.NoQuorum):
            await file.write(4096, b"b", mapped=False)
        assert await seen_by(b) == b"-" * 4000

    with_two(test)
