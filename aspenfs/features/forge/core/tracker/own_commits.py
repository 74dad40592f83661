"""Finds the commits that a patch adds to its target, and the commit at which it forks from the target.

It runs no git, because a push needs the answers on every host. Commit ids are in hex. Whoever pushes chooses
the dates of the commits, so they affect only how long a search takes, and never its result.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.forge.core.objects.lookup import WHOLE_BYTES_MAX
from aspenfs.features.forge.core.refs.ancestry import commits_between, is_ancestor, parents, read_commit
from aspenfs.features.forge.core.repository import Repository

OWN_COMMITS_MAX: Final = 1_000  # of a patch; older ones are not read
# Together these keep the work for one patch near that of a single walk of `ancestry.py`.
_WALKS_MAX: Final = 200
_WALKED_COMMITS_MAX: Final = 10_000  # in each walk


class CommitLinks(NamedTuple):
    tree: bytes
    parents: tuple[bytes, ...]


class OwnCommits:
    """The commits of `head` that `tip`, the tip of the target branch, lacks.

    Its methods raise InvalidArgument for a broken history, and TooLarge for one that takes too much work.
    """

    def __init__(self, repository: Repository, tip: bytes, head: bytes) -> None:
        self._repository = repository
        self._tip = tip
        self._walks = 0
        self.head = head
        self.links: dict[bytes, CommitLinks] = {}  # by commit, each after its parents; `read` fills it

    async def read(self) -> OwnCommits:
        candidates = {}
        for commit in await commits_between(self._repository, self._tip, self.head, OWN_COMMITS_MAX):
            candidates[commit] = await read_links(self._repository, commit)
            await self._repository.chunks.yield_to_loop()
        # With equal or wrong dates, some candidates are commits of the target. None of those has a parent
        # that the target lacks.
        for commit in _parents_first(self.head, candidates):
            has_own_parent = any(parent in self.links for parent in candidates[commit].parents)
            if has_own_parent or not await self._is_ancestor(commit, self._tip):
                self.links[commit] = candidates[commit]
        return self

    async def merge_base(self) -> bytes | None:
        """Returns the merge base of the head and the target, or None unless there is exactly one."""
        all_parents = (parent for links in self.links.values() for parent in links.parents)
        shared = [parent for parent in dict.fromkeys(all_parents) if parent not in self.links]
        if not shared:
            return None
        newest = shared[0]
        for commit in shared[1:]:
            if await self._is_ancestor(newest, commit):
                newest = commit
        for commit in shared:
            if not await self._is_ancestor(commit, newest):
                return None
        # In a patch of more than OWN_COMMITS_MAX commits, `newest` may be one of those that were not read.
        return newest if await self._is_ancestor(newest, self._tip) else None

    async def _is_ancestor(self, old: bytes, new: bytes) -> bool:
        if old == new:
            return True
        self._walks += 1
        if self._walks > _WALKS_MAX:
            raise errors.TooLarge(
                f"the patch's history has too many merges with its target branch: the limit is {_WALKS_MAX} "
                "ancestry checks"
            )
        return await is_ancestor(self._repository, old, new, _WALKED_COMMITS_MAX)


async def read_links(repository: Repository, commit: bytes) -> CommitLinks:
    """Returns the tree and the parents of a commit, as git reads them."""
    content = await read_commit(repository, commit)
    if len(content) >= WHOLE_BYTES_MAX:  # further parents may follow
        raise errors.TooLarge(
            f"the commit {commit.decode()} is too large: it must be smaller than {WHOLE_BYTES_MAX} bytes"
        )
    first_line = content.partition(b"\n")[0]
    tree = first_line.removeprefix(b"tree ").lower()
    if not first_line.startswith(b"tree ") or not repository.object_format.is_id(tree):
        raise errors.InvalidArgument(f"the commit {commit.decode()} has no tree")
    return CommitLinks(tree, tuple(parent.hex().encode() for parent in parents(content)))


def _parents_first(head: bytes, commits: Mapping[bytes, CommitLinks]) -> Iterator[bytes]:
    """Yields `head` and its ancestors among `commits`, each after its parents, and first parents first."""
    seen = set()
    # Each entry is a commit, and whether its parents were yielded already.
    stack = [(head, False)]
    while stack:
        commit, are_parents_done = stack.pop()
        if are_parents_done:
            yield commit
        elif commit in commits and commit not in seen:
            seen.add(commit)
            stack.append((commit, True))
            stack += [(parent, False) for parent in reversed(commits[commit].parents)]


def first_of(commits: Mapping[bytes, CommitLinks], lower_heads: Sequence[bytes]) -> bytes | None:
    """Returns the first of `OwnCommits.links` that is no merge, and no part of a patch with one of the
    `lower_heads`.
    """
    of_lower_patches = set(lower_heads)
    for commit in reversed(list(commits)):
        if commit in of_lower_patches:
            of_lower_patches.update(commits[commit].parents)
    for commit, links in commits.items():
        if commit not in of_lower_patches and len(links.parents) <= 1:
            return commit
    return None
