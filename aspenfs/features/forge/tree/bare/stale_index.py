"""Finds the files that a checkout can leave behind because its index has missed other checkouts.

Git deletes only what its index lists, and each user has their own on each host (`work_files.py`). So a file
stays if another user or host has checked it out into the same work tree, and it was deleted since. The reflog
has the commits that they can have checked out. Only the work tree shows whether they did.
"""

import re
from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import chain, islice
from typing import Final

from aspenfs import errors
from aspenfs.features.forge.core.branch_protection import symbolic_ref_chain
from aspenfs.features.forge.core.git_runner import GitRunner
from aspenfs.features.forge.core.history import GitHistory
from aspenfs.features.forge.core.names import HEADS, TAGS
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.trial_merge import EMPTY_TREE

CHECKOUT: Final = b"CHECKOUT"  # the reflog's name for the detached HEAD of a work tree
_VALUES_MAX: Final = 2_000  # of the reflog, and of the present refs: the checkout waits meanwhile
_ENTRIES_MAX: Final = 200_000  # that differ; trees that name one subtree many times can have billions
_SKEW_NS: Final = 60 * 1_000_000_000  # by which a change's time may precede its arrival on this host
_ROOT_TREE: Final = re.compile(rb"TREE.{4}\0\d+ \d+\n(.{20})", re.DOTALL)  # gitformat-index(5), "Cache tree"


def _tree_of(index: bytes) -> bytes:
    """Returns the id of an index's tree, or nothing if an entry has changed since git computed that."""
    return root[1].hex().encode() if (root := _ROOT_TREE.search(index)) else b""


class MissedCheckouts:
    def __init__(self, repository: Repository, git: GitRunner) -> None:
        self._repository = repository
        self._history = GitHistory(repository, git)

    async def files(
        self, index: bytes, former: bytes, base: bytes, since_ns: int
    ) -> Mapping[bytes, set[bytes]]:
        """Returns the blobs, by path, of the commits since `since_ns` whose paths are in neither index.

        The `former` index matched the commit `base` then.
        """
        refs, tree = self._repository.refs, _tree_of(index)
        if not tree:
            return {}
        values, defaults = self._values_since(base, since_ns)
        missed = await self._trees(values)
        if all(one == tree for _, one in missed):
            return {}
        if not (sources := {name for name, one in missed if one == tree}):
            names = islice(chain(defaults, refs.below(HEADS), refs.below(TAGS)), _VALUES_MAX)
            sources = {name for name, one in await self._trees([(one, one) for one in names]) if one == tree}
        if not sources and former and not _tree_of(former):
            return {}  # staged changes are being committed
        deployed = {CHECKOUT, *sources, *defaults}
        others = [one for name, one in missed if name in deployed or name.startswith(TAGS)]
        found = await self._only_in(others, tree)
        with suppress(errors.NotFound):
            for path in await self._only_in([_tree_of(former)], tree) if found else ():
                found.pop(path, None)
        return found

    def _values_since(self, base: bytes, since_ns: int) -> tuple[list[tuple[bytes, bytes]], set[bytes]]:
        """Returns the values that HEAD and each changed ref have had, and the refs that HEAD has named."""
        values, defaults = [], set(symbolic_ref_chain(self._repository, b"HEAD"))
        if (head := self._history.ref(b"HEAD")) and head != base:
            values.append((b"HEAD", head))
        for entry in islice(chain.from_iterable(reflog.pages(self._repository)), _VALUES_MAX):
            name, old, new = entry.change
            if entry.time_ns <= since_ns - (0 if new == base else _SKEW_NS):
                break
            if name == b"HEAD":
                defaults.update(one.removeprefix(SYMBOLIC) for one in (old, new) if one)
            if new:
                values.append((name, new.removeprefix(SYMBOLIC)))
            if old and old != base:
                values.append((name, old.removeprefix(SYMBOLIC)))
        return list(dict.fromkeys(values)), defaults

    async def _trees(self, values: Iterable[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
        found = []
        for name, revision in values:
            with suppress(errors.NotFound, errors.TooLarge):  # it was collected, or is no commit
                found.append((name, (await self._history.resolve(revision)).tree))
            await self._repository.chunks.yield_to_loop()
        return found

    async def _only_in(self, others: list[bytes], tree: bytes) -> dict[bytes, set[bytes]]:
        found: dict[bytes, set[bytes]] = {}
        waiting, seen = [(b"", one, tree) for one in reversed(others)], set[tuple[bytes, bytes]]()
        while waiting and len(seen) < _ENTRIES_MAX:
            above, other, own = waiting.pop()
            present = await self._history.entries(own)
            for name, entry in (await self._history.entries(other)).items():
                path, kept = above + name, present.get(name)
                if entry == kept or (path, entry.id) in seen:
                    continue
                seen.add((path, entry.id))
                if entry.is_directory and (kept is None or kept.is_directory):
                    waiting.append((path + b"/", entry.id, kept.id if kept else EMPTY_TREE))
                elif kept is None and not entry.is_submodule:
                    found.setdefault(path, set()).add(entry.id)
            await self._repository.chunks.yield_to_loop()
        return found
