"""What the trash does on a disk that is short of space."""

import pytest
import trio

from aspenfs.features.files.tree import trash_space
from aspenfs.state_machine.keys import PRUNING_PAUSED_KEY
from aspenfs.state_machine.types import delete, put
from aspenfs.vfs.tree import Usage
from tests.support.files.administration import HOUR_MS, Admin, alone_and_in_a_cluster


@pytest.fixture(autouse=True)
def _no_spare_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(trash_space, "SPARE_BYTES", 0)
    monkeypatch.setattr(trash_space, "KEPT_BYTES", 500)


class Disk:
    """It has 100,000 bytes, and gets no space back by itself."""

    def __init__(self, a: Admin) -> None:
        self._a = a
        self._free = 100_000
        self.space = trash_space.TrashSpace(a.files.trash, lambda: Usage(1, 100_000, self._free, 0, 0))

    async def sizes_kept_at(self, free: int) -> list[int]:
        self._free = free
        await trio.sleep(5)
        await self.space.relieve()
        await self._a.trashed()
        return sorted(item["size"] for item in self._a.items)


ALL = [10, 11, 1000, 1001, 1002, 5000, 5001]


async def _filled(a: Admin) -> Disk:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    for size in (5000, 5001):
        await a.create(b"deleted", b"x" * size)
        await a.unlink(b"deleted")
    for name, sizes in {b"notes": (10, 11, 12), b"dump": (1000, 1001, 1002, 1003)}.items():
        for size in sizes:
            await trio.sleep(1)
            await a.create(b"new", b"x" * size)
            await a.rename(b"new", name)
    return Disk(a)


@alone_and_in_a_cluster
async def test_the_largest_name_loses_its_oldest_versions_and_a_small_one_none(a: Admin) -> None:
    disk = await _filled(a)
    await a.call("trash.expire_early", on=True)
    assert await disk.sizes_kept_at(20_000) == ALL
    for _ in range(2):  # the second round waits for the space of the first
        assert await disk.sizes_kept_at(19_500) == [10, 11, 1001, 1002, 5000, 5001]
        assert not disk.space.warnings()
    await trio.sleep(trash_space.RETURN_NS / 1e9)
    for free in 19_500, 50_000, 19_500:  # the space never comes, and a writer retries
        assert await disk.sizes_kept_at(free) == [10, 11, 1001, 1002, 5000, 5001]
    assert disk.space.warnings()
    assert await disk.sizes_kept_at(0) == [10, 11, 1002, 5000, 5001]
    assert [item["size"] for item in a.items if item["older_expired"] and item["replaced"]] == [1002]
    (warning,) = disk.space.warnings()
    assert "11%" in warning.cause
    assert "expire-early" not in warning.advice
    assert "aspen snapshot list" in warning.advice


@alone_and_in_a_cluster
async def test_the_warning_names_what_keeps_versions_and_ends_with_it(a: Admin) -> None:
    disk = await _filled(a)
    assert await disk.sizes_kept_at(19_500) == ALL
    assert "aspen trash expire-early on" in disk.space.warnings()[0].advice
    await a.store.txn([], [put(PRUNING_PAUSED_KEY, b"")])
    await a.call("trash.expire_early", on=True)
    assert await disk.sizes_kept_at(19_500) == ALL
    assert "aspen pruning resume" in disk.space.warnings()[0].advice
    await a.store.txn([], [delete(PRUNING_PAUSED_KEY)])
    assert await disk.sizes_kept_at(19_500) != ALL
    assert not disk.space.warnings()


@alone_and_in_a_cluster
async def test_a_name_loses_versions_only_while_its_older_ones_hold_much(a: Admin) -> None:
    await a.call("trash.keep", retention_ms=HOUR_MS)
    await a.call("trash.expire_early", on=True)
    for size in (*[100] * 40, 201, 202, 203, 9000, 1):  # more than one transaction takes
        await trio.sleep(1)
        await a.create(b"new", b"x" * size)
        await a.rename(b"new", b"dump")
    assert await Disk(a).sizes_kept_at(0) == [202, 203, 9000]
    assert [item["size"] for item in a.items if item["older_expired"]] == [202]


@alone_and_in_a_cluster
async def test_the_space_of_the_history_counts_as_free(a: Admin) -> None:
    disk = await _filled(a)
    await a.call("trash.expire_early", on=True)
    disk.space.count_on(lambda: 15_000)
    assert await disk.sizes_kept_at(5000) == ALL
    assert not disk.space.warnings()
    assert await disk.sizes_kept_at(4999) != ALL


@alone_and_in_a_cluster
async def test_a_new_version_lets_one_more_expire_though_the_disk_has_shown_no_gain(a: Admin) -> None:
    disk = await _filled(a)
    await a.call("trash.expire_early", on=True)
    assert await disk.sizes_kept_at(19_500) == [10, 11, 1001, 1002, 5000, 5001]
    await trio.sleep(trash_space.RETURN_NS / 1e9)
    await a.create(b"new", b"x")
    await a.rename(b"new", b"dump")
    assert await disk.sizes_kept_at(19_500) == [10, 11, 1002, 1003, 5000, 5001]
