"""The trash in memory. `tests/features/files/core/quotas/test_manager.py` has the random runs of both."""

from functools import partial
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.features.files.service import events as files_events
from aspenfs.limits import TRASH_PAUSE_S
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.types import delete, delete_range, put
from tests.support.coherence.hosts import Hosts, run, together
from tests.support.files.administration import HOUR_MS, Admin, admins, alone_and_in_a_cluster
from tests.support.files.volumes import losing_races
from tests.support.trees.subject import User


async def _project(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    for path in (b"p", b"p/sub"):
        directory = await a.mkdir(path, 0o2750, User(7, 8))
        for number in range(20):
            await a.files.setxattr(directory.ino, b"user.%d" % number, path)
    file = await a.create(b"p/sub/a", b"a" * 20_000, 0o640, User(9, 10))
    await a.files.setxattr(file.ino, b"user.x", b"y")
    await a.link(b"p/sub/a", b"p/b")
    await a.symlink(b"sub/a", b"p/c")


async def _described(a: Admin) -> dict[bytes, object]:
    found: dict[bytes, object] = {}
    for path, ino in a.walk().items():
        attr = await a.stat(path)
        attributes = {name: await a.files.getxattr(ino, name) for name in await a.files.listxattr(ino)}
        found[path] = attr.mode, attr.uid, attr.gid, attr.nlink, attr.size, attributes
    return found


@alone_and_in_a_cluster
async def test_an_item_has_its_removers_uid(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    await a.create(b"file")
    await a.files.unlink_by(a.files.root, b"file", User(7, 8))
    await a.call("trash.list")
    assert {item["path"]: item["removed_by_uid"] for item in a.items} == {b"files/file": 7}


@alone_and_in_a_cluster
async def test_trash_is_off_at_first(a: Admin) -> None:
    await a.create(b"a")
    await a.unlink(b"a")
    assert await a.call("trash.keep") == {"retention_ms": 0}
    with pytest.raises(
        errors.NotFound, match=r"the trash does not contain files/a; it is off.*`aspen files history`"
    ):
        await a.restore(b"a")


@alone_and_in_a_cluster
async def test_a_miss_names_what_the_trash_has_from_that_directory(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    await a.mkdir(b"a b")
    await a.mkdir(b"a b/below")
    for name in (b"notes~", b"1", b"2", b"3", b"4", b"\x1b", b"below/notes"):
        await trio.sleep(1)
        await a.create(b"a b/" + name)
        await a.unlink(b"a b/" + name)
    with pytest.raises(errors.NotFound) as caught:
        await a.restore(b"a b/notes")
    assert r"it has 'notes~', '\x1b', '4', '3', '2' and 1 more;" in str(caught.value)
    assert "`aspen trash list 'files/a b'`" in str(caught.value)


@alone_and_in_a_cluster
async def test_tree_comes_back_with_owners_modes_links_and_attributes(a: Admin) -> None:
    await _project(a)
    before = await _described(a)
    for pause_s in (0, 5):  # while its files are orphans, and later
        await a.remove_tree(b"p")
        await trio.sleep(pause_s)
        assert await a.trashed() == sorted(before)
        assert a.host.hosts.problems() == []
        assert await a.restore(b"p") == (5, 0)
        await trio.sleep(5)
        assert await _described(a) == before
        assert await a.read(b"p/b") == b"a" * 20_000
    await a.remove_tree(b"p")
    assert await a.restore(b"p/sub/a") == (3, 0)
    await a.rename(b"p", b"moved")
    assert await a.restore(b"moved") == (2, 0)
    await a.rename(b"moved", b"p")
    assert await _described(a) == before


@alone_and_in_a_cluster
async def test_tree_gets_back_only_its_last_removal_and_nothing_is_overwritten(a: Admin) -> None:
    await _project(a)
    for path in (b"p/b", b"p/c"):
        await a.unlink(path)
    await trio.sleep(TRASH_PAUSE_S + 2)
    await a.unlink(b"p/sub/a")
    await trio.sleep(TRASH_PAUSE_S - 2)
    await a.remove_tree(b"p")
    assert await a.trashed(since_ms=5000) == [b"p", b"p/sub"]
    assert await a.restore(b"p") == (3, 2)
    await a.create(b"p/b", b"new")
    assert await a.restore(b"p", since_ms=HOUR_MS) == (1, 1)
    assert a.items == [{"path": b"files/p/b", "reason": "the name 'b' is in use"}]
    assert await a.read(b"p/b") == b"new"


@alone_and_in_a_cluster
async def test_files_that_renames_replaced_are_restored_by_id(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    for text in (b"one", b"two", b"three", b"four"):
        await a.create(b"new", text)
        await a.rename(b"new", b"a")
    assert await a.trashed() == [b"a"] * 3
    first = min(a.items, key=lambda item: item["removed_ns"])
    assert first["replaced"]
    await a.restore(b"a", to=b"files/first", id=first["id"])
    await a.restore(b"a", to=b"files/last")
    assert [await a.read(path) for path in (b"first", b"last", b"a")] == [b"one", b"three", b"four"]


@alone_and_in_a_cluster
async def test_file_never_returns_into_a_wider_directory_of_the_same_name(a: Admin) -> None:
    await _project(a)
    ino = (await a.stat(b"p/b")).ino
    await a.remove_tree(b"p")
    await a.mkdir(b"p", 0o777)
    for path in (b"p", b"p/b"):
        with pytest.raises(errors.AlreadyExists, match="--to"):
            await a.restore(path)
    await a.rmdir(b"p")
    assert await a.restore(b"p") == (1, 5)
    await trio.sleep(5)
    with pytest.raises(errors.Stale):
        await a.files.open(ino, 0, User())


@alone_and_in_a_cluster
async def test_items_stay_when_the_trash_is_turned_off(a: Admin) -> None:
    await _project(a)
    directory = (await a.stat(b"p")).ino
    for path in (b"p/b", b"p/c"):
        await a.unlink(path)
    await a.call("trash.keep", retention_ms=0)
    await a.remove_tree(b"p")
    (path,) = await a.trashed()
    assert path == b"#%d/c" % directory
    with pytest.raises(errors.NotFound, match="parent directory no longer exists"):
        await a.call("trash.restore", path=path)
    await a.call("trash.restore", path=path, to=b"files/c")
    assert await a.names() == [b"c"]


@alone_and_in_a_cluster
async def test_expiry_frees_everything_but_not_early_and_not_an_open_file(a: Admin) -> None:
    await _project(a)
    await a.files.trash.expire()
    await a.call("trash.keep", retention_ms=20_000)
    file = await a.open(b"p/b")
    await a.remove_tree(b"p")
    for pause_s, count in ((19, 5), (0, 5), (4, 0)):
        await trio.sleep(pause_s)
        await a.files.trash.expire()
        assert len(await a.trashed()) == count
    await trio.sleep(5)
    assert await file.read(0, 2) == b"aa"
    await file.release()
    await trio.sleep(5)
    assert not set(a.kinds_of_rows()) & set(b"deotx")


@alone_and_in_a_cluster
async def test_nothing_expires_while_pruning_is_paused(a: Admin) -> None:
    await _project(a)
    await a.call("trash.keep", retention_ms=1_000)
    await a.remove_tree(b"p")
    await trio.sleep(5)
    for change, count in ((put(PRUNING_PAUSED_KEY, b""), 5), (delete(PRUNING_PAUSED_KEY), 0)):
        await a.store.txn([], [change])
        await a.files.trash.expire()
        assert len(await a.trashed()) == count


@alone_and_in_a_cluster
async def test_empty_takes_a_path_and_an_age(a: Admin) -> None:
    await _project(a)
    for path in (b"p/subtle", *(b"p/sub/%d" % number for number in range(40))):
        await a.create(path)
    await a.unlink(b"p/c")
    await trio.sleep(10)
    await a.remove_tree(b"p")
    assert await a.call("trash.empty", older_ms=5000) == {"deleted": 1}
    assert await a.call("trash.empty", path=b"files/p/sub") == {"deleted": 42}
    await trio.sleep(5)
    assert await a.restore(b"p") == (3, 0)
    assert await a.read(b"p/b") == b"a" * 20_000


@alone_and_in_a_cluster
async def test_very_long_paths_are_listed_cut_and_restored_whole(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    name = b"n" * 255
    for depth in range(1, 21):
        await a.mkdir(b"/".join([name] * depth))
    await a.remove_tree(name)
    assert max(await a.trashed(), key=len) == b"/".join([*[name] * 16, b"...", name])
    assert await a.restore(name) == (20, 0)


@pytest.mark.parametrize("seed", range(4))
def test_each_item_is_restored_or_deleted_when_two_hosts_race(seed: int) -> None:
    async def test(hosts: Hosts) -> None:
        a, b = await admins(hosts, "nowsync")
        await _project(a)
        await a.remove_tree(b"p")
        await trio.sleep(seed)
        _, emptied = await together(partial(a.restore, b"p"), partial(b.call, "trash.empty"))
        await trio.sleep(5)
        assert len(a.walk()) + emptied["deleted"] == 5

    run(test, seed)


@alone_and_in_a_cluster
async def test_repair_names_a_file_whose_item_is_lost(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    ino = (await a.create(b"a", b"kept")).ino
    await a.unlink(b"a")
    await trio.sleep(5)
    await a.store.txn([], [delete_range(*trash_rows.span(ino))])
    for text in ("has no name", "has a name, but is flagged as in the trash"):
        (problem,) = a.host.hosts.problems()
        assert problem.text == text
        await a.store.txn([], problem.mend or ())
    assert await a.read(b"lost+found/#%d" % ino) == b"kept"


def test_only_removing_and_restoring_make_events(tmp_path: Path) -> None:
    async def test(hosts: Hosts) -> None:
        a, _ = await admins(hosts, "nowsync")
        decoders = [files_events.decoder(a.store, tmp_path)]
        stream = EventStream(a.store, hosts.clock, "demo", decoders, trio.lowlevel.checkpoint)
        await _project(a)
        await a.files.sync()
        start = await stream.join()
        await a.limit(b"p", inodes=10)
        await a.unlink(b"p/b")
        await a.remove_tree(b"p/sub")
        await trio.sleep(5)
        await a.restore(b"p/sub")
        await a.call("trash.empty")
        events = (await stream.read(start, EventSelection())).events
        assert [f"{event.type[6:]} {event.subject[8:]}" for event in events] == [
            "unlink b",
            "unlink sub/a",
            "unlink sub",
            "create sub",
            "create sub/a",
        ]

    run(test)


@alone_and_in_a_cluster
async def test_an_item_stays_when_restoring_or_emptying_loses_every_race(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    await a.create(b"f", b"data")
    await a.unlink(b"f")
    await trio.sleep(5)
    for call in (partial(a.restore, b"f"), partial(a.call, "trash.empty")):
        with losing_races(a.files.volume), pytest.raises(errors.Conflict):
            await call()
    assert await a.restore(b"f") == (1, 0)
    assert await a.read(b"f") == b"data"


@alone_and_in_a_cluster
async def test_an_exemption_holds_below_its_path_whatever_directory_has_that(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    await a.mkdir(b"cache")
    await a.call("trash.exempt", path=b"files/cache")
    await a.rename(b"cache", b"moved")
    for path in (b"cache", b"cache/sub", b"moved/cache"):
        await a.mkdir(path)
        await a.create(path + b"/a", b"a")
        await a.unlink(path + b"/a")
    assert await a.trashed() == [b"moved/cache/a"]
    for params in ({"path": b"files/typo"}, {"path": b"files/cache/sub", "remove": True}):
        with pytest.raises(errors.NotFound):
            await a.call("trash.exempt", **params)
    await a.call("trash.exempt", path=b"files/cache", remove=True)
    await a.rmdir(b"cache/sub")
    assert await a.trashed() == [b"cache/sub", b"moved/cache/a"]


@alone_and_in_a_cluster
async def test_a_last_link_in_an_exempt_directory_takes_no_file_from_the_trash(a: Admin) -> None:
    await _project(a)
    await a.call("trash.exempt", path=b"files/p/sub")
    await a.unlink(b"p/b")
    await a.unlink(b"p/sub/a")
    await trio.sleep(5)
    await a.restore(b"p/b")
    assert await a.read(b"p/b") == b"a" * 20_000
