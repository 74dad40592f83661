"""A repository has one object format, whichever way its first objects arrive."""

import random

import pytest
import trio

from aspenfs import errors
from aspenfs.features.forge.core.formats import FORMATS, SHA1, SHA256
from aspenfs.features.forge.core.objects import storage
from aspenfs.features.forge.core.objects.pack_format import REF_DELTA, PackIndex
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.service.git import pack_verification
from aspenfs.features.forge.service.git.pack_verification import DiskSource
from tests.support.forge.forges import Bytes
from tests.support.forge.gits import commit, git, make
from tests.support.forge.hosted import Hosted
from tests.support.trio_loop import in_trio


def packed(work, *options):
    """Returns the path of a pack with all objects of a repository."""
    name = git(work, "pack-objects", "-q", "--all", *options, "all")
    return work / f"all-{name}.pack"


def new_pack(directory, object_format):
    return packed(make(directory / object_format.name, object_format=object_format.name))


async def take(hosted, pack, object_format):
    await hosted.host.take_pack(hosted.repository, pack, hosted.now_ns(), object_format)


@pytest.mark.parametrize("first", FORMATS.values(), ids=FORMATS)
@in_trio
async def test_of_two_first_packs_that_were_both_checked_only_one_is_stored(tmp_path, first):
    hosted = await Hosted(tmp_path).create()
    second = SHA256 if first is SHA1 else SHA1
    packs = {one: new_pack(tmp_path, one) for one in (first, second)}
    txn = hosted.forge.chunks.txn

    async def overtaken(*arguments):
        hosted.forge.chunks.txn = txn
        await take(hosted, packs[first], first)
        return await txn(*arguments)

    hosted.forge.chunks.txn = overtaken
    with pytest.raises(errors.NotSupported, match=f"r uses {first.title}, and these objects use"):
        await take(hosted, packs[second], second)
    assert hosted.repository.object_format is first
    assert [len(name) for name in hosted.packs()] == [first.id_bytes]


@pytest.mark.parametrize("more", [{}, {"branch": "trunk"}])
@in_trio
async def test_a_change_of_the_format_that_a_push_overtakes_is_refused(tmp_path, more):
    hosted = await Hosted(tmp_path).create()
    store = hosted.forge.store
    txn = store.txn

    async def overtaken(*arguments):
        store.txn = txn
        await take(hosted, new_pack(tmp_path, SHA1), SHA1)
        return await txn(*arguments)

    store.txn = overtaken
    with pytest.raises(errors.NotPermitted, match="has objects in SHA-1"):
        await hosted.forge.change("r", ROOT_USER, object_format="sha256", **more)
    assert hosted.repository.object_format is SHA1


@in_trio
async def test_a_chosen_format_holds_against_the_first_pack(tmp_path):
    hosted = await Hosted(tmp_path).create(object_format="sha1")
    with pytest.raises(errors.NotSupported, match="r uses SHA-1"):
        await take(hosted, new_pack(tmp_path, SHA256), SHA256)
    assert not hosted.repository.has_objects


@in_trio
async def test_the_parts_of_a_large_pack_stay_while_it_is_stored(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "DIGESTS_MAX", 1)  # as for a pack above 100 MiB
    hosted = await Hosted(tmp_path).create()
    work = make(tmp_path / "work", 0, object_format="sha256")
    commit(work, "large", random.Random(1).randbytes(2_500_000).hex())
    await take(hosted, packed(work), SHA256)
    [stored] = hosted.repository.packs.values()
    assert stored.parts
    await hosted.repository.git_objects.remove_parts_without_pack(2**63)
    await hosted.fsck()


@pytest.mark.parametrize("object_format", FORMATS.values(), ids=FORMATS)
def test_each_reader_of_packs_makes_the_index_of_git(tmp_path, object_format):
    work = make(tmp_path / "work", 0, object_format=object_format.name)
    for number in range(3):
        commit(work, "f", "".join(f"line {line}\n" for line in range(200 + number)))
    pack = packed(work)
    expected = pack.with_suffix(".idx").read_bytes()
    index = PackIndex(expected)
    kinds = {pack.read_bytes()[index.offset(place)] >> 4 & 7 for place in range(index.total)}
    assert REF_DELTA in kinds
    assert (index.object_format, f"all-{index.pack_checksum.hex()}") == (object_format, pack.stem)
    assert pack_verification.index_small_pack(Bytes(pack.read_bytes()), object_format) == expected
    with DiskSource(pack) as source:
        trio.run(pack_verification._run_reader, "index", source, tmp_path / "index", object_format)
    assert (tmp_path / "index").read_bytes() == expected


def test_an_index_tells_its_format_although_all_its_offsets_are_large():
    for object_format in FORMATS.values():
        for objects in (0, 1, 1000):
            head = b"\xfftOc\0\0\0\2" + bytes(1020) + objects.to_bytes(4)
            for large in (0, objects):
                tables = bytes(objects * (object_format.id_bytes + 8) + 8 * large)
                index = head + tables + bytes(2 * object_format.id_bytes)
                assert PackIndex(index).object_format is object_format
