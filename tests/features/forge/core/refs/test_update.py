"""Refs change by compare-and-swap, and only to what is there."""

import random
import tempfile
from functools import partial
from pathlib import Path

import pytest
import trio
from hypothesis import given, settings
from hypothesis import strategies as st

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.objects.pack_format import name_of
from aspenfs.features.forge.core.ports import ROOT_USER, Principal
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.refs.update import CHANGES_MAX, SYMBOLIC_REFS_MAX, RefChange, change_refs
from aspenfs.features.forge.core.repositories import Forge
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.types import add, merge, prefix_end
from tests.support.forge.forges import Bytes, filled, forge, history
from tests.support.forge.gits import git, make, run
from tests.support.forge.hosted import Hosted
from tests.support.forge.packs import commit_of, hex_of
from tests.support.forge.teams import ANN, BOB, Team, in_team
from tests.support.trio_loop import in_trio

MAIN = b"refs/heads/main"
ALICE = Principal(1, frozenset(("alice", "*")))


def test_a_ref_changes_only_from_what_it_is(tmp_path: Path) -> None:
    async def main() -> None:
        first, second, third = history(tmp_path, [[], [0], [1]])
        repository = await filled(forge(), tmp_path)
        await change_refs(repository, [RefChange(MAIN, None, first)], ROOT_USER, 1)
        for wrong in (None, second):
            with pytest.raises(errors.Stale):
                await change_refs(repository, [RefChange(MAIN, wrong, third)], ROOT_USER, 2)
        assert repository.refs.get(MAIN) == first
        with pytest.raises(errors.InvalidArgument):
            await change_refs(repository, [RefChange(MAIN, first, b"1" * 40)], ROOT_USER, 2)
        side = RefChange(b"refs/heads/side", None, second)
        with pytest.raises(errors.Stale):  # all or none
            await change_refs(repository, [side, RefChange(MAIN, second, third)], ROOT_USER, 2)
        assert repository.refs.get(side.name) is None
        await change_refs(repository, [side, RefChange(MAIN, first, third)], ROOT_USER, 3)
        assert dict(repository.refs.known) == {
            b"HEAD": b"ref: refs/heads/main",
            MAIN: third,
            side.name: second,
        }

    trio.run(main)


def test_of_many_who_change_a_ref_at_once_one_succeeds(tmp_path: Path) -> None:
    async def main() -> None:
        ids = history(tmp_path, [[], *[[0]] * 8])
        repository = await filled(forge(), tmp_path)
        await change_refs(repository, [RefChange(MAIN, None, ids[0])], ROOT_USER, 1)
        done = []

        async def change(new: bytes) -> None:
            try:
                await change_refs(repository, [RefChange(MAIN, ids[0], new)], ROOT_USER, 2)
            except errors.Stale:
                return
            done.append(new)

        async with trio.open_nursery() as nursery:
            for new in ids[1:]:
                nursery.start_soon(change, new)
        assert done == [repository.refs.get(MAIN)]

    trio.run(main)


def test_who_may_not_write_changes_nothing(tmp_path: Path) -> None:
    async def main() -> None:
        first, second = history(tmp_path, [[], []])
        made = forge()
        repository = await filled(made, tmp_path)
        with pytest.raises(errors.NotPermitted):
            await change_refs(repository, [RefChange(MAIN, None, first)], ALICE, 1)
        rule = {"refs": "refs/heads/main", "fast_forward": True}
        await made.change("r", ROOT_USER, writers=["alice"], rules=[rule])
        await change_refs(repository, [RefChange(MAIN, None, first)], ALICE, 1)
        for new in (second, None):
            with pytest.raises(errors.NotPermitted):
                await change_refs(repository, [RefChange(MAIN, first, new)], ROOT_USER, 1)

    trio.run(main)


@st.composite
def graphs(draw: st.DrawFn) -> list[list[int]]:
    """Parents of each commit, all of which have lower numbers."""
    size = draw(st.integers(2, 14))
    return [draw(st.lists(st.integers(0, n - 1), max_size=3, unique=True)) if n else [] for n in range(size)]


@settings(max_examples=15, deadline=None)
@given(graphs())
def test_the_history_of_a_commit_is_what_git_says(parents: list[list[int]]) -> None:
    async def main(path: Path) -> None:
        ids = history(path, parents)
        repository = await filled(forge(), path)
        for new in ids:
            reachable = set(git(path, "rev-list", new.decode()).encode().split())
            assert [await is_ancestor(repository, old, new) for old in ids] == [
                old in reachable for old in ids
            ]

    with tempfile.TemporaryDirectory() as directory:
        trio.run(main, Path(directory))


def test_objects_read_from_packs_have_their_names(tmp_path: Path) -> None:
    """Deltas, too: the file is long, and changes a little each time."""

    async def main() -> None:
        source = make(tmp_path / "source")
        (source / "large").write_bytes(random.Random(1).randbytes(3 << 20))  # in several chunks
        for number in range(12):
            (source / "long").write_text("".join(f"{line * 7}\n" for line in range(2_000)) + f"{number}")
            run(source, "git", "add", ".")
            run(source, "git", "commit", "-qm", f"{number}")
        made = forge()
        repository = await filled(made, source)
        names = git(source, "rev-list", "--objects", "--all").splitlines()
        assert len(names) > 36
        for line in names:
            name = bytes.fromhex(line[:40])
            assert name_of(await repository.read(name)) == name
        with pytest.raises(errors.NotFound):
            await repository.read(b"1" * 20)
        await made.delete("r", ROOT_USER)
        counts = repository.chunks.counts  # type: ignore[attr-defined]
        assert counts
        assert set(counts.values()) == {0}
        assert made.store.range(b"g/", b"g0") == []

    trio.run(main)


def test_what_an_interrupted_push_has_left_is_removed_later_and_nothing_else(tmp_path: Path) -> None:
    class Ends(Bytes):
        """A pack whose last chunk cannot be read."""

        ends = False

        def read(self, offset: int, size: int) -> bytes:
            if self.ends and offset >= 101 << 20:
                raise errors.NoSpace("the disk is full")
            return offset.to_bytes(8, "big") * (size // 8)

    async def main() -> None:
        repository = await forge().create("r", ROOT_USER)
        git_objects, parts = repository.git_objects, rows.PART + repository.id
        for name, ends in ((b"a" * 20, False), (b"b" * 20, True)):
            source = Ends(b"")
            source.size, source.ends = 102 << 20, ends
            try:
                await git_objects.add(rows.PACK, name, source, b"", 1, 1_000)
            except errors.NoSpace:
                assert ends
        assert len(repository.store.range(parts, prefix_end(parts))) == 2
        await git_objects.remove_parts_without_pack(1_000)
        assert len(repository.store.range(parts, prefix_end(parts))) == 2
        await git_objects.remove_parts_without_pack(1_001)
        [(key, _)] = repository.store.range(parts, prefix_end(parts))
        assert key.startswith(parts + b"a" * 20)
        stored = repository.packs[b"a" * 20]
        assert await git_objects.content(b"a" * 20, stored).read(101 << 20, 8) == (101 << 20).to_bytes(
            8, "big"
        )

    trio.run(main)


@in_team
async def test_a_branch_names_a_commit_and_a_tag_anything(team: Team) -> None:
    blob = await team.store_object(b"blob", b"key")
    await team.push("refs/tags/key", blob)
    for ref, value in (
        ("refs/heads/key", blob),
        ("HEAD", blob),
        ("refs/tags/x", "1" * 40),
        ("refs/tags/x", "z"),
    ):
        with pytest.raises(errors.InvalidArgument):
            await team.push(ref, value)


@in_team
async def test_symbolic_refs_have_a_limit(team: Team) -> None:
    for number in range(1, SYMBOLIC_REFS_MAX):
        await team.push(f"refs/heads/{number}", "ref: refs/heads/main")
    await team.push("refs/heads/1", "ref: refs/heads/other")
    with pytest.raises(errors.TooLarge):
        await team.push("refs/heads/more", "ref: refs/heads/main")


@pytest.mark.parametrize("count", [1, CHANGES_MAX])
@in_team
async def test_many_refs_change_as_one_or_not_at_all(team: Team, count: int) -> None:
    changes = [RefChange(b"refs/heads/a/%d/b" % n, None, team.first.encode()) for n in range(CHANGES_MAX + 1)]
    with pytest.raises(errors.TxnTooLarge, match=f"limit is {CHANGES_MAX}"):
        await change_refs(team.repository, changes, ROOT_USER, 1)
    for other in ("refs/heads/a/0/b", "refs/heads/a/0", "refs/heads/a/0/b/c"):
        team.store.overtaking = partial(team.push, other, team.first)
        with pytest.raises((errors.Stale, errors.AlreadyExists)):
            await change_refs(team.repository, changes[:count], ROOT_USER, 1)
        await team.push(other, "")
    team.store.overtaking = partial(team.push, "refs/heads/unrelated", team.first)
    await change_refs(team.repository, changes[:count], ROOT_USER, 1)
    assert len(list(team.repository.refs.below(b"refs/heads/a/"))) == count


@in_team
async def test_the_reflog_has_each_of_concurrent_changes(team: Team) -> None:
    team.store.overtaking = partial(team.push, "refs/tags/a", team.first, BOB._replace(token="accessor"))
    await team.push("refs/tags/b", team.first)
    assert await reflog.read(team.repository, limit=2) == [
        (1, "ann", ANN.uid, "n1", "", (b"refs/tags/b", None, team.first.encode())),
        (1, "bob", BOB.uid, "n1", "accessor", (b"refs/tags/a", None, team.first.encode())),
    ]


@pytest.mark.parametrize(
    ("changes", "days", "kept"),
    [
        (9_000, 15, True),
        (reflog.CHANGES_KEPT, 13, True),
        (reflog.CHANGES_KEPT, 15, False),
        (reflog.CHANGES_MAX, 0, False),
    ],
)
@in_team
async def test_the_reflog_keeps_the_latest_and_the_young(
    team: Team, changes: int, days: int, kept: bool
) -> None:
    await team.store.txn([], [merge(rows.CHANGES + team.repository.id, add(0, changes))])
    tag = RefChange(b"refs/tags/a", None, team.first.encode())
    await change_refs(team.repository, [tag], ANN, days * 86_400 * 10**9)
    assert bool(await reflog.read(team.repository, [MAIN])) == kept


@in_trio
async def test_a_repository_in_use_follows_a_state_transfer(tmp_path: Path) -> None:
    ahead = await Hosted(tmp_path).create()
    await ahead.push("gone", commit_of(b"old"))
    store = ahead.forge.store
    behind = Forge(
        store=store, chunks=ahead.forge.chunks, clock=ahead.clock, entropy=SystemEntropy(), host=lambda: "n2"
    )
    held, new = behind.find("r"), commit_of(b"new")
    await ahead.point("gone", None)
    await ahead.push("main", new)
    await ahead.gc(0, force=True)
    behind.forget()
    store.observe(behind.apply, (rows.KEYSPACE,))
    await ahead.point("later", new[0])
    assert held.refs.get(MAIN) == hex_of(new[0])
    assert (held.refs.known, held.packs) == (ahead.repository.refs.known, ahead.repository.packs)
