"""Writes and orphans that pile up on a node: memory and transactions stay bounded, and no byte is lost."""

import trio

from aspenfs.features.files.core import layout
from aspenfs.features.files.core.content import EXTENTS_A_STEP
from aspenfs.vfs.tree import OpenFile, SetAttr
from tests.support.coherence.hosts import Host, Hosts, with_hosts
from tests.support.files.volumes import CALLER, Setup, run, scattered


async def opened(host: Host, name: bytes = b"f") -> tuple[int, OpenFile]:
    host.mount.sends_flush = True
    return (await host.mounted.create(name)).ino, await host.mounted.open(name)


def test_an_unprivileged_write_clears_a_set_user_id_bit_that_was_just_set() -> None:
    async def test(hosts: Hosts, a: Host, b: Host, c: Host) -> None:
        ino, file = await opened(a)
        await file.write(0, b"x")
        await a.tree.setattr(ino, SetAttr(mode=0o4755), CALLER)
        await file.write(1, b"y", unprivileged=True)
        await file.flush()
        assert a.volume.inode(ino).mode == 0o100755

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
