"""A quota or a full disk refuses the write that does not fit, and never one that has returned."""

import os
from collections.abc import Awaitable, Callable
from functools import partial
from unittest.mock import patch

import pytest
import trio

from aspenfs import errors
from aspenfs.features.files.tree.open_files import OpenInode
from aspenfs.limits import KIB, MIB
from aspenfs.vfs.tree import OpenFile
from tests.support.coherence.hosts import Hosts, run, together
from tests.support.files.administration import Admin, admins, alone_and_in_a_cluster

MODES = ["wsync", "nowsync"]
Test = Callable[[Admin, Admin], Awaitable[None]]


def with_two(test: Test, mode: str) -> None:
    async def main(hosts: Hosts) -> None:
        a, b = await admins(hosts, mode)
        a.host.mount.sends_flush = b.host.mount.sends_flush = True
        await trio.sleep(3)  # a new node takes no delegations
        await test(a, b)

    run(main)


async def new_file(a: Admin, path: bytes, flags: int = os.O_WRONLY) -> OpenInode:
    await a.create(path)
    file = await a.open(path, flags)
    assert isinstance(file, OpenInode)
    return file


async def fill(file: OpenFile, size: int, count: int, offset: int = 0) -> int:
    """Writes as a logger that goes on after a refusal; the offset reached. close(2) must report nothing."""
    for _ in range(count):
        try:
            offset += await file.write(offset, b"x" * size, False)
        except errors.QuotaExceeded, errors.NoSpace:
            continue
    await file.flush()
    return offset


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_WRONLY | os.O_APPEND, os.O_RDWR | os.O_APPEND])
@pytest.mark.parametrize("size", [3072, 64 * KIB])
def test_a_stream_fills_a_quota_and_loses_no_byte(mode: str, flags: int, size: int) -> None:
    async def test(a: Admin, b: Admin) -> None:
        await a.limit(b"q", bytes=MIB)
        accepted = await fill(await new_file(a, b"q/f", flags), size, MIB // size + 20)
        assert accepted == MIB // size * size
        assert await a.read(b"q/f") == b"x" * accepted
        assert await a.usage() == {b"q": (accepted, 2)}

    with_two(test, mode)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("hosts_count", [1, 2])
def test_streams_that_share_a_quota_lose_no_byte(mode: str, hosts_count: int) -> None:
    async def test(a: Admin, b: Admin) -> None:
        await a.limit(b"q", bytes=MIB)
        await a.host.hosts.everywhere()
        files = [await new_file((a, b)[n % hosts_count], b"q/%d" % n) for n in range(4)]
        accepted = await together(*(partial(fill, file, 8 * KIB, 50) for file in files))
        await trio.sleep(1)
        assert [(await a.stat(b"q/%d" % n)).size for n in range(4)] == accepted
        assert MIB <= sum(accepted) <= MIB + (hosts_count - 1) * (MIB // 16 + 2 * 8 * KIB)

    with_two(test, mode)


@pytest.mark.parametrize("mode", MODES)
def test_a_limit_that_is_lowered_spares_the_writes_that_have_returned(mode: str) -> None:
    async def test(a: Admin, b: Admin) -> None:
        await a.limit(b"q", bytes=100 * MIB)
        file = await new_file(a, b"q/f")
        for n in range(30):
            await file.write(n * 100, b"x" * 100, False)
        assert a.files.volume.inode(file.ino).size < 3000
        await a.files.quotas.set((await a.stat(b"q")).ino, 1, None)
        assert await fill(file, 100, 3, 3000) == 3000
        assert await a.read(b"q/f") == b"x" * 3000

    with_two(test, mode)


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("flags", [os.O_WRONLY, os.O_RDWR | os.O_APPEND])
@pytest.mark.parametrize("full", ["here", "elsewhere"])
def test_no_stream_is_answered_from_memory_near_a_full_disk(mode: str, flags: int, full: str) -> None:
    async def test(a: Admin, b: Admin) -> None:
        file, volume = await new_file(a, b"f", flags), a.files.volume
        size = 1024 if full == "here" else 1001  # only the former ends at pages, as a split append does
        with patch.object(
            volume.chunks.replicas, "room_bytes" if full == "here" else "poll_room", return_value=0
        ):
            for n in range(30):
                await file.write(n * size, b"x" * size, False)
                assert volume.inode(file.ino).size == (n + 1) * size

    with_two(test, mode)


@alone_and_in_a_cluster
async def test_a_rename_into_a_quota_counts_the_file_that_it_replaces(a: Admin) -> None:
    await a.limit(b"q", bytes=80, inodes=2)
    await a.create(b"q/f", bytes(50))
    reader = await a.open(b"q/f", os.O_RDONLY)
    for size in (50, 20):
        await a.create(b"new", bytes(size))
        await a.rename(b"new", b"q/f")
    await reader.release()
    for size in (50, 80):
        await a.create(b"new", bytes(size))
        await a.usage()  # waits for the orphans
        await a.rename(b"new", b"q/f")
    await a.create(b"new", bytes(81))
    with pytest.raises(errors.QuotaExceeded):
        await a.rename(b"new", b"q/f")
    await a.link(b"q/f", b"q/g")
    await a.create(b"small", bytes(1))
    with pytest.raises(errors.QuotaExceeded):
        await a.rename(b"small", b"q/f")  # the replaced file keeps a name
    assert await a.usage() == {b"q": (80, 2)}
