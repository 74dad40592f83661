"""Packs and loose objects are verified on their way in: in process, by git, or by dulwich without git."""

import os
import random
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.objects.pack_format import BLOB, COMMIT, REF_DELTA, GitObject, name_of
from aspenfs.features.forge.service.git.pack_verification import (
    DiskSource,
    index_pack,
    index_small_pack,
    links_of_pack,
)
from tests.support.forge.forges import Bytes
from tests.support.forge.gits import commit, git, make, run
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, entry, number, pack_of, with_checksum
from tests.support.trio_loop import in_trio

BASE = GitObject(BLOB, bytes(1 << 16))
GOOD = pack_of(*commit_of(b"good"))
DELTA_BOMB = number(1 << 16) + number(2 << 30) + b"\x80" * (1 << 15)


@pytest.mark.parametrize("options", [[], ["--delta-base-offset"]])
@in_trio
async def test_all_three_ways_make_the_index_of_git(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: list[str]
) -> None:
    work, text = make(tmp_path / "work"), random.Random(1).randbytes(2_000).hex()
    for count in range(4):
        commit(work, "f", text + "more" * count)
    name = git(work, "pack-objects", "--all", "-q", *options, "p")
    assert "chain length" in git(work, "verify-pack", "-s", f"p-{name}.idx")
    index = (work / f"p-{name}.idx").read_bytes()
    with DiskSource(work / f"p-{name}.pack") as pack:
        assert index_small_pack(pack) == index
        assert await index_pack(pack, tmp_path) == index
        monkeypatch.setenv("PATH", str(tmp_path))
        assert await index_pack(pack, tmp_path) == index
    assert os.listdir(tmp_path) == ["work"]


def test_no_pack_passes_in_process_that_git_refuses(tmp_path: Path) -> None:
    base, dice, passed = GitObject(BLOB, b"0123456789"), random.Random(2), set()
    for _ in range(2_000):
        delta = bytearray(b"\x0a\x09\x91\x02\x05\x01x\x90\x03")
        if in_delta := dice.random() < 0.5:
            delta[dice.randrange(len(delta))] ^= 1 << dice.randrange(8)
        body = bytearray(pack_of(entry(REF_DELTA, bytes(delta), name_of(base)), base)[:-20])
        if not in_delta:
            body[dice.randrange(len(body))] ^= 1 << dice.randrange(8)
        pack = with_checksum(bytes(body))
        if index := index_small_pack(Bytes(pack)):
            passed.add((pack, index))
    assert passed
    for count, (pack, index) in enumerate(passed):
        (tmp_path / f"{count}.pack").write_bytes(pack)
        assert not run(tmp_path, "git", "index-pack", f"{count}.pack").returncode
        assert (tmp_path / f"{count}.idx").read_bytes() == index


@pytest.mark.parametrize("has_git", [True, False])
@in_trio
async def test_damaged_packs_and_bombs_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, has_git: bool
) -> None:
    caplog.set_level("INFO")
    hosted = await Hosted(tmp_path).create()
    if not has_git:
        monkeypatch.setenv("PATH", str(tmp_path))
    for pack, cause in (
        (GOOD[:-20] + bytes(20), "corrupt"),
        (with_checksum(GOOD[:-20] + b"more"), "corrupt"),
        (pack_of(entry(REF_DELTA, b"\x01\x01\x01x", b"1" * 20)), "(?i)unresolved"),
        (pack_of(BASE, entry(BLOB, b"", size=2 << 30)), "inflates to 2147483648"),
        (pack_of(BASE, entry(REF_DELTA, DELTA_BOMB, name_of(BASE))), "inflates to 2147483648"),
    ):
        with pytest.raises(errors.Corrupt, match=cause):
            await hosted.take(pack)
    assert not hosted.packs()
    assert caplog.text.count("pack refused repository=r") == 5


@in_trio
async def test_the_name_of_a_pack_is_its_checksum(tmp_path: Path) -> None:
    hosted = await Hosted(tmp_path).create()
    index = await hosted.host.begin_index(Bytes(GOOD))()
    with pytest.raises(errors.Corrupt, match=GOOD[-20:].hex()):
        await hosted.host.store_pack(hosted.repository, b"1" * 20, Bytes(GOOD), index, 1)


@pytest.mark.parametrize("as_pack", [True, False])
@pytest.mark.parametrize(("level", "refused"), [("hashes", 0), ("objects", 2), ("strict", 3)])
@in_trio
async def test_each_level_of_fsck_refuses_more(
    tmp_path: Path, level: str, refused: int, as_pack: bool
) -> None:
    hosted = await Hosted(tmp_path).create(fsck=level)

    async def take(objects: list[GitObject]) -> None:
        for one in reversed(objects):
            await (hosted.take(pack_of(one)) if as_pack else hosted.take_loose(one))

    good = commit_of(b'[submodule "a"]\npath = a\nurl = ../a\n', name=b".gitmodules")
    await take(good)
    faults = {
        "missingEmail": [GitObject(COMMIT, good[0].content.replace(b" <a@b>", b"", 1))],
        "gitmodulesUrl": commit_of(b'[submodule "a"]\nurl = -x\n', name=b".gitmodules"),
        "hasDotgit": commit_of(b"x", name=b".git"),
    }
    for place, (fault, objects) in enumerate(faults.items()):
        if place < refused:
            with pytest.raises(errors.Corrupt, match=f"{fault}.*fsck={level}"):
                await take(objects)
        else:
            await take(objects)
        assert await hosted.has(objects[:2]) == (place >= refused)


@in_trio
async def test_a_host_without_git_does_not_skip_fsck(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    hosted = await Hosted(tmp_path).create(fsck="objects")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(errors.NotSupported, match="git is not installed"):
        await hosted.take(GOOD)


@pytest.mark.parametrize("filling", [0, 100])
@in_trio
async def test_the_links_of_a_pack_are_the_objects_that_it_lacks(tmp_path: Path, filling: int) -> None:
    parent = commit_of(b"old")[0]
    *brought, blob = commit_of(b"new", parent)
    (tmp_path / "p").write_bytes(pack_of(*brought, *(GitObject(BLOB, b"%d" % n) for n in range(filling))))
    with DiskSource(tmp_path / "p") as pack:
        assert set(await links_of_pack(pack, tmp_path)) == {name_of(parent), name_of(blob)}


@in_trio
async def test_a_large_stored_file_is_not_inflated_as_gitmodules(tmp_path: Path) -> None:
    hosted = await Hosted(tmp_path).create(fsck="objects")
    _, tree, blob = commit_of(b"\n" * (2 << 20), name=b".gitmodules")
    await hosted.take_loose(blob)
    with pytest.raises(errors.Corrupt, match="gitmodulesMissing"):
        await hosted.take_loose(tree)
