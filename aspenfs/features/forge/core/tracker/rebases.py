"""Decides whether a new revision of a patch is a *rebase*: one that makes the same change as the one before.

A rebase keeps the patch's approvals, and does not make its pusher an author. So it must not let anything into
the target that the revision before would not. `git rebase`, a merge of the target, a squash and a new commit
message all qualify, if these hold:

1. Each of the two revisions has exactly one merge base with the target, and the new base contains the former.
2. From their bases, both take the same paths from the same contents and modes to the same contents and modes.
3. No new commit gives a path a content or a mode that it had neither in a commit of the former revision nor
   at the new base. Else a file that one commit adds and the next removes would enter the history unreviewed.

Whatever is unreadable, malformed or too large to compare is no rebase.

The patch's mark `rebases` records the result, and its reviews keep the commits that were really read. Release
0.8.0 ignores the mark, so a member with that release applies its own, stricter rule.
"""

from contextlib import suppress

from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.items import TrackerItem
from aspenfs.features.forge.core.tracker.own_commits import CommitLinks, OwnCommits, read_links
from aspenfs.features.forge.core.tracker.tree_comparison import UNCOMPARABLE, TreeComparison


async def note_rebase(repository: Repository, patch: TrackerItem) -> TrackerItem:
    """Returns a patch that has just got a revision, with that among its `rebases` if it is one."""
    if len(patch.revisions) < 2:
        return patch
    former, latest = patch.revisions[-2:]
    tip = latest.base.encode()
    patch = await without_lost_rebases(repository, patch, tip)
    with suppress(*UNCOMPARABLE):
        if await _is_rebase(repository, tip, former.commit.encode(), latest.commit.encode()):
            return patch.with_rebases({*patch.rebases, latest.number})
    return patch


async def without_lost_rebases(repository: Repository, patch: TrackerItem, tip: bytes | None) -> TrackerItem:
    """Returns the patch without any `rebases` if its target, now at `tip`, has lost commits since the last.

    For example, Bob pushes a commit to an unprotected target, rebases Ann's patch onto it, and resets the
    target. Her patch then brings his commit, so he is an author, and the earlier approvals do not cover it.
    """
    if not patch.rebases:
        return patch
    if tip is None or not OBJECT_ID.fullmatch(tip):  # the branch was deleted, or is symbolic
        return patch.with_rebases(())
    # `note_rebase` has checked that the base of each rebase contains the bases of the earlier ones.
    last_rebase = patch.revisions[max(patch.rebases) - 1]
    with suppress(*UNCOMPARABLE):
        if await is_ancestor(repository, last_rebase.base.encode(), tip):
            return patch
    return patch.with_rebases(())


async def _is_rebase(repository: Repository, tip: bytes, former_head: bytes, head: bytes) -> bool:
    """Checks the three conditions of this module's docstring, in their order."""
    former = await OwnCommits(repository, tip, former_head).read()
    latest = await OwnCommits(repository, tip, head).read()
    former_base = await former.merge_base()
    base = await latest.merge_base()
    if former_base is None or base is None:
        return False
    # From an older base, git's merge could follow a rename, and change a file that no reviewer has seen.
    if not await is_ancestor(repository, former_base, base):
        return False

    trees = TreeComparison(repository)
    former_change = await trees.changed_by(CommitLinks(former.links[former_head].tree, (former_base,)))
    change = await trees.changed_by(CommitLinks(latest.links[head].tree, (base,)))
    if change != former_change:
        return False

    reviewed = {(difference.path, difference.entry) for difference in former_change}
    for links in former.links.values():
        reviewed |= {(difference.path, difference.entry) for difference in await trees.changed_by(links)}
    base_tree = (await read_links(repository, base)).tree
    new_commits = [links for commit, links in latest.links.items() if commit not in former.links]
    for links in new_commits:
        for path, _, entry in await trees.changed_by(links):
            if (path, entry) not in reviewed and entry != await trees.entry_at(base_tree, path):
                return False
    return True
