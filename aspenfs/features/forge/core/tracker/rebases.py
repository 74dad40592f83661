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

import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.forge.core.formats import OBJECT_ID
from aspenfs.features.forge.core.history import PARSED_BYTES_MAX
from aspenfs.features.forge.core.objects.lookup import locate
from aspenfs.features.forge.core.objects.pack_format import TREE
from aspenfs.features.forge.core.refs.ancestry import is_ancestor
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.items import TrackerItem
from aspenfs.features.forge.core.tracker.own_commits import CommitLinks, OwnCommits, read_links
from aspenfs.limits import KIB, MIB

COMPARED_BYTES_MAX: Final = 64 * MIB  # of trees and paths for one push, which bounds its time and memory
_TREE_COST_BYTES: Final = KIB  # counted for each tree besides its size, since it takes a lookup
_PATH_COST_BYTES: Final = 200  # counted for each path that differs, besides its length
_UNCOMPARABLE: Final = (errors.InvalidArgument, errors.NotFound, errors.TooLarge, errors.Corrupt)


class _Entry(NamedTuple):
    mode: int
    id: bytes  # in hex


class _Difference(NamedTuple):
    """A path whose entry in a tree differs from that in each former tree. An absent one is None."""

    path: bytes
    former_entries: tuple[_Entry | None, ...]
    entry: _Entry | None


async def note_rebase(repository: Repository, patch: TrackerItem) -> TrackerItem:
    """Returns a patch that has just got a revision, with that among its `rebases` if it is one."""
    if len(patch.revisions) < 2:
        return patch
    former, latest = patch.revisions[-2:]
    tip = latest.base.encode()
    patch = await without_lost_rebases(repository, patch, tip)
    with suppress(*_UNCOMPARABLE):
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
    with suppress(*_UNCOMPARABLE):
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

    trees = _Trees(repository)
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


class _Trees:
    """Compares trees, within COMPARED_BYTES_MAX in all.

    `GitHistory.entries` will not do: it leaves out entries that git refuses to check out, such as `.git` or
    the second of two with one name, and those could carry any content.
    """

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._empty_tree = repository.object_format.empty_tree
        self._bytes_left = COMPARED_BYTES_MAX

    async def changed_by(self, commit: CommitLinks) -> set[_Difference]:
        """Returns the paths at which a commit differs from all of its parents."""
        parent_trees = []
        for parent in commit.parents:
            self._spend(_TREE_COST_BYTES)
            parent_trees.append((await read_links(self._repository, parent)).tree)
        return await self._differences(commit.tree, parent_trees or [self._empty_tree])

    async def _differences(self, root: bytes, former_roots: Sequence[bytes]) -> set[_Difference]:
        differences = set()
        directories = [(b"", root, former_roots)]
        while directories:
            prefix, tree, former_trees = directories.pop()
            if tree in former_trees:
                continue
            entries = await self._entries(tree)
            former_listings = [await self._entries(former_tree) for former_tree in former_trees]
            for name in set(entries).union(*former_listings):
                entry = entries.get(name)
                former_entries = [listing.get(name) for listing in former_listings]
                if entry in former_entries:
                    continue
                path = prefix + name
                self._spend(len(former_entries) * _PATH_COST_BYTES + len(path))
                # A file may have become a directory or the reverse, so each entry is looked at as both.
                former_leaves = tuple(map(self._as_leaf, former_entries))
                if self._as_leaf(entry) not in former_leaves:
                    differences.add(_Difference(path, former_leaves, self._as_leaf(entry)))
                former_subtrees = list(map(self._as_tree, former_entries))
                directories.append((path + b"/", self._as_tree(entry), former_subtrees))
        return differences

    async def entry_at(self, root: bytes, path: bytes) -> _Entry | None:
        """Returns the entry at a path, or None if there is none or it is a directory with entries."""
        entry: _Entry | None = _Entry(stat.S_IFDIR, root)
        for name in path.split(b"/"):
            entry = (await self._entries(self._as_tree(entry))).get(name)
        return self._as_leaf(entry)

    def _as_tree(self, entry: _Entry | None) -> bytes:
        """Returns the id of a directory's tree, and that of the empty tree for anything else."""
        return entry.id if entry is not None and entry.mode == stat.S_IFDIR else self._empty_tree

    def _as_leaf(self, entry: _Entry | None) -> _Entry | None:
        """Returns the entry unless it is a directory with entries. An empty one still brings its name."""
        return entry if self._as_tree(entry) == self._empty_tree else None

    async def _entries(self, tree: bytes) -> dict[bytes, _Entry]:
        """Returns all entries of a tree by name. Raises InvalidArgument unless git could have written it."""
        content = await self._content(tree)
        entries: dict[bytes, _Entry] = {}
        offset = 0
        previous_key = b""
        while offset < len(content):
            matched = self._repository.object_format.tree_entry.match(content, offset)
            if matched is None:
                raise errors.InvalidArgument(f"the tree {tree.decode()} is malformed")
            digits, name, object_id = matched.groups()
            mode = int(digits, 8)
            sort_key = name + b"/" if mode == stat.S_IFDIR else name
            if not name or b"/" in name or name in entries or sort_key < previous_key:
                raise errors.InvalidArgument(f"the tree {tree.decode()} has a bad or misplaced name")
            entries[name] = _Entry(mode, object_id.hex().encode())
            offset = matched.end()
            previous_key = sort_key
            if not len(entries) % 1024:
                await self._repository.chunks.yield_to_loop()
        return entries

    async def _content(self, tree: bytes) -> bytes:
        if tree == self._empty_tree:  # git knows it without storing it
            return b""
        await self._repository.chunks.yield_to_loop()
        location = await locate(self._repository, bytes.fromhex(tree.decode()))
        size = await location.size()
        if await location.type() != TREE or size > PARSED_BYTES_MAX:
            raise errors.InvalidArgument(f"{tree.decode()} is no tree, or too large a one")
        self._spend(_TREE_COST_BYTES + size)
        return await (await location.open()).read(0, size)

    def _spend(self, cost_bytes: int) -> None:
        self._bytes_left -= cost_bytes
        if self._bytes_left < 0:
            raise errors.TooLarge("the revisions are too large to compare")
