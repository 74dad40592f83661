"""Two hosts in one file or directory: few commits and waits, whole records, and no lost error."""

import os
import random
from collections.abc import Collection
from functools import partial
from itertools import pairwise
from unittest.mock import patch

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.core.delegations.recalls import RECALL
from aspenfs.features.files.core.scopes import inodes_changed_by
from aspenfs.features.files.core.write_buffer import SHARED_RUN_BYTES
from aspenfs.limits import KIB
from aspenfs.vfs.tree import OpenFile, SetAttr
from aspenfs.vfs.writes import PAGE_BYTES
from tests.coherence.holding import Worker, workers
from tests.support.coherence.hosts import Hosts, run, together
from tests.support.files.volumes import CALLER


async def shared_log(hosts: Hosts) -> tuple[Worker, Worker, int]:
    a, b, d = await workers(hosts, "wsync")
    a.host.mount.sends_flush = b.host.mount.sends_flush = True
    ino = await a.create(d, b"log")
    await a.publish()
    return a, b, ino


async def append(file: OpenFile, record: bytes, count: int, pause_s: float = 0.0002) -> None:
    """As the kernel does it: a write through its pages is split at the end of the first one."""
    for offset in range(0, count * len(record), len(record)):
        split = len(record) if file.direct_io else -offset % PAGE_BYTES
        for at, part in (offset, record[:split]), (offset + split, record[split:]):
            if part:
                await file.write(at, part, False)
                await trio.sleep(pause_s)
    await file.flush()


@pytest.mark.parametrize("access", [os.O_WRONLY, os.O_RDWR])
@pytest.mark.parametrize("seed", range(2))
def test_a_thousand_appends_of_two_hosts_take_few_commits(access: int, seed: int) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, ino = await shared_log(hosts)
        one, other = [await each.tree.open(ino, access | os.O_APPEND, CALLER) for each in (a, b)]
        entries, lines = len(hosts.log), [b"a" * 49 + b"\n", b"b" * 49 + b"\n"]
        await together(partial(append, one, lines[0], 500), partial(append, other, lines[1], 500))
        assert len(hosts.log) - entries <= 12
        assert a.sent[RECALL] + b.sent[RECALL] <= 2
        assert sorted((await a.read(ino)).splitlines(keepends=True)) == sorted(lines * 500)

    run(test, seed)


@pytest.mark.parametrize("access", [os.O_WRONLY, os.O_RDWR])
def test_large_appends_to_a_shared_file_are_committed_whole_and_several_chunks_at_a_time(access: int) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, ino = await shared_log(hosts)
        record, sizes = random.Random(0).randbytes(100 * KIB + 1), {0}
        b.store.observe(lambda *_: sizes.add(b.volume.inode(ino).size))
        await append(await b.tree.open(ino, access | os.O_APPEND, CALLER), record, 90)
        steps = [after - before for before, after in pairwise(sorted(sizes))]
        assert SHARED_RUN_BYTES // 2 < max(steps) <= SHARED_RUN_BYTES
        assert {each % len(record) for each in steps} == {0}
        await a.store.barrier()
        assert a.tree.content.read(ino, 0, max(sizes), max(sizes)) == record * 90
        assert not b.store.ahead.position  # these were runs, not groups under a delegation
        assert not b.volume.chunks.pinned

    run(test)


@pytest.mark.parametrize(("size", "pause_s"), [(4001, 0.0031), (100 * KIB + 1, 0.0002)])
def test_no_run_of_a_stream_ends_within_an_append(size: int, pause_s: float) -> None:
    async def test(hosts: Hosts) -> None:
        a, _, ino = await shared_log(hosts)
        sizes = []
        a.store.ahead.accepted.append(lambda _: sizes.append(a.volume.inode(ino).size))
        await append(await a.tree.open(ino, os.O_RDWR | os.O_APPEND, CALLER), bytes(size), 40, pause_s)
        assert sizes[-1] == 40 * size
        assert {each % size for each in sizes} == {0}

    run(test)


def test_close_reports_that_a_stream_to_a_shared_file_has_failed() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, ino = await shared_log(hosts)
        file = await b.tree.open(ino, os.O_WRONLY | os.O_APPEND, CALLER)
        await file.write(0, b"1")
        b.store.cut = True
        await file.write(1, b"2")
        with pytest.raises(errors.NoQuorum):
            await file.flush()
        assert await a.read(ino) == b"1"

    run(test)


def test_a_write_that_joins_a_run_removes_a_set_user_id_bit_that_the_holder_has_not_committed() -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        b.host.mount.sends_flush = True
        ino = await a.create(d, b"log")
        await a.publish()
        file = await b.tree.open(ino, os.O_WRONLY | os.O_APPEND, CALLER)
        await file.write(0, b"1", False, True)
        await trio.sleep(0.5)
        await file.write(1, b"2", False, True)
        while not a.holds(ino):
            await a.append(ino, b"a")
        await a.publish()
        await a.tree.setattr(ino, SetAttr(mode=0o4777), CALLER)
        await file.write(2, b"3", False, True)
        await file.sync(False)
        assert b.volume.inode(ino).mode & 0o7777 == 0o777

    run(test)


@pytest.mark.parametrize(("name", "count"), [(b"absent", 0), (b"old", 0), (b"written", 1), (b"new", 1)])
def test_a_lookup_waits_only_for_the_entries_of_its_own_name_and_inode(name: bytes, count: int) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts, "wsync")
        await b.create(d, b"old")
        written = await a.create(d, b"written")
        await a.publish()
        b.store.paused, awaited = True, list[object]()
        await a.create(d, b"new")
        await a.append(written, b"x")
        await a.delegations.wait_committed()

        async def barrier(scope: Collection[int]) -> None:
            changes = [inodes_changed_by(entry.command) for entry in hosts.log[b.store.revision :]]
            awaited.extend(each for each in changes if each is None or not each.isdisjoint(scope))

        b.store.barrier = barrier
        await b.tree.gate.before_lookup(d, name)
        assert len(awaited) == count

    run(test)


@pytest.mark.parametrize("by", ["entries", "snapshot"])
def test_a_reader_notices_that_a_file_which_it_has_read_has_got_a_holder(by: str) -> None:
    async def test(hosts: Hosts) -> None:
        a, b, d = await workers(hosts)
        ino = await b.create(d, b"file")
        await b.publish()
        await b.tree.gate.before_read(ino)
        await b.delegations.release(b.delegations.own.current, [ino])
        b.store.paused = by == "snapshot"
        await a.store.barrier()
        while not a.delegations.is_under_way(ino):
            await a.append(ino, b"a")
        if by == "snapshot":
            with patch.object(type(b.store.engine), "_notify"):  # a state transfer calls no observer
                b.store.leap()
            b.delegations.state_replaced()
        await b.tree.gate.before_read(ino)
        assert b.volume.inode(ino).size == a.volume.inode(ino).size

    run(test)
