"""A bare repository under the calls of libgit2, dulwich and JGit, which differ from git's."""

import hashlib
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.objects.pack_format import name_of
from aspenfs.features.forge.core.refs.connectivity import ProvenIds
from aspenfs.features.forge.core.refs.tags import highest_tags, newest_tags
from aspenfs.features.forge.service.git.pack_verification import index_small_pack
from tests.features.forge.paths import Paths
from tests.support.forge.forges import Bytes
from tests.support.forge.packs import commit_of, pack_of
from tests.support.forge.teams import MAIN, Team, in_team

OBJECTS = commit_of(b"x")
PACK = pack_of(*OBJECTS)
INDEX = index_small_pack(Bytes(PACK)) or b""
BY_OBJECTS = hashlib.sha1(b"".join(sorted(map(name_of, OBJECTS)))).hexdigest()


@pytest.mark.parametrize(
    ("pack", "index"),
    [
        ("pack/tmpab_1.pack", f"pack/pack-{BY_OBJECTS}.idx.lock"),
        ("tmp_pack_ab", f"pack/pack-{BY_OBJECTS}.idx.lock"),
        ("incoming_1.pack", "incoming_1.idx"),
    ],
)
@in_team
async def test_a_pack_that_is_named_after_its_objects_is_stored_and_found(
    team: Team, tmp_path: Path, pack: str, index: str
) -> None:
    paths, stem = Paths(team, tmp_path), f"r.git/objects/pack/pack-{BY_OBJECTS}"
    for name, content, ending in ((pack, PACK, "pack"), (index, INDEX, "idx")):
        await paths.create(f"r.git/objects/{name}", content)
        await paths.rename(f"r.git/objects/{name}", f"{stem}.{ending}")
    assert list(team.repository.packs) == [PACK[-20:]]
    assert (await paths.read(f"{stem}.pack"), await paths.read(f"{stem}.idx")) == (PACK, INDEX)
    assert len(await paths.listdir("r.git/objects/pack")) == 2


@pytest.mark.parametrize("is_whole", [True, False])
@in_team
async def test_libgit2_links_the_index_before_the_pack(team: Team, tmp_path: Path, is_whole: bool) -> None:
    paths, stem = Paths(team, tmp_path), f"r.git/objects/pack/pack-{PACK[-20:].hex()}"
    temporary = "r.git/objects/pack/pack_git2_ab"
    await paths.create(temporary, PACK)
    await paths.create(f"{temporary}idx.lock", INDEX if is_whole else INDEX[:-1])
    await paths.link(f"{temporary}idx.lock", f"{stem}.idx")
    await paths.unlink(f"{temporary}idx.lock")
    if is_whole:
        await paths.link(temporary, f"{stem}.pack")
    else:
        with pytest.raises(errors.Corrupt):
            await paths.link(temporary, f"{stem}.pack")
    await paths.unlink(temporary)
    assert list(team.repository.packs) == [PACK[-20:]] * is_whole
    assert len(await paths.listdir("r.git/objects/pack")) == 2 * is_whole


async def tag(team: Team, name: str, target: str, kind: str, time_s: int) -> str:
    text = f"object {target}\ntype {kind}\ntag {name}\ntagger T <t@u> {time_s} +0000\n\nA tag\n"
    identity = await team.store_object(b"tag", text.encode())
    await ProvenIds(team.repository).add([bytes.fromhex(identity)])  # release 0.3.0 took a broken tag too
    await team.push(f"refs/tags/{name}", identity)
    return identity


@in_team
async def test_packed_refs_name_the_object_behind_each_annotated_tag(team: Team, tmp_path: Path) -> None:
    paths = Paths(team, tmp_path)
    inner = await tag(team, "a", team.first, "commit", 1)
    await paths.read("r.git/packed-refs")
    outer = await tag(team, "b", inner, "tag", 1)
    await team.push("refs/tags/c", team.first)
    assert (await paths.read("r.git/packed-refs")).decode().splitlines() == [
        "# pack-refs with: peeled fully-peeled sorted ",
        f"{team.first} {MAIN}",
        *(f"{inner} refs/tags/a", f"^{team.first}", f"{outer} refs/tags/b", f"^{team.first}"),
        f"{team.first} refs/tags/c",
    ]
    await tag(team, "broken", "1" * 40, "commit", 1)
    listed = await paths.read("r.git/packed-refs")
    assert (b"peeled" in listed, b"^" in listed, b"refs/tags/broken" in listed) == (False, False, True)


@in_team
async def test_tags_are_ordered_by_date_or_by_version(team: Team) -> None:
    for name, time_s in (("v1.9", 5), ("v1.10", 5), ("v2", 4), ("a-late", 1_800_000_000)):
        await tag(team, name, team.first, "commit", time_s)
    await team.push("refs/tags/light", team.first)
    await team.push("refs/tags/z-blob", await team.store_object(b"blob", b"key"))
    names = [name.removeprefix(b"refs/tags/").decode() for name in await newest_tags(team.repository)]
    assert names == ["a-late", "light", "v1.10", "v1.9", "v2", "z-blob"]
    for name in ("1.10rc10", "1.10rc2", "v1.10.post1", "lib/v9.0"):
        await team.push(f"refs/tags/{name}", team.first)
    assert b" ".join(await highest_tags(team.repository)).replace(b"refs/tags/", b"") == (
        b"v2 v1.10.post1 v1.10 1.10rc10 1.10rc2 v1.9 lib/v9.0 a-late light z-blob"
    )


@in_team
async def test_libgit2_can_write_the_reflog_of_a_branch_that_it_has_deleted_for_a_rename(
    team: Team, tmp_path: Path
) -> None:
    paths, ref = Paths(team, tmp_path), "refs/heads/new/name"
    await paths.mkdir("r.git/refs/heads/new")
    await paths.create(f"r.git/{ref}.lock", f"{team.first}\n".encode())
    for name in ("", "refs", "refs/heads", "refs/heads/new"):
        with pytest.raises(errors.NotFound):  # libgit2 would take it for the reflog of the old name
            await paths.ino(f"r.git/logs/{name}")
        await paths.mkdir(f"r.git/logs/{name}".rstrip("/"))
    await paths.create(f"r.git/logs/{ref}", b"a line\n")
    await paths.rename(f"r.git/{ref}.lock", f"r.git/{ref}")
    assert team.ref(ref) == team.first
    with pytest.raises(errors.NotFound):  # it would be in the way of the next name
        await paths.ino("r.git/logs/refs/heads/new")
    with pytest.raises(errors.NotPermitted):
        await paths.create("r.git/logs/other")
