"""Quotas in memory: limits, borders, the walk, and the check."""

import os
import stat
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core.quotas import rows as quota_rows
from aspenfs.state_machine.types import put
from aspenfs.vfs.rename_flags import RENAME_EXCHANGE, RENAME_WHITEOUT
from aspenfs.vfs.tree import FALLOC_KEEP_SIZE, FALLOC_PUNCH_HOLE, SetAttr, Usage
from tests.support.coherence.hosts import Hosts, run, together
from tests.support.files.administration import HOUR_MS, Admin, admins, alone_and_in_a_cluster
from tests.support.files.volumes import losing_races
from tests.support.sizes import sized
from tests.support.trees.subject import ROOT


@alone_and_in_a_cluster
async def test_quota_counts_what_is_there_and_leaves_no_row_when_removed(a: Admin) -> None:
    for path in (b"q", b"q/sub"):
        await a.mkdir(path)
    for number in range(70):
        await a.create(b"q/sub/%d" % number, b"0123456789")
    await a.link(b"q/sub/0", b"q/sub/00")
    await a.create(b"outside", b"x")
    await a.limit(b"q", bytes=100)
    assert await a.usage() == {b"q": (700, 72)}
    assert (await a.stat(b"q")).blocks == 0
    with pytest.raises(errors.QuotaExceeded):
        await a.append(b"q/sub/0", b"x")
    await a.rename(b"q/sub/1", b"q/1")
    await (await a.open(b"q/1")).write(0, b"overwrite")
    await a.call("quota.remove", path=b"files/q")
    await a.append(b"q/sub/0", b"x")
    await a.files.quotas.maintain()
    assert not set(a.kinds_of_rows()) & set(b"pqv")


@alone_and_in_a_cluster
async def test_one_host_fills_a_quota_exactly(a: Admin) -> None:
    await a.limit(b"q", bytes=1000)
    await a.limit(b"q", inodes=3)
    ino = (await a.create(b"q/a")).ino
    for _ in range(100):
        await a.append(b"q/a", bytes(10))
    await a.symlink(b"a", b"q/b")
    directory = (await a.stat(b"q")).ino
    for refused in (
        partial(a.files.writer.write, ino, None, b"x"),
        partial(a.mkdir, b"q/c"),
        partial(a.rename, b"q/b", b"q/c", RENAME_WHITEOUT),
        partial(a.files.make_unnamed, directory, 0o600, os.O_RDWR, ROOT),
    ):
        with pytest.raises(errors.QuotaExceeded):
            await refused()
    await a.unlink(b"q/a")
    await a.create(b"q/c", bytes(1000))  # waits for the orphan's space


@alone_and_in_a_cluster
async def test_holes_are_free_and_copies_and_open_unlinked_files_are_not(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    await a.limit(b"q", bytes=100_000, inodes=10)
    ino = (await a.create(b"q/a", bytes(40_000))).ino
    await a.set(b"q/a", SetAttr(size=1 << 30))
    file = await a.open(b"q/a")
    await a.unlink(b"q/a")
    assert await file.copy(0, file, 50_000, 40_000, False) == 40_000
    with pytest.raises(errors.QuotaExceeded):
        await file.copy(0, file, 100_000, 40_000, False)
    with pytest.raises(errors.QuotaExceeded):
        await file.allocate(0, 1 << 30, 20_001, False)
    await file.allocate(0, 0, 100_000, False)
    await file.allocate(FALLOC_PUNCH_HOLE | FALLOC_KEEP_SIZE, 0, 10_000, False)
    assert await a.usage() == {b"q": (70_000, 2)}
    whole = await a.files.statfs()
    assert a.files.usage_at(ino, whole) == Usage(4096, 25, 7, 10, 8)
    assert a.files.usage_at(1, whole) == whole
    await file.release()
    assert await a.usage() == {b"q": (0, 1)}
    await a.create(b"q/b", bytes(40_000))
    with pytest.raises(errors.QuotaExceeded):
        await a.restore(b"q/a")


@alone_and_in_a_cluster
async def test_only_a_file_with_one_name_crosses_a_border(a: Admin) -> None:
    await a.limit(b"p", bytes=10)
    await a.limit(b"q", bytes=100)
    await a.create(b"p/a", bytes(10))
    await a.create(b"b", bytes(7))
    with pytest.raises(errors.QuotaExceeded):
        await a.rename(b"b", b"p/b")
    await a.rename(b"b", b"q/b")
    await a.rename(b"q/b", b"p/a", RENAME_EXCHANGE)
    await a.link(b"q/b", b"q/c")
    await a.mkdir(b"q/d")
    for cross, old, new in (
        (a.link, b"p/a", b"x"),
        (a.link, b"p/a", b"q/x"),
        (a.rename, b"q/c", b"x"),
        (a.rename, b"q/d", b"x"),
        (a.rename, b"p", b"q/x"),
    ):
        with pytest.raises(errors.CrossTree):
            await cross(old, new)
    await a.mkdir(b"d")
    await a.rename(b"p", b"d/p")
    assert await a.usage() == {b"d/p": (7, 2), b"q": (10, 3)}
    await a.remove_tree(b"d")
    assert await a.usage() == {b"q": (10, 3)}


@alone_and_in_a_cluster
async def test_file_with_names_in_two_directories_counts_for_the_first_quota(a: Admin) -> None:
    for path in (b"p", b"q"):
        await a.mkdir(path)
    await a.create(b"p/a", bytes(5))
    await a.link(b"p/a", b"q/a")
    for path in (b"p", b"q"):
        await a.limit(path, bytes=10)
    assert await a.usage() == {b"p": (5, 2), b"q": (0, 1)}
    await a.unlink(b"p/a")
    await a.rename(b"q/a", b"q/b")
    assert await a.usage() == {b"p": (0, 1), b"q": (5, 2)}


@alone_and_in_a_cluster
async def test_nested_quotas_and_bad_requests_are_refused(a: Admin) -> None:
    await a.mkdir(b"d")
    await a.limit(b"d/q", bytes=1)
    await a.create(b"file")
    for path in (b"d", b"d/q/below"):
        with pytest.raises(errors.NotSupported, match="files/d/q has one"):
            await a.limit(path, bytes=1)
    for error, method, params in (
        (errors.NotFound, "quota.remove", {"path": b"files/d"}),
        (errors.NotFound, "quota.set", {"path": b"files/none"}),
        (errors.NotFound, "quota.set", {"path": b"kv"}),
        (errors.NotADirectory, "quota.set", {"path": b"files/file"}),
        (errors.InvalidArgument, "quota.set", {"path": b"files/d/q", "bytes": -1}),
        (errors.InvalidArgument, "trash.restore", {"path": b"files/a", "to": b"files/.."}),
        (errors.InvalidArgument, "trash.empty", {"paths": b"files/a"}),
        (errors.InvalidArgument, "trash.keep", {"retention_ms": 1 << 60}),
    ):
        with pytest.raises(error):
            await a.call(method, **params)


def test_another_host_finishes_the_walk_of_one_that_died() -> None:
    async def test(hosts: Hosts) -> None:
        a, b = await admins(hosts, "wsync")
        top = await a.mkdir(b"q")
        await a.mkdir(b"q/d")
        await a.create(b"q/d/a", bytes(5))
        await a.files.quotas.set(top.ino, 100, None)
        a.host.kill()
        assert await b.call("quota.list") == {"counting": True}
        assert hosts.problems() == []
        for _ in range(2):
            await b.files.quotas.maintain()
        assert await b.usage() == {b"q": (5, 3)}

    run(test)


def test_walk_ends_while_another_host_appends_without_a_pause() -> None:
    async def test(hosts: Hosts) -> None:
        a, b = await admins(hosts, "nowsync")
        await b.mkdir(b"q")
        await b.create(b"q/log")

        async def append() -> None:
            while not a.files.quotas.directories() or a.files.quotas.is_counting:
                await b.append(b"q/log", b"x")
                await trio.sleep(0.0002)

        await b.files.sync()
        assert await together(append, partial(a.call, "quota.set", path=b"files/q"))
        assert await a.usage() == {b"q": ((await b.stat(b"q/log")).size, 2)}

    run(test, seconds=20)


def test_each_further_host_overshoots_by_a_sixteenth_at_most() -> None:
    async def fill(a: Admin) -> None:
        ino = (await a.create(b"q/%d" % a.store.node_id)).ino
        await trio.sleep(0.2)
        with suppress(errors.QuotaExceeded):
            while True:
                await a.files.writer.write(ino, None, bytes(10))
        assert a.store.ahead.position > 10

    async def test(hosts: Hosts) -> None:
        some = await admins(hosts, "nowsync", 3)
        await some[0].limit(b"q", bytes=1600)
        await hosts.everywhere()
        assert await together(*(partial(fill, a) for a in some)) == [None] * 3
        assert 1600 <= (await some[0].usage())[b"q"][0] <= 1800

    run(test)


@alone_and_in_a_cluster
async def test_check_finds_and_mends_wrong_tags_and_sums(a: Admin) -> None:
    await a.limit(b"q", bytes=100)
    ino = (await a.mkdir(b"q/d")).ino
    await a.files.sync()
    untag = quota_rows.set_tag(ino, a.files.volume.inode(ino), 0)
    await a.store.txn([], [untag, put(quota_rows.limits_key(5), bytes(16))])
    assert [problem.where for problem in a.host.hosts.problems()] == ["/<inode 5>", "/q/d", "/q"]
    for _ in range(2):
        for problem in a.host.hosts.problems():
            await a.store.txn([], problem.mend or ())
    assert await a.usage() == {b"q": (0, 2)}


async def _random_work(a: Admin, steps: int, *, links: bool) -> None:
    chance = a.host.hosts.random
    for _ in range(steps):
        paths = a.walk()
        is_file = {path: stat.S_ISREG(a.files.volume.inode(ino).mode) for path, ino in paths.items()}
        file = chance.choice([path for path in paths if is_file[path]] or [b"none"])
        directory = chance.choice([path for path in paths if not is_file[path]] or [b"none"])
        new = chance.choice([b"", *[directory + b"/"] * 4]) + b"%d" % chance.randrange(4)
        data, some = bytes(chance.choice([1, 300, 20_000])), chance.choice([*paths, new])
        work: Any = chance.choice(
            [
                *[partial(a.mkdir, new), partial(a.create, new), partial(a.rename, some, new)] * 3,
                *[partial(a.files.writer.write, paths.get(file, 2), chance.randrange(30_000), data)] * 3,
                partial(a.files.content.truncate, paths.get(file, 2), chance.randrange(20_000)),
                partial(a.rename, some, file, RENAME_EXCHANGE),
                partial(a.link if links else a.rename, file, new),
                partial(a.unlink, file),
                partial(a.remove_tree, some + b"/0"),
                *[partial(a.call, "quota.set", path=b"files/" + directory, bytes=60_000, inodes=20)] * 2,
                partial(a.call, "quota.remove", path=b"files/" + directory),
                partial(a.call, "trash.keep", retention_ms=chance.choice([0, 1000, HOUR_MS])),
                partial(a.restore, chance.choice([new, directory])),
                partial(a.call, "trash.empty", path=b"files/" + new),
                a.files.trash.expire,
                partial(trio.sleep_until, trio.current_time() // 1 + 1),
            ]
        )
        with suppress(
            errors.NotFound,
            errors.AlreadyExists,
            errors.NotADirectory,
            errors.IsADirectory,
            errors.Stale,
            errors.DirectoryNotEmpty,
            errors.InvalidArgument,
            errors.NotPermitted,
            errors.NotSupported,
            errors.CrossTree,
            errors.QuotaExceeded,
        ):
            await work()


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("mode", ["alone", "wsync", "nowsync"])
def test_usage_equals_a_recount_after_random_work_on_several_hosts(mode: str, seed: int) -> None:
    links = seed % 2 == 1  # a file may then count for another quota, which only the check accounts for

    async def test(hosts: Hosts) -> None:
        a, *others = some = await admins(hosts, mode, 3)
        work = [partial(_random_work, one, sized(50, long=100), links=links) for one in some]
        assert await together(*work) == [None] * 3
        if not hosts.alone:
            others[0].host.kill()
        await trio.sleep(60)
        assert hosts.problems() == []
        for path, counted in (await a.usage()).items():
            inodes = [a.files.volume.inode(ino) for ino in a.walk((await a.stat(path)).ino).values()]
            size = sum(inode.allocated for inode in inodes if stat.S_ISREG(inode.mode))
            assert links or counted == (size, 1 + len(inodes))
        await a.call("trash.empty")
        await trio.sleep(5)
        assert a.files.volume.inode_count() == 1 + len(set(a.walk().values()))

    run(test, seed)


@alone_and_in_a_cluster
async def test_each_step_gives_up_after_losing_every_race_and_can_be_repeated(a: Admin) -> None:
    quotas, ino = a.files.quotas, (await a.mkdir(b"q")).ino
    await a.create(b"q/f", b"data")
    for step, usage in (
        (partial(quotas.set, ino, 100, None), {b"q": (0, 1)}),
        (quotas.walk, {b"q": (4, 2)}),
        (partial(quotas.remove, ino), {}),
    ):
        with losing_races(a.files.volume), pytest.raises(errors.Conflict):
            await step()
        await step()
        assert await a.usage() == usage


@alone_and_in_a_cluster
async def test_a_removed_quota_limits_nothing_even_before_its_walk(a: Admin) -> None:
    await a.limit(b"q", bytes=10)
    await a.create(b"q/f")
    await a.files.quotas.remove((await a.stat(b"q")).ino)
    for _ in range(3):
        await a.files.writer.write((await a.stat(b"q/f")).ino, None, bytes(100))
    assert await a.read(b"q/f") == bytes(300)
