"""Objects and revisions as `GitHistory` reads them, compared with git."""

import random
import tracemalloc
import zlib
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.core.refs.update import RefChange, change_refs
from aspenfs.features.forge.service.git.repository_cache import RepositoryCache
from aspenfs.limits import MIB
from tests.support.cluster.nodes import in_trio_without_leaks
from tests.support.forge.forges import Bytes, filled, forge, history
from tests.support.forge.gits import commit, git, make
from tests.support.forge.packs import commit_of
from tests.support.forge.teams import ADMIN, Team, in_team


def versions(directory: Path, size: int, count: int) -> dict[bytes, bytes]:
    """Commits versions of one file, each with a part moved and a part replaced; their bytes by id."""
    chance, found = random.Random(size), {}
    content = chance.randbytes(size)
    for _ in range(count):
        cut = chance.randrange(len(content))
        content = content[cut + size // 100 :] + chance.randbytes(size // 200) + content[:cut]
        (directory / "f").write_bytes(content)
        git(directory, "-c", "core.compression=0", "commit", "-qam", "next")
        found[git(directory, "rev-parse", "HEAD:f").encode()] = content
    return found


@pytest.mark.parametrize(("size", "by_offset"), [(9_000, True), (MIB + 10_000, False), (3 * MIB, True)])
@in_trio_without_leaks
async def test_any_part_of_a_file_is_read_through_deltas(tmp_path: Path, size: int, by_offset: bool) -> None:
    work = make(tmp_path / "work")
    git(work, "config", "repack.useDeltaBaseOffset", str(by_offset))
    wanted = versions(work, size, 5)
    shown = GitHistory(await filled(forge(), work), RepositoryCache(tmp_path))
    assert "chain length = 2" in git(
        work, "verify-pack", "-s", *map(str, work.glob(".git/objects/pack/*.idx"))
    )
    chance = random.Random(1)
    for identity, content in wanted.items():
        reader = await shown.open(identity)
        assert await shown.size(identity) == reader.size == len(content)
        for offset in (len(content) + 1, len(content) - 1, *chance.sample(range(size), 5), 0):
            is_same = await reader.read(offset, size) == content[offset:]
            assert is_same, offset


@in_trio_without_leaks
async def test_readers_of_a_large_file_hold_little_memory(tmp_path: Path) -> None:
    work, line = make(tmp_path / "work"), b"fifteen letters\n"
    identity = git(work, "hash-object", "-w", "--stdin", stdin=line * (101 * MIB // 16))
    repository = await forge().create("large", ROOT_USER)
    loose = (work / ".git/objects" / identity[:2] / identity[2:]).read_bytes()
    await repository.add_loose(bytes.fromhex(identity), Bytes(loose), 1)

    async def read(offset: int) -> None:
        reader = await GitHistory(repository, RepositoryCache(tmp_path)).open(identity.encode())
        assert (reader.size, await reader.read(offset - 16, 32)) == (101 * MIB, 2 * line)

    tracemalloc.start()
    try:
        async with trio.open_nursery() as nursery:
            for number in range(100, 80, -1):
                nursery.start_soon(read, number * MIB)
        assert tracemalloc.get_traced_memory()[1] < 40 * MIB
    finally:
        tracemalloc.stop()


@in_trio_without_leaks
async def test_revisions_and_logs_are_those_of_git(tmp_path: Path) -> None:
    (work := tmp_path / "work").mkdir()
    ids = history(work, [[], [0], [0], [1, 2], [2], [3, 4], [5]])
    repository = await filled(forge(), work)
    await change_refs(repository, [RefChange(b"refs/tags/c6", None, ids[6])], ROOT_USER, 1)
    shown = GitHistory(repository, RepositoryCache(tmp_path))
    for revision in ("c6", "tags/c6^0", "refs/tags/c6~2", "c6^^2~", ids[3][:7].decode() + "^2"):
        assert (await shown.resolve(revision.encode())).id.decode() == git(work, "rev-parse", revision)
    for unknown in (b"", b"HEAD", b"c6^2", b"c6~9", b"--all", b"\xff", b"0" * 40, ids[0][:6]):
        with pytest.raises(errors.NotFound):
            await shown.resolve(unknown)
    head = await shown.commit(ids[6])
    log = await shown.log(head, 5, skip=1)
    assert [one.id.decode() for one in log] == git(work, "rev-list", "-5", "--skip=1", "c6").split()
    assert [one.id for one, _ in await shown.log_of_path(head, b"f1", 5)] == [ids[1]]
    assert await shown.log_of_path(head, b":(glob)f*", 5) == []
    assert await shown.blame(head, b"f1") == [(ids[1], b"1")]


@in_trio_without_leaks
async def test_the_log_of_a_file_follows_its_renames_on_every_page(tmp_path: Path) -> None:
    work = make(tmp_path / "work")
    for name, next_name in ("ab", "bc"):
        for count in (20, 21):
            commit(work, name, "a line\n" * count + name)
        git(work, "mv", name, next_name)
        git(work, "commit", "-m", "Rename")
    expected = git(work, "log", "--follow", "--format=%H", "--name-only", "c").split()
    shown = GitHistory(await filled(forge(), work), RepositoryCache(tmp_path))
    head = await shown.commit(expected[0].encode())
    for limit in (1, 2, 7):
        pages = [await shown.log_of_path(head, b"c", limit, skip=skip) for skip in range(0, 7, limit)]
        assert [word.decode() for page in pages for one, path in page for word in (one.id, path)] == expected


@in_trio_without_leaks
async def test_odd_commits_and_trees_are_shown_safely(tmp_path: Path) -> None:
    work, made = make(tmp_path / "work"), forge()
    repository = await made.create("odd", ROOT_USER)

    async def store(kind: str, content: bytes) -> bytes:
        identity = git(work, "hash-object", "-w", "--literally", "-t", kind, "--stdin", stdin=content)
        loose = (work / ".git/objects" / identity[:2] / identity[2:]).read_bytes()
        await repository.add_loose(bytes.fromhex(identity), Bytes(loose), 1)
        return identity.encode()

    names = (b"..", b".git", b".GIT", b"a/b", b"fine")
    tree = await store("tree", b"".join(b"100644 %b\0%b" % (name, bytes(20)) for name in names))
    head = b"tree %b\nauthor nobody\ncommitter Ren\xe9 <r@x> %d +0100\n" % (tree, 10**19)
    identity = await store("commit", head + b"encoding latin1\ngpgsig one\n \n two\n\ncaf\xe9\n")
    shown = GitHistory(repository, RepositoryCache(tmp_path))
    commit = await shown.commit(identity)
    assert list(await shown.entries(commit.tree)) == [b"fine"]
    assert (commit.subject, commit.committer.name, commit.signature) == ("café", "René", b"one\n\ntwo")
    assert commit.committer.time_s * 10**9 < 2**63
    with pytest.raises(errors.NotFound):  # though it is cached
        await GitHistory(await made.create("other", ROOT_USER), RepositoryCache(tmp_path)).commit(identity)


@in_team
async def test_names_that_lead_to_no_commit_are_not_found(team: Team, tmp_path: Path) -> None:
    shown, nested = GitHistory(team.repository, RepositoryCache(tmp_path)), team.first
    await team.push("refs/heads/a", "ref: refs/heads/b", ADMIN)
    await team.push("refs/heads/b", "ref: refs/heads/a", ADMIN)
    for _ in range(50):
        nested = await team.store_object(b"tag", b"object %b\ntype tag\ntag t\n\n" % nested.encode())
    malformed = await team.store_object(b"tag", b"object nothing\ntype commit\ntag t\n\n")
    for revision in ("a", nested, malformed, "0000000"):
        with pytest.raises(errors.NotFound):
            await shown.resolve(revision.encode())
    head = await shown.resolve(b"main")
    for path in (b"../config", b"a\0"):
        with pytest.raises(errors.NotFound):
            await shown.log_of_path(head, path, 1)
    with pytest.raises(errors.IsADirectory):
        await shown.blame(head, b"")


@in_team
async def test_a_failure_of_git_is_not_shown_as_an_empty_diff(team: Team, tmp_path: Path) -> None:
    without_tree = await team.store_object(b"commit", commit_of(b"not stored")[0].content)
    with pytest.raises(errors.Unavailable, match="failed"):
        await GitHistory(team.repository, RepositoryCache(tmp_path)).diff(
            without_tree.encode(), team.first.encode()
        )


@in_team
async def test_a_large_directory_and_a_long_blame_are_complete(team: Team, tmp_path: Path) -> None:
    files = {b"%04d" % number: b"" for number in range(1100)} | {b"long": b"line\n" * 2100}
    shown, head = GitHistory(team.repository, RepositoryCache(tmp_path)), await team.commit(files=files)
    commit = await shown.commit(head.encode())
    assert (await shown.entries(commit.tree)).keys() == files.keys()
    assert await shown.blame(commit, b"long") == [(commit.id, b"line")] * 2100


@in_team
async def test_an_oversized_commit_is_not_parsed(
    team: Team, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.features.forge.core.history.PARSED_BYTES_MAX", 1000)
    head = await team.commit(message=b"oversized" * 200)
    with pytest.raises(errors.TooLarge, match="clone the repository"):
        await GitHistory(team.repository, RepositoryCache(tmp_path)).commit(head.encode())


@in_team
async def test_digits_that_a_commit_shares_with_a_file_mean_the_commit(team: Team, tmp_path: Path) -> None:
    twin = bytes.fromhex(team.first[:20].ljust(40, "0"))
    await team.repository.add_loose(twin, Bytes(zlib.compress(b"blob 0\0")), 1)
    first = team.first.encode()
    assert await GitHistory(team.repository, RepositoryCache(tmp_path)).expand(first[:12]) == first
