"""Ends an approval if the merge would now bring a change that the reviewed diff did not have.

A reviewer sees what the merge would do to the target, so whatever the target has already stays hidden. For
example, patch 2 is stacked on patch 1, which is squashed into main. Patch 2 then shows only its own file, and
is approved. If patch 1 is reverted, merging patch 2 would bring its file back.

So each approval records the target's tip. When the patch is shown or merged, each path that it changes must
be *covered*:

1. The target has the patch's version of the path, so the merge brings nothing there.
2. Or the reviewer saw the patch's whole change of that path, since the target had not touched it.
3. Or else each line that the merge now adds or removes was added or removed in the reviewed diff.

An ordinary advance of the target mostly needs only the first two, which read trees. Whatever cannot be
compared is not covered. An approval without a tip, which an earlier release has recorded, never ends here.
"""

from collections import Counter
from collections.abc import Hashable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from aspenfs import errors
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.items import TrackerItem
from aspenfs.features.forge.core.tracker.own_commits import CommitLinks, OwnCommits, read_links
from aspenfs.features.forge.core.tracker.tree_comparison import UNCOMPARABLE, PathEntry, TreeComparison
from aspenfs.lru import Lru

# These begin the lines of a diff that state a change: in a hunk, and in the header of a file.
_LINE_STARTS: Final = (b"+", b"-")
_HEADER_STARTS: Final = (b"new file ", b"deleted file ", b"new mode ", b"rename ")
_VERDICTS_KEPT: Final = 1024


class Differ(Protocol):
    async def diff(self, repository: Repository, tip: str, head: str) -> bytes:
        """Returns the diff that a reviewer of `head` sees while the target is at `tip`, without context.

        Raises TooLarge if it would be cut, and NotSupported if the host has no git.
        """


class _Merge(NamedTuple):
    """The merge of a patch's commit `head` into the target's commit `tip`."""

    tip: bytes
    head: bytes


class _PathChange(NamedTuple):
    """The versions of one path: at the merge base, in the patch, and in the target."""

    base: PathEntry | None
    patch: PathEntry | None
    target: PathEntry | None

    @property
    def is_whole(self) -> bool:
        """Whether the merge brings the patch's whole change, and the diff shows it."""
        return self.target == self.base


# Maps a repository and two merges to the result of `_is_covered`, since each view of the patch needs it.
_verdicts: Final = Lru[Hashable, bool](_VERDICTS_KEPT)


async def with_outgrown_approvals(
    repository: Repository, patch: TrackerItem, tip: bytes | None, differ: Differ | None
) -> TrackerItem:
    """Returns the patch with those approvals marked that do not cover its merge into `tip`.

    A push, which runs no git, passes no `differ`. The result is for one decision, and is not stored.
    """
    patch = patch.with_outgrown(())
    if tip is None or not OBJECT_ID.fullmatch(tip):  # there can be no merge
        return patch
    present = _Merge(tip, patch.head.encode())
    outgrown = []
    for review in patch.standing_reviews:
        if reviewed_tip := patch.tip_at(review):
            reviewed = _Merge(reviewed_tip.encode(), review.commit.encode())
            if reviewed != present and not await _is_covered(repository, reviewed, present, differ):
                outgrown.append(review)
    return patch.with_outgrown(outgrown)


async def _is_covered(
    repository: Repository, reviewed: _Merge, present: _Merge, differ: Differ | None
) -> bool:
    key = repository.cache_key, reviewed, present
    if (verdict := _verdicts.get(key)) is not None:
        return verdict
    with suppress(*UNCOMPARABLE):
        if await _are_paths_covered(repository, reviewed, present, counts_lines=False):
            return _verdicts.keep(key, True)
    if differ is not None:
        # A git that is absent or overloaded must not keep the patch from being shown.
        with suppress(errors.AspenError):
            reviewed_lines = await _changed_lines(repository, differ, reviewed)
            present_lines = await _changed_lines(repository, differ, present)
            return _verdicts.keep(key, present_lines <= reviewed_lines)
    with suppress(*UNCOMPARABLE):
        return await _are_paths_covered(repository, reviewed, present, counts_lines=True)
    return False


async def _are_paths_covered(
    repository: Repository, reviewed: _Merge, present: _Merge, *, counts_lines: bool
) -> bool:
    """Checks the first two rules, and with `counts_lines` the third as far as that needs no merge."""
    trees = TreeComparison(repository)
    reviewed_changes = await _path_changes(repository, trees, reviewed)
    for path, change in (await _path_changes(repository, trees, present)).items():
        if change.target == change.patch:
            continue
        shown = reviewed_changes.get(path)
        if shown is None or not shown.is_whole or shown.patch != change.patch:
            return False
        if shown.base == change.base:
            continue
        # The target has taken some of the patch's commits, as those of a patch below it.
        if not (counts_lines and change.is_whole and await _is_part_of(trees, change, shown)):
            return False
    return True


async def _path_changes(
    repository: Repository, trees: TreeComparison, merge: _Merge
) -> dict[bytes, _PathChange]:
    """Returns the paths that the patch changes from its merge base."""
    commits = await OwnCommits(repository, merge.tip, merge.head).read()
    if not commits.links:  # the target contains the patch
        return {}
    base = await commits.merge_base()
    if base is None:
        raise errors.InvalidArgument("the patch has no single merge base")
    target_tree = (await read_links(repository, merge.tip)).tree
    changes = {}
    for difference in await trees.changed_by(CommitLinks(commits.links[merge.head].tree, (base,))):
        (base_entry,) = difference.former_entries
        target_entry = await trees.entry_at(target_tree, difference.path)
        changes[difference.path] = _PathChange(base_entry, difference.entry, target_entry)
    return changes


async def _is_part_of(trees: TreeComparison, change: _PathChange, shown: _PathChange) -> bool:
    """Whether a change adds and removes only lines that `shown` does. Both end at the same version."""
    if change.base is None or change.patch is None or change.base.mode != change.patch.mode:
        return False
    final_lines = await trees.lines_of(change.patch)
    present_lines = await trees.lines_of(change.base)
    reviewed_lines = await trees.lines_of(shown.base)
    adds_less = final_lines - present_lines <= final_lines - reviewed_lines
    removes_less = present_lines - final_lines <= reviewed_lines - final_lines
    return adds_less and removes_less


async def _changed_lines(
    repository: Repository, differ: Differ, merge: _Merge
) -> Counter[tuple[bytes, bytes]]:
    """Counts the lines of a merge's diff that state a change, each with the header of its file."""
    diff = await differ.diff(repository, merge.tip.decode(), merge.head.decode())
    changed: Counter[tuple[bytes, bytes]] = Counter()
    header = blobs = b""
    is_in_hunk = False
    for number, line in enumerate(diff.split(b"\n"), 1):
        if line.startswith(b"diff --git "):
            header = line
            is_in_hunk = False
        elif line.startswith(b"@@"):
            is_in_hunk = True
        elif line.startswith(b"index "):
            blobs = line
        elif line.startswith(b"Binary files "):  # only the ids tell what such a file becomes
            changed[header, blobs] += 1
        elif line.startswith(_LINE_STARTS if is_in_hunk else _HEADER_STARTS):
            changed[header, line] += 1
        if not number % 4096:
            await repository.chunks.yield_to_loop()
    return changed
