"""Writes and orphans that pile up on a node: memory and transactions stay bounded, and no byte is lost."""

import os

import pytest
import trio

from aspenfs import errors
from aspenfs.filesystem import layout, write_behind
from aspenfs.filesystem.content import EXTENTS_A_STEP
from aspenfs.limits import INLINE_EXTENT_BYTES_MAX
from aspenfs.vfs.tree import OpenFile, SetAttr
from tests.coherence.hosts import Host, Hosts
from tests.coherence.test_locks import with_hosts
from tests.filesystem.test_edges import scattered
from tests.filesystem.volumes import CALLER, Setup, run


async def opened(host: Host, name: bytes = b"f") -> tuple[int, OpenFile]:
    host.mount.sends_flush = True
    return (await host.mounted.create(name)).ino, await host.mounted.open(name)


def test_a_writer_waits_while_other_files_fill_the_mounts_buffer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(write_behind, "WRITE_BEHIND_BYTES_MAX", 15_000)

    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        (_, first), (_, second) = await opened(a), await opened(a, b"g")
        await first.write(0, b"1" * 10_000)
        await second.write(0, b"2" * 10_000)
        assert a.tree.writes.bytes <= 15_000
        await a.tree.writes.wait_all_committed()
        await hosts.everywhere()
        assert await b.mounted.read(b"f") + await b.mounted.read(b"g") == b"1" * 10_000 + b"2" * 10_000

    with_hosts(test)


def test_stat_shows_more_queued_writes_than_it_predicts() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino, file = await opened(a)
        for offset in range(600, 0, -2):
            await file.write(offset, b"x")
        assert (await a.tree.getattr(ino)).size == 601
        assert a.volume.inode(ino).allocated == 300

    with_hosts(test)


def test_an_unprivileged_write_clears_a_set_user_id_bit_that_is_still_queued() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino, file = await opened(a)
        await file.write(0, b"x")
        await a.tree.setattr(ino, SetAttr(mode=0o4755), CALLER)
        await file.write(1, b"y", unprivileged=True)
        await file.flush()
        assert a.volume.inode(ino).mode == 0o100755

    with_hosts(test)


@pytest.mark.parametrize("other", [0, 2 * INLINE_EXTENT_BYTES_MAX], ids=["in the extent", "elsewhere"])
def test_an_extent_becomes_a_chunk_in_a_batch_with_another_write(other: int) -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        _, file = await opened(a)
        for offset in range(0, INLINE_EXTENT_BYTES_MAX, 4096):
            await file.write(offset, b"x" * 4096)
            await file.sync(True)
        await file.write(other, b"y")
        await file.write(INLINE_EXTENT_BYTES_MAX, b"z")
        await file.flush()
        assert await file.read(other, 1) == b"y"
        assert await file.read(INLINE_EXTENT_BYTES_MAX - 1, 2) == b"xz"
        assert hosts.blobs.chunks
        assert not a.volume.pinned

    with_hosts(test)


def test_close_reports_writes_whose_task_was_cancelled() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        _, file = await opened(a)
        await file.write(0, b"x")
        a.kill()
        with pytest.raises(errors.Lost):
            await file.flush()

    with_hosts(test)


def test_close_reports_a_new_file_whose_task_was_cancelled() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        await opened(a)
        a.store.leads = True
        _, file = await a.tree.create(layout.ROOT, b"new", 0o644, os.O_WRONLY, CALLER)
        a.kill()
        with pytest.raises(errors.Lost):
            await file.flush()

    with_hosts(test)


def test_a_node_that_is_left_alone_deletes_the_orphans_of_the_others() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        await b.mounted.create(b"f", b"data")
        await b.mounted.unlink(b"f")
        await hosts.everywhere()
        b.kill()
        c.kill()
        hosts.alone, a.members = True, {1}
        await trio.sleep(2)
        assert a.volume.inode_count() == 1

    with_hosts(test)


def test_orphans_with_too_many_extents_for_one_transaction_take_two() -> None:
    async def test(setup: Setup) -> None:
        for _ in range(2):
            await scattered(setup, EXTENTS_A_STEP // 2 + 1)
            await setup.tree.unlink(layout.ROOT, b"f")
        setup.tree.open_files.counts.clear()
        setup.tree.orphans.unmounted()
        revision = setup.store.revision
        assert await setup.tree.reap() == 2
        assert setup.store.revision == revision + 2

    run(test)
