"""Compares git's trees without running git, and within a bound, for the decisions about approvals."""

import stat
from collections import Counter
from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.forge.core.history import PARSED_BYTES_MAX
from aspenfs.features.forge.core.objects.lookup import locate
from aspenfs.features.forge.core.objects.pack_format import TREE
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.own_commits import CommitLinks, read_links
from aspenfs.limits import KIB, MIB

COMPARED_BYTES_MAX: Final = 64 * MIB  # of trees and paths for one push, which bounds its time and memory
_TREE_COST_BYTES: Final = KIB  # counted for each tree besides its size, since it takes a lookup
_PATH_COST_BYTES: Final = 200  # counted for each path that differs, besides its length
_FILE_BYTES_MAX: Final = MIB  # its lines are counted in one step of the loop
UNCOMPARABLE: Final = (errors.InvalidArgument, errors.NotFound, errors.TooLarge, errors.Corrupt)


class PathEntry(NamedTuple):
    mode: int
    id: bytes  # in hex


class PathDifference(NamedTuple):
    """A path whose entry in a tree differs from that in each former tree. An absent one is None."""

    path: bytes
    former_entries: tuple[PathEntry | None, ...]
    entry: PathEntry | None


class TreeComparison:
    """Compares trees, within COMPARED_BYTES_MAX in all.

    `GitHistory.entries` will not do: it leaves out entries that git refuses to check out, such as `.git` or
    the second of two with one name, and those could carry any content.
    """

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._empty_tree = repository.object_format.empty_tree
        self._bytes_left = COMPARED_BYTES_MAX

    async def changed_by(self, commit: CommitLinks) -> set[PathDifference]:
        """Returns the paths at which a commit differs from all of its parents."""
        parent_trees = []
        for parent in commit.parents:
            self._spend(_TREE_COST_BYTES)
            parent_trees.append((await read_links(self._repository, parent)).tree)
        return await self._differences(commit.tree, parent_trees or [self._empty_tree])

    async def _differences(self, root: bytes, former_roots: Sequence[bytes]) -> set[PathDifference]:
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
                    differences.add(PathDifference(path, former_leaves, self._as_leaf(entry)))
                former_subtrees = list(map(self._as_tree, former_entries))
                directories.append((path + b"/", self._as_tree(entry), former_subtrees))
        return differences

    async def entry_at(self, root: bytes, path: bytes) -> PathEntry | None:
        """Returns the entry at a path, or None if there is none or it is a directory with entries."""
        entry: PathEntry | None = PathEntry(stat.S_IFDIR, root)
        for name in path.split(b"/"):
            entry = (await self._entries(self._as_tree(entry))).get(name)
        return self._as_leaf(entry)

    async def lines_of(self, entry: PathEntry | None) -> Counter[bytes]:
        """Counts the lines of a small file. An absent one has none."""
        if entry is None:
            return Counter()
        await self._repository.chunks.yield_to_loop()
        location = await locate(self._repository, bytes.fromhex(entry.id.decode()))
        size = await location.size()
        if size > _FILE_BYTES_MAX:
            raise errors.TooLarge(
                f"{entry.id.decode()} is too large to compare: the limit is {_FILE_BYTES_MAX} bytes"
            )
        self._spend(size)
        content = await (await location.open()).read(0, size)
        return Counter(content.splitlines(keepends=True))

    def _as_tree(self, entry: PathEntry | None) -> bytes:
        """Returns the id of a directory's tree, and that of the empty tree for anything else."""
        return entry.id if entry is not None and entry.mode == stat.S_IFDIR else self._empty_tree

    def _as_leaf(self, entry: PathEntry | None) -> PathEntry | None:
        """Returns the entry unless it is a directory with entries. An empty one still brings its name."""
        return entry if self._as_tree(entry) == self._empty_tree else None

    async def _entries(self, tree: bytes) -> dict[bytes, PathEntry]:
        """Returns all entries of a tree by name. Raises InvalidArgument unless git could have written it."""
        content = await self._content(tree)
        entries: dict[bytes, PathEntry] = {}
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
                raise errors.InvalidArgument(
                    f"the tree {tree.decode()} has an invalid or misplaced entry name"
                )
            entries[name] = PathEntry(mode, object_id.hex().encode())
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
            raise errors.InvalidArgument(
                f"{tree.decode()} is not a tree, or is too large (limit {PARSED_BYTES_MAX} bytes)"
            )
        self._spend(_TREE_COST_BYTES + size)
        return await (await location.open()).read(0, size)

    def _spend(self, cost_bytes: int) -> None:
        self._bytes_left -= cost_bytes
        if self._bytes_left < 0:
            raise errors.TooLarge(
                f"the revisions are too large to compare: the limit is {COMPARED_BYTES_MAX} bytes"
            )
