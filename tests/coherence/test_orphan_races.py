"""Orphans and sessions whose transactions another node overtakes."""

import os
from unittest.mock import patch

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.content import REFERENCES_A_STEP
from aspenfs.features.files.core.orphans import GRACE_ROUNDS
from aspenfs.features.files.core.session import HOLDS_A_STEP
from aspenfs.vfs.tree import OpenFile
from tests.coherence.orphans import LONG_S, inodes, left_over
from tests.support.coherence.hosts import Host, Hosts, run, together, with_hosts
from tests.support.trees.subject import whole

CHUNKS = [b"%04d" % number * 4096 for number in range(REFERENCES_A_STEP + 30)]


async def leap_soon(host: Host) -> None:
    await trio.sleep(0.1)
    host.store.leap()


async def large_orphan_that_lost_its_hold(hosts: Hosts, a: Host, b: Host) -> OpenFile:
    """It is open on `b`, whose session has ended, and due for deletion by `a`. All upkeep is stopped."""
    attr = await a.mounted.create(b"big")
    for chunk in CHUNKS:
        await a.tree.writer.write(attr.ino, None, chunk)
    await hosts.everywhere()
    file = await b.mounted.open(b"big", os.O_RDONLY)
    await a.mounted.unlink(b"big")
    await trio.sleep(3)
    for host in hosts.hosts:
        host.rounds = False
    await a.store.lease_revoke(b.tree.orphans.session.lease)
    await hosts.everywhere()
    return file


def test_a_large_orphan_that_is_held_again_just_in_time_loses_no_byte() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        file = await large_orphan_that_lost_its_hold(hosts, a, b)
        a.store.paused = True
        await b.tree.orphans.round()
        assert await together(a.tree.reap, lambda: leap_soon(a)) == [0, None]
        await hosts.everywhere()
        assert await whole(file) == b"".join(CHUNKS)

    with_hosts(test)


def test_an_orphan_whose_deletion_takes_many_rounds_is_not_kept_as_an_empty_file() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        file = await large_orphan_that_lost_its_hold(hosts, a, b)

        async def slow() -> None:
            for _ in range(GRACE_ROUNDS + 1):
                await b.tree.orphans.round()

        with patch.object(a.volume, "yield_to_loop", slow):
            await a.tree.reap()
        await hosts.everywhere()
        with pytest.raises(errors.Stale):
            await file.read(0, 10)
        assert left_over(hosts) == []

    with_hosts(test)


def test_a_hold_that_the_start_of_a_deletion_overtakes_keeps_no_empty_file() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        file = await large_orphan_that_lost_its_hold(hosts, a, b)
        orphans, truncate = b.tree.orphans, a.tree.content.truncate
        orphans.held.clear()
        await orphans.session.refresh([])  # as if other orphans had filled that transaction
        created, b.store.paused = orphans.session.created, True

        async def after_the_hold(ino: int, size: int) -> None:
            await together(orphans.round, lambda: leap_soon(b))
            await truncate(ino, size)

        with patch.object(a.tree.content, "truncate", after_the_hold):
            await a.tree.reap()
        await hosts.everywhere()
        with pytest.raises(errors.Stale):
            await file.read(0, 10)
        assert orphans.session.created == created

    with_hosts(test)


def test_a_large_orphan_that_is_written_before_its_last_step_is_deleted_next_time() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        await large_orphan_that_lost_its_hold(hosts, a, b)
        truncate = a.tree.content.truncate

        async def overtaken(ino: int, size: int) -> None:
            await truncate(ino, size)
            a.store.paused = True
            await b.tree.writer.write(ino, 0, b"late")
            hosts.nursery.start_soon(leap_soon, a)

        with patch.object(a.tree.content, "truncate", overtaken):
            assert await a.tree.reap() == 0
        assert await a.tree.reap() == 1
        assert inodes(hosts) == 1

    with_hosts(test)


def test_holds_that_come_after_the_end_of_their_session_are_written_by_the_next_one() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        a.rounds = b.rounds = c.rounds = False
        files = []
        for _ in range(HOLDS_A_STEP + 1):
            await b.mounted.create(b"f", b"data")
            files.append(await b.mounted.open(b"f"))
            await b.mounted.unlink(b"f")
        for _ in range(GRACE_ROUNDS):
            await b.tree.orphans.round()
        b.store.paused = True
        await a.store.lease_revoke(b.tree.orphans.session.lease)
        assert await together(b.tree.orphans.round, lambda: leap_soon(b)) == [None, None]
        assert not list(hosts.rows(layout.HOLD_PREFIX))
        await b.tree.orphans.round()
        a.rounds = b.rounds = c.rounds = True
        await trio.sleep(LONG_S)
        assert {await whole(file) for file in files} == {b"data"}

    with_hosts(test)


def test_a_session_that_ended_unnoticed_before_a_join_is_made_anew() -> None:
    async def test(hosts: Hosts) -> None:
        hosts.alone = True
        a = await hosts.host(1)
        session = a.tree.orphans.session
        await a.store.lease_revoke(session.lease)
        hosts.alone = False
        await trio.sleep(2)
        assert [row.create_revision for _, row in hosts.rows(layout.SESSION_PREFIX)] == [session.created]

    run(test)


def test_mkdir_succeeds_although_another_node_removes_the_directory_before_it_returns() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        await a.mounted.mkdir(b"first")  # reserves inode numbers

        async def remove() -> None:
            await trio.sleep(0.1)
            await b.mounted.rmdir(b"d")
            a.store.leap()

        a.store.paused = True
        attr, _ = await together(lambda: a.mounted.mkdir(b"d"), remove)
        assert attr.nlink == 0
        assert await a.tree.getattr(attr.ino) == attr

    with_hosts(test)
