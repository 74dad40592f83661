"""A ref takes only a complete history, and the proof reads what is new."""

import pytest

from aspenfs import errors
from aspenfs.features.forge.core.objects.pack_format import BLOB, COMMIT, TAG, TREE, GitObject, name_of
from aspenfs.features.forge.core.ports import ROOT_USER, RefChange
from aspenfs.features.forge.core.refs import connectivity
from aspenfs.features.forge.core.refs.connectivity import check_complete
from aspenfs.features.forge.core.refs.update import change_refs
from aspenfs.features.forge.service.git.connectivity import GitProver, describe_broken_refs
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, hex_of, pack_of
from tests.support.trio_loop import in_trio


def tree_of(*objects):
    modes = {TREE: b"40000", BLOB: b"100644", COMMIT: b"160000"}
    entries = (b"%b %04d\0%b" % (modes[one.type], at, name_of(one)) for at, one in enumerate(objects))
    return GitObject(TREE, b"".join(entries))


def commit_at(time_s, tree, *parents):
    links = b"tree %b\n" % hex_of(tree) + b"".join(b"parent %b\n" % hex_of(one) for one in parents)
    return GitObject(COMMIT, links + b"author A <a@b> 1 +0000\ncommitter A <a@b> %d +0000\n\nm\n" % time_s)


def chain(times, unchanged, *parents):
    """Commits that each change one file, and all their new objects."""
    commits, objects = list(parents), []
    for time_s in times:
        tree = tree_of(blob := GitObject(BLOB, b"%d" % time_s), *unchanged)
        commits.append(commit_at(time_s, tree, *commits[-1:]))
        objects += [commits[-1], tree, blob]
    return commits, objects


@in_trio
async def test_a_history_is_refused_for_each_object_that_it_lacks(tmp_path):
    """It has a tag, a merge, a revert, a moved directory and a submodule."""
    kept, a, b, c = blobs = [GitObject(BLOB, text) for text in (b"kept", b"a", b"b", b"c")]
    inner, submodule = tree_of(c), commit_of(b"elsewhere")[0]
    trees = [tree_of(kept, a), tree_of(kept, b), tree_of(inner, submodule), tree_of(a, inner)]
    root, side = commit_at(9, trees[0]), commit_at(1, trees[2])
    revert = commit_at(3, trees[0], changed := commit_at(2, trees[1], root))
    merge = commit_at(4, trees[3], revert, side)
    tag = GitObject(TAG, b"object %b\ntype commit\ntag v\n\n" % hex_of(merge))
    objects = [*blobs, inner, *trees, root, side, changed, revert, merge, tag]
    change = [RefChange(b"refs/tags/v", None, hex_of(tag))]
    for lost in objects:
        hosted = await Hosted(tmp_path).create()
        await hosted.take(pack_of(*(one for one in objects if one != lost)))
        with pytest.raises(errors.InvalidArgument, match=hex_of(lost).decode()):
            await change_refs(hosted.repository, change, ROOT_USER, 1)
        await hosted.take_loose(lost)
        await change_refs(hosted.repository, change, ROOT_USER, 1)


@pytest.mark.parametrize("tree", [GitObject(TREE, b"100644 cut"), GitObject(BLOB, b"")])
@in_trio
async def test_a_tree_that_git_cannot_walk_is_refused(tmp_path, tree):
    with pytest.raises(errors.InvalidArgument, match=r"malformed|not a tree"):
        await (await Hosted(tmp_path).create()).push("main", [commit_at(1, tree), tree])


@pytest.mark.parametrize("size", [30, 3_000])
@in_trio
async def test_the_number_of_objects_read_depends_on_what_is_new(tmp_path, size):
    """The repository has `size` commits and as many files."""
    hosted, files = await Hosted(tmp_path).create(), [GitObject(BLOB, b"f%d" % n) for n in range(size)]
    unchanged = [tree_of(tree_of(*files))]
    old, objects = chain(range(100, 100 + size), unchanged)
    await hosted.take(pack_of(*objects, *files, tree_of(*files), *unchanged))
    await hosted.push_unchecked("main", old[-1:])
    counts = []
    for start_s, new, behind in (
        (10_000, 1, 0),
        (20_000, 10, 0),
        (30_000, 100, 0),
        (40_000, 1, 10),
        (1, 1, 0),
    ):
        commits, objects = chain(range(start_s, start_s + new), unchanged, old[-1 - behind])
        await hosted.take(pack_of(*objects))
        counts.append(await check_complete(hosted.repository, [hex_of(commits[-1])]))
    assert counts == [6, 42, 402, 20, 9]


@in_trio
async def test_git_takes_over_a_long_proof_and_accepts_no_hole(tmp_path, monkeypatch):
    monkeypatch.setattr(connectivity, "WORK_MAX", 10)
    hosted, (commits, objects) = await Hosted(tmp_path).create(), chain(range(20), [])
    hosted.repository.prover, lost = GitProver(hosted.host.git), objects.pop(2)
    await hosted.take(pack_of(*objects))
    with pytest.raises(errors.InvalidArgument, match=hex_of(lost).decode()):
        await hosted.point("main", commits[-1])
    await hosted.take_loose(lost)
    assert await check_complete(hosted.repository, [hex_of(commits[-1])]) < 20
    assert await check_complete(hosted.repository, [hex_of(commits[3])]) == 0


@in_trio
async def test_a_proof_does_not_outlast_the_collection_of_its_objects(tmp_path):
    hosted, objects = await Hosted(tmp_path).create(), commit_of(b"gone")
    await hosted.push("main", objects)
    await hosted.point("main", None)
    await hosted.gc(0, force=True)
    hosted.wait(1)
    with pytest.raises(errors.InvalidArgument, match="is missing"):
        await hosted.push("main", objects[:1])


@in_trio
async def test_a_broken_branch_is_named_and_can_be_replaced(tmp_path):
    hosted, cut = await Hosted(tmp_path).create(), commit_of(b"cut", commit_of(b"lost")[0])
    await hosted.push_unchecked("main", cut)
    await hosted.push("whole", commit_of(b"whole"))
    async with hosted.host.git.of(hosted.repository) as path:
        said = "".join(await describe_broken_refs(path, "r", "r.git"))
    assert ("refs/heads/main" in said, "whole" in said, "--refetch" in said) == (True, False, True)
    await hosted.push("main", commit_of(b"anew"))
    await hosted.gc(0, force=True)
    await hosted.fsck()


@in_trio
async def test_a_tree_that_is_too_large_is_refused_with_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(connectivity, "TREE_BYTES_MAX", 10)
    hosted, (commits, objects) = await Hosted(tmp_path).create(), chain(range(1), [])
    hosted.repository.prover = None
    await hosted.take(pack_of(*objects))
    with pytest.raises(errors.TooLarge, match="limit 10 bytes"):
        await hosted.point("main", commits[-1])
