"""Copies of repositories on the host's disk, their cache, and the bounds of git's processes."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.service.git.git_process import (
    WAITING_MAX,
    ConcurrencyLimit,
    capture_git,
    stream_git,
)
from aspenfs.features.forge.service.git.pack_cache import FREE_BYTES_MIN, while_room_lasts
from aspenfs.features.forge.service.git.repository_cache import RepositoryCache
from aspenfs.features.forge.service.git.spool import FileSpool
from aspenfs.features.forge.service.host import GitHost
from aspenfs.limits import MIB
from tests.support.cluster.nodes import in_trio_without_leaks
from tests.support.forge.forges import filled, forge
from tests.support.forge.gits import commit, git, make
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of
from tests.support.mount.mounting import alive
from tests.support.waiting import wait_for


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = make(tmp_path_factory.mktemp("copies") / "source")
    commit(path, "large", os.urandom(1 << 20).hex())
    return path


def pack_in(path: Path) -> Path:
    (pack,) = path.glob("objects/pack/*.pack")
    return pack


def names_in(path: Path) -> list[str]:
    return os.listdir(path)


@in_trio_without_leaks
async def test_copies_at_once_share_one_file_and_an_uncached_copy_has_its_own(
    source: Path, tmp_path: Path
) -> None:
    repository, copies, inodes = await filled(forge(), source), RepositoryCache(tmp_path), set()

    async def use() -> None:
        async with copies.of(repository) as path:
            git(path, "fsck", "--full")
            inodes.add(pack_in(path).stat().st_ino)
            pack_in(path).unlink()

    async with trio.open_nursery() as nursery:
        for _ in range(3):
            nursery.start_soon(use)
    assert len(inodes) == 1
    assert len(names_in(tmp_path)) == 2
    async with copies.of(repository, cached=False) as path:
        assert pack_in(path).stat().st_nlink == 1


@in_trio_without_leaks
async def test_a_full_cache_evicts_only_files_that_are_not_in_use(source: Path, tmp_path: Path) -> None:
    made, copies = forge(), RepositoryCache(tmp_path, cache_bytes_max=1)
    first, second, third = [await filled(made, source, name) for name in "abc"]
    async with copies.of(first) as path:
        one = copies.cache.size
        await copies.run(second, "version")
        await copies.run(third, "version")
        assert copies.cache.size == 2 * one
        assert pack_in(path).stat().st_nlink == 2


@in_trio_without_leaks
async def test_a_deleted_repository_stays_in_its_copy_and_leaves_the_cache(
    source: Path, tmp_path: Path
) -> None:
    made, copies = forge(), RepositoryCache(tmp_path)
    repository = await filled(made, source)
    async with copies.of(repository) as path:
        await made.delete("r", ROOT_USER)
        await copies.cache.tidy()
        git(path, "cat-file", "-e", git(source, "rev-parse", "main"))
    await copies.cache.tidy()
    assert not names_in(tmp_path)
    with pytest.raises(errors.Stale):
        await copies.run(repository, "version")


@in_trio_without_leaks
async def test_a_copy_starts_again_when_a_pack_goes_while_it_is_read(
    source: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    repository = await filled(forge(), source)

    async def collected(digest: bytes, offset: int, size: int) -> bytes:
        await repository.git_objects.remove(rows.PACK, next(iter(repository.packs)))
        raise errors.Unavailable("the chunk was collected")

    monkeypatch.setattr(repository.chunks, "read", collected)
    async with RepositoryCache(tmp_path).of(repository) as path:
        assert not names_in(path / "objects/pack")


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "none", tmp_path], check=True)
    yield tmp_path
    subprocess.run(["umount", "-l", tmp_path], check=True)


@pytest.mark.mount
@in_trio_without_leaks
async def test_a_copy_leaves_the_last_room_of_a_disk_to_the_state(source: Path, small_disk: Path) -> None:
    with pytest.raises(errors.NoSpace, match="free some space"):
        await RepositoryCache(small_disk).run(await filled(forge(), source), "version")
    assert not names_in(small_disk)


@pytest.mark.mount
@in_trio_without_leaks
async def test_gc_does_not_begin_without_room_for_all_of_its_steps(small_disk: Path) -> None:
    await trio.run_process(["mount", "-o", f"remount,size={FREE_BYTES_MIN + 5 * MIB}", small_disk])
    hosted = await Hosted(small_disk).create()
    await hosted.push("main", commit_of(os.urandom(2 * MIB)))
    with pytest.raises(errors.NoSpace, match="free some space"):
        await hosted.gc()


@pytest.mark.mount
def test_a_push_by_path_leaves_the_last_room_to_the_state(small_disk: Path) -> None:
    with closing(FileSpool(small_disk)) as spool:
        spool.write(0, bytes(MIB - 1))
        with pytest.raises(errors.NoSpace):
            spool.write(spool.size, b"more")


@pytest.mark.mount
def test_the_host_starts_though_its_directory_cannot_be_removed(small_disk: Path) -> None:
    """As when the git of a killed daemon still writes there."""
    (small_disk / "copy-1").mkdir()
    assert not names_in(GitHost(small_disk).directory)


@in_trio_without_leaks
async def test_endless_output_is_cut(tmp_path: Path) -> None:
    output = await capture_git(tmp_path, "-c", "alias.y=!yes", "y", bytes_max=4)
    assert (output.stdout, output.cut) == (b"y\ny\n", True)


@in_trio_without_leaks
async def test_git_has_a_deadline(tmp_path: Path) -> None:
    with pytest.raises(errors.Busy):
        await capture_git(tmp_path, "-c", "alias.s=!sleep 30", "s", timeout_s=0)


@in_trio_without_leaks
async def test_the_children_of_git_end_with_their_reader(tmp_path: Path) -> None:
    async def leave(data: bytes) -> None:
        raise LookupError(int(data))

    with pytest.raises(LookupError) as left:
        await stream_git(tmp_path, ["-c", "alias.s=!echo $$; exec sleep 60", "s"], leave)
    assert wait_for(lambda: not alive(left.value.args[0]), 20)


@in_trio_without_leaks
async def test_a_host_without_git_says_so(tmp_path: Path) -> None:
    with pytest.raises(errors.NotSupported, match="git is not installed"):
        await capture_git(tmp_path, "version", environment={"PATH": str(tmp_path)})


@in_trio_without_leaks
async def test_a_full_queue_refuses() -> None:
    turns = ConcurrencyLimit(1, "clones")

    async def stay() -> None:
        async with turns.take():
            await trio.sleep_forever()

    async with trio.open_nursery() as nursery:
        for _ in range(1 + WAITING_MAX):
            nursery.start_soon(stay)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(errors.Overloaded, match=r"too many clones \(limit 1\)"), trio.fail_after(20):
            await stay()
        nursery.cancel_scope.cancel()


@pytest.mark.mount
@in_trio_without_leaks
async def test_a_fetch_of_unknown_size_ends_at_the_last_room(small_disk: Path) -> None:
    await trio.run_process(["mount", "-o", f"remount,size={FREE_BYTES_MIN + 5 * MIB}", small_disk])

    async def fetch() -> None:
        await trio.Path(small_disk / "pack").write_bytes(bytes(5 * MIB))
        await trio.sleep_forever()

    with pytest.raises(errors.NoSpace, match="free some space"):
        await while_room_lasts(small_disk, fetch)
