"""Finds what in a patch's content prevents its merge, and makes the commits that merge or revert it, with git
in a copy of the repository (`Merger` of features/forge/core/tracker/tracker.py).
"""

import os
import re
from collections.abc import Hashable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.git_runner import GitCommand
from aspenfs.features.forge.core.history import OUTPUT_BYTES_MAX, Commit, GitHistory, header, parse_commit
from aspenfs.features.forge.core.lfs.pointers import Pointer
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.items import ONTO_MARK, PatchRevision, TrackerItem
from aspenfs.features.forge.core.tracker.revisions import PatchChanges
from aspenfs.features.forge.core.trial_merge import stdout_of, try_merge, write_merge
from aspenfs.features.forge.core.validation import CONTROLS
from aspenfs.features.forge.service import lfs
from aspenfs.features.forge.service.git.git_process import ConcurrencyLimit, capture_git
from aspenfs.features.forge.service.host import GitHost
from aspenfs.limits import MIB
from aspenfs.lru import Lru
from aspenfs.seams import Clock

MERGES_MAX: Final = 2  # at once, on one host; as many trials
STEP_S: Final = 120  # for each run of git
REBASED_COMMITS_MAX: Final = 100  # each runs git five times or more
_NOT_LINEAR: Final = (
    "applying its commits one by one does not reproduce its diff: rebase in a clone, or merge it"
)
_PERSON: Final = re.compile(r"^([^<>\n]*)<([^<>\n]*)>", re.MULTILINE)
_ENDS_WITH_TRAILERS: Final = re.compile(r"\n\n(?:[\w-]+: .*\n)+\Z")


class GitMerger:
    """Implements `Merger`, whose methods have the docstrings, with this host's git."""

    def __init__(self, host: GitHost, clock: Clock) -> None:
        self._host = host
        self._clock = clock
        self._turns = ConcurrencyLimit(MERGES_MAX, "merges")
        self._trials = ConcurrencyLimit(MERGES_MAX, "trial merges")
        # By repository, tip and head: the LFS objects that were missing when `check_whole` last ran.
        self._missing = Lru[Hashable, Sequence[Pointer]].of_bytes(4 * MIB)

    async def check(self, repository: Repository, tip: str, head: str) -> None:
        missing = self._missing.get((repository.cache_key, tip, head))
        if missing is None:
            async with self._trials.take():  # readers must not fill the queue of merges
                await self.check_whole(repository, tip, head)
        else:
            _check_uploaded(repository, missing)
        if not await is_ancestor(repository, tip.encode(), head.encode()):
            async with self._trials.take():
                trial = await try_merge(self._host.git, repository, tip.encode(), head.encode())
            if trial.obstacle:
                raise errors.InvalidArgument(trial.obstacle)

    async def diff(self, repository: Repository, tip: str, head: str) -> bytes:
        git = self._host.git
        async with self._trials.take():
            sides = await PatchChanges(repository, git).compared(PatchRevision(0, head, tip, "", 0))
            output = await GitHistory(repository, git).diff(
                sides.old, sides.new, context=0, merge=sides.merge
            )
        if output.cut:
            raise errors.TooLarge(
                f"the patch's diff is too large to compare: the limit is {OUTPUT_BYTES_MAX} bytes"
            )
        return output.stdout

    async def check_whole(self, repository: Repository, tip: str, head: str) -> None:
        with suppress(errors.NotSupported):  # this host has no git
            output = await self._host.git.run(repository, "rev-list", "--objects", "--quiet", head, f"^{tip}")
            if output.code:
                cause = output.stderr.strip()[-200:]
                raise errors.InvalidArgument(f"the patch lacks objects ({cause!r}): close it, and push again")
            async with self._turns.take(), self._host.git.of(repository) as path:
                missing = await lfs.missing_in_patch(repository, path, tip, head)
            self._missing.keep((repository.cache_key, tip, head), missing, 200 * (1 + len(missing)))
            _check_uploaded(repository, missing)

    async def merge(
        self, repository: Repository, tip: str, head: str, message: str, who: Principal, *, squash: bool
    ) -> str:
        async with self._turns.take(), self._host.git.of(repository) as path:
            trial = await write_merge(
                partial(capture_git, path, timeout_s=STEP_S), tip.encode(), head.encode()
            )
            if trial.obstacle:
                raise errors.InvalidArgument(trial.obstacle)
            tree = trial.tree.decode()
            people = _committer(who)
            name, email = people.values()
            if squash:  # the patch's first author replaces the user who merges it
                (name, email), *others = await _authors(path, tip, head) or [(name, email)]
                message = _with_co_authors(message, others)
            people |= {"GIT_AUTHOR_NAME": name.strip() or who.name, "GIT_AUTHOR_EMAIL": email}
            parents = ["-p", tip] if squash else ["-p", tip, "-p", head]
            commit = await _git(path, "commit-tree", *parents, tree, stdin=message, environment=people)
            await self._store(repository, path, commit, tip, head)
        return commit

    async def rebase(self, repository: Repository, tip: str, head: str, who: Principal) -> str:
        """Puts the patch's commits on top of `tip`, stores them, and returns the last one.

        As `git rebase`, it leaves out merge commits, and commits whose changes the target has. The result
        must have the tree of the trial merge, which is what the reviewers have seen.
        """
        async with self._turns.take(), self._host.git.of(repository) as path:
            git = partial(capture_git, path, timeout_s=STEP_S)
            trial = await write_merge(git, tip.encode(), head.encode())
            if trial.obstacle:
                raise errors.InvalidArgument(trial.obstacle)
            committer = (await _git(path, "var", "GIT_COMMITTER_IDENT", environment=_committer(who))).encode()

            async def replay(*options: str) -> Commit:
                """Puts the patch's commits on `tip`, and returns the last. `options` are for rev-list."""
                walk = "--reverse", "--topo-order", "--no-merges", "--right-only", *options
                listed = (await _git(path, "rev-list", *walk, f"{tip}...{head}")).encode().split()
                if len(listed) > REBASED_COMMITS_MAX:
                    raise errors.InvalidArgument(
                        f"cannot rebase more than {REBASED_COMMITS_MAX} commits: rebase in a clone"
                    )
                onto = await _read_commit(git, tip.encode())
                for identity in listed:
                    onto = await _pick(git, await _read_commit(git, identity), onto, committer)
                if onto.tree != trial.tree:
                    raise errors.InvalidArgument(_NOT_LINEAR)
                return onto

            try:
                onto = await replay("--cherry-pick")
            except errors.InvalidArgument:  # the target may have reverted a commit that was left out
                onto = await replay()
            if (commit := onto.id.decode()) not in (tip, head):
                await self._store(repository, path, commit, tip, head)
        return commit

    async def revert(self, repository: Repository, tip: str, patch: TrackerItem, who: Principal) -> str:
        people = _committer(who)
        name, email = people.values()
        people |= {"GIT_AUTHOR_NAME": name, "GIT_AUTHOR_EMAIL": email}
        message = (
            f'Revert "{patch.title}"\n\nThis reverts patch #{patch.number}, merged as {patch.merged_as}.\n'
        )
        async with self._turns.take(), self._host.git.of(repository) as path:
            git = partial(capture_git, path, timeout_s=STEP_S)
            commit_tree = partial(_git, path, "commit-tree", stdin=message, environment=people)
            before, after = await _merged_range(git, patch)
            # Merging a child of `after` that has the files of `before` undoes only the patch.
            inverse = await commit_tree("-p", after, f"{before}^{{tree}}")
            trial = await write_merge(git, tip.encode(), inverse.encode())
            if trial.obstacle:
                as_one_commit = f"git commit-tree -m 'Patch {patch.number}' -p {before[:12]} {after[:12]}:"
                raise errors.InvalidArgument(
                    f"later commits conflict with reverting patch {patch.number}: in a clone, run "
                    f"`git revert $({as_one_commit})`, "
                    f"resolve the conflicts, commit, and push to refs/for/{patch.branch}"
                )
            if trial.tree == (await _read_commit(git, tip.encode())).tree:
                raise errors.InvalidArgument(
                    f"nothing to revert: {patch.branch} has none of the changes of patch {patch.number}"
                )
            commit = await commit_tree("-p", tip, trial.tree.decode())
            await self._store(repository, path, commit, tip, after)
        return commit

    async def _store(self, repository: Repository, path: Path, commit: str, tip: str, head: str) -> None:
        pack = await _git(path, "pack-objects", "-q", "--revs", "new", stdin=f"{commit}\n^{tip}\n^{head}\n")
        await self._host.take_pack(repository, path / f"new-{pack}.pack", self._clock.time_ns())


async def _merged_range(git: GitCommand, patch: TrackerItem) -> tuple[str, str]:
    """Returns the two commits of the target branch whose difference is what a merged patch has changed."""
    parents = [parent.decode() for parent in (await _read_commit(git, patch.merged_as.encode())).parents]
    if parents[1:] == [patch.head]:  # a merge commit
        return parents[0], patch.merged_as
    onto = patch.mark(ONTO_MARK)
    if not onto:  # as after an import
        raise errors.InvalidArgument(
            f"the commits that patch {patch.number} added were not recorded: "
            f"use `git revert` in a clone, and push to refs/for/{patch.branch}"
        )
    is_squashed_or_rebased = (await git("merge-base", "--is-ancestor", patch.head, patch.merged_as)).code != 0
    if is_squashed_or_rebased:
        return onto, patch.merged_as
    # A push may have brought other commits along with those of the patch.
    fork = stdout_of(await git("merge-base", onto, patch.head))
    return fork.decode().strip(), patch.head


def _committer(who: Principal) -> dict[str, str]:
    name, email = who.signature
    email = email or f"{who.name}@{who.host or 'aspen'}"
    return {"GIT_COMMITTER_NAME": name or who.name, "GIT_COMMITTER_EMAIL": email}


async def _read_commit(git: GitCommand, identity: bytes) -> Commit:
    output = await git("cat-file", "commit", identity, bytes_max=MIB)
    if output.cut:
        raise errors.InvalidArgument(
            f"the commit {identity.decode()} is too large (limit {MIB} bytes): rebase in a clone"
        )
    return parse_commit(identity, stdout_of(output))


async def _pick(git: GitCommand, commit: Commit, onto: Commit, committer: bytes) -> Commit:
    """Writes a commit with the changes, the author and the message of `commit` on top of `onto`."""

    async def write(tree: bytes, parent: bytes) -> Commit:
        fields = {b"tree": tree, b"parent": parent, b"author": header(commit.raw, b"author")}
        fields |= {b"committer": committer, b"encoding": header(commit.raw, b"encoding")}
        lines = (b"%b %b\n" % (name, value.partition(b"\n")[0]) for name, value in fields.items() if value)
        raw = b"".join((*lines, b"\n", commit.raw.partition(b"\n\n")[2]))
        written = await git("hash-object", "-t", "commit", "-w", "--literally", "--stdin", stdin=raw)
        return parse_commit(stdout_of(written).strip(), raw)

    if not commit.parents:
        raise errors.InvalidArgument(_NOT_LINEAR)
    if (parent := commit.parents[0]) == onto.id:
        return commit
    # This makes the parent the merge base, which git before 2.40 cannot be given.
    picked = await write_merge(git, (await write(onto.tree, parent)).id, commit.id)
    if picked.obstacle:
        raise errors.InvalidArgument(f"commit {commit.id[:12].decode()}: {picked.obstacle}")
    # The target has these changes already, so the commit is left out. One that was empty before stays.
    if picked.tree == onto.tree and commit.tree != (await _read_commit(git, parent)).tree:
        return onto
    return await write(picked.tree, onto.id)


def _check_uploaded(repository: Repository, pointers: Sequence[Pointer]) -> None:
    if count := sum(repository.lfs.open(pointer) is None for pointer in pointers):
        raise errors.InvalidArgument(
            f"the forge lacks {count} of the patch's LFS objects: run `git lfs push --all origin`"
        )


async def _authors(path: Path, tip: str, head: str) -> list[tuple[str, str]]:
    """Returns the name and address of each author and co-author of a patch, from its first commit on."""
    form = "--format=%an <%ae>%n%(trailers:key=Co-authored-by,valueonly,unfold)"
    people: dict[str, tuple[str, str]] = {}
    for person in _PERSON.findall(
        await _git(path, "log", "--topo-order", "--reverse", form, head, f"^{tip}")
    ):
        name, email = (CONTROLS.sub("?", part.strip()[:200]) for part in person)
        people.setdefault(email.lower() or name, (name, email))
    return list(people.values())


def _with_co_authors(message: str, people: Sequence[tuple[str, str]]) -> str:
    present = set(message.lower().splitlines(keepends=True))
    lines = (f"Co-authored-by: {name} <{email}>\n" for name, email in people)
    added = "".join(line for line in lines if line.lower() not in present)
    return message + ("\n" if added and not _ENDS_WITH_TRAILERS.search(message) else "") + added


async def _git(
    path: Path, *arguments: str, stdin: str = "", environment: Mapping[str, str] | None = None
) -> str:
    output = await capture_git(
        path, *arguments, stdin=stdin.encode(), environment=environment, timeout_s=STEP_S
    )
    return os.fsdecode(stdout_of(output)).strip()
