"""Turns the pairs of a comparison into the steps of a rollback. It changes nothing.

Units and hard links follow the rules of `aspen snapshot restore` (`files/stored/restore.py`):

- A unit is one step. If it only lacks files or has other attributes, it is mended name by name, since a
  program may be using it.
- Names that were one inode become one inode again, and others are parted. No name outside the path changes.
"""

import errno
import os
import stat
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import Final, NamedTuple

from aspenfs.console.output import escape_bytes
from aspenfs.features.files.cli.undo.comparison import Comparison, Difference, Pair, has_header
from aspenfs.features.files.cli.undo.trees import (
    SET_IDS,
    Names,
    Signature,
    Stat,
    is_directory,
    is_file,
    is_within,
)

_MENDED_IN_PLACE: Final = Difference.NONE, Difference.ATTRIBUTES
_ONLY_WHOLE: Final = (
    "it has newer files, and a repository or database can only be rolled back as a whole: add --delete"
)
_IS_DIRECTORY: Final = "it is a directory now, which only --delete removes"


class Action(Enum):
    MAKE_DIRECTORY = auto()
    RENAME = auto()  # a newer name goes back to one that is missing
    RESET = auto()  # the live inode gets its former attributes
    REWRITE = auto()  # the live inode gets its former contents, and so keeps an owner who is not the user
    REPLACE = auto()  # a copy or a hard link takes the name
    REPLACE_DATABASE = auto()
    REPLACE_TREE = auto()  # or, if it is newer, delete it at once
    DELETE = auto()
    KEEP = auto()
    SKIP = auto()


_KEEPS_INODE: Final = Action.RENAME, Action.RESET, Action.REWRITE


class Step(NamedTuple):
    action: Action
    path: Names
    pairs: Sequence[Pair]  # the path's own, unless it is a unit
    source: Names = ()  # the live path of a rename
    reason: str = ""  # for SKIP
    other_names: Sequence[Names] = ()  # the hard links that change with an inode that is mended in place
    leaves_links: bool = False  # the replaced inode has names that the rollback does not change


class Copy(NamedTuple):
    """A live name whose inode stands for an old one, so that the other old names can link to it."""

    path: Names
    ino: int


class Plan:
    """The `steps` in their order, and what carrying them out needs to know."""

    def __init__(self, comparison: Comparison, top: Names, *, deletes: bool) -> None:
        self._comparison = comparison
        self._user = comparison.user
        self._deletes = deletes
        self.pairs = comparison.pairs(top)
        self.copies: dict[int, Copy] = {}  # by the old inode; a rollback adds those that it makes
        # By live inode, the number of its names that the path does not keep: they are elsewhere, or newer.
        self._other_names = Counter[int]()
        self._renames: dict[Names, Names] = {}  # from the missing path to the newer one
        self._mended_with = defaultdict[Names, list[Names]](list)  # the `other_names` of steps
        self._leaving_links = set[Names]()  # the paths of the steps with `leaves_links`
        self._units = self._whole_units()
        if deletes:
            self._find_renames()
        self._settle_links()
        self.steps = self._ordered(self._steps())

    @property
    def has_changes(self) -> bool:
        return any(step.action not in (Action.KEEP, Action.SKIP) for step in self.steps)

    def closed_directories(self) -> list[Pair]:
        """Returns the user's own directories that a chmod has closed even to that user."""
        enter = stat.S_IRUSR | stat.S_IXUSR
        return [
            pair
            for pair in self.pairs
            if isinstance(pair.error, PermissionError)
            and pair.old is not None
            and pair.live is not None
            and is_directory(pair.old)
            and is_directory(pair.live)
            and pair.live.st_uid == self._user.uid
            and pair.old.st_mode & enter == enter != pair.live.st_mode & enter
        ]

    # --- units ---

    def _whole_units(self) -> dict[Names, list[Pair]]:
        """Returns the pairs of each unit that needs one step. The pairs of the others lose their unit."""
        units = defaultdict[Names, list[Pair]](list)
        for pair in self.pairs:
            if pair.unit is not None:
                units[pair.unit].append(pair)
        for path, pairs in list(units.items()):
            is_present = is_directory(pairs[0].live)
            harmless = (*_MENDED_IN_PLACE, Difference.MISSING) if is_present else _MENDED_IN_PLACE
            if all(pair.difference in harmless and not pair.error for pair in pairs):
                del units[path]
                for pair in pairs:
                    pair.unit = None
            else:
                for pair in pairs:
                    self._prepare_for_stage(pair, is_tree=is_directory(pairs[0].old))
        return units

    def _prepare_for_stage(self, pair: Pair, *, is_tree: bool) -> None:
        """Marks a file of a unit for copying, unless its live inode can be part of the result as it is."""
        if pair.live is None or is_directory(pair.live) or pair.difference not in _MENDED_IN_PLACE:
            return
        # Linux lets a user link only such files (fs.protected_hardlinks).
        may_link = self._user.owns(pair.live.st_uid) or self._may_rewrite(pair)
        if pair.difference is Difference.ATTRIBUTES or (is_tree and not may_link):
            pair.difference = Difference.CONTENTS

    # --- renames ---

    def _find_renames(self) -> None:
        """Finds what was only renamed. Renaming it back keeps its owners, and needs no room in a quota."""
        newer = defaultdict[object, list[int]](list)  # positions in `pairs`, by what a rename does not change
        for position, pair in enumerate(self.pairs):
            if pair.live and pair.difference is Difference.NEWER and self._can_be_renamed(pair, pair.live):
                newer[Signature.of(pair.live)._replace(ctime_ns=0)].append(position)
        moved = set[Names]()  # the newer paths that go with a rename
        for position, pair in enumerate(self.pairs):
            if pair.old and pair.difference is Difference.MISSING and self._can_be_renamed(pair, pair.old):
                for candidate in newer.get(Signature.of(pair.old)._replace(ctime_ns=0), ()):
                    sources = self._subtree(candidate)
                    is_free = moved.isdisjoint(source.path for source in sources)
                    if is_free and self._rename_if_same(self._subtree(position), sources):
                        moved.update(source.path for source in sources)
                        break
        self.pairs = [pair for pair in self.pairs if pair.path not in moved]
        for path in moved & self._units.keys():
            del self._units[path]

    def _can_be_renamed(self, pair: Pair, info: Stat) -> bool:
        if is_directory(info):
            # `mv` copies a directory across a quota's border, and an empty copy looks like the original.
            return pair.unit in (None, pair.path) and info.st_size > 0 and not pair.is_leftover
        return pair.unit is None and info.st_nlink == 1

    def _subtree(self, position: int) -> list[Pair]:
        top = self.pairs[position].path
        end = position + 1
        while end < len(self.pairs) and is_within(self.pairs[end].path, top):
            end += 1
        return self.pairs[position:end]

    def _rename_if_same(self, missing: list[Pair], newer: list[Pair]) -> bool:
        """Plans a rename if the newer names are the missing ones, and nothing below has changed."""
        top = missing[0]
        source = newer[0]
        old_below = [(pair.path[len(top.path) :], pair.old and Signature.of(pair.old)) for pair in missing]
        live_below = [
            (pair.path[len(source.path) :], pair.live and Signature.of(pair.live)) for pair in newer
        ]
        if old_below[1:] != live_below[1:] or top.error or source.error:
            return False
        with suppress(OSError):
            if (
                self._comparison.difference(Pair(top.path, top.old, source.live), source.path)
                is Difference.NONE
            ):
                self._renames[top.path] = source.path
                for pair, moved in zip(missing, newer, strict=True):
                    self._units.pop(pair.path, None)
                    pair.live = moved.live
                    pair.difference = Difference.NONE
                    pair.unit = pair.error = None
                return True
        return False

    # --- hard links ---

    def _settle_links(self) -> None:
        """Chooses the live inode that stays for each old one, if any can, and has the others replaced."""
        taken = set[int]()  # the live inodes that stay
        for old_ino, pairs in self._group_by_old_inode().items():
            names = Counter(pair.live.st_ino for pair in pairs if pair.live)
            shared = {ino for ino, count in names.items() if self._other_names[ino] > count}
            copy = self._staying(pairs, taken, shared)
            if copy is not None:
                self.copies[old_ino] = copy
                taken.add(copy.ino)
            for pair in pairs:
                assert pair.live is not None
                if copy is None or pair.live.st_ino != copy.ino:
                    pair.difference = Difference.CONTENTS
                    if pair.live.st_ino in shared:
                        self._leaving_links.add(pair.path)
                elif pair.path != copy.path and pair.difference is not Difference.NONE:
                    pair.difference = Difference.NONE
                    self._mended_with[copy.path].append(pair.path)

    def _group_by_old_inode(self) -> dict[int, list[Pair]]:
        """Returns the pairs that are no directory on either side, and counts `_other_names`."""
        groups = defaultdict[int, list[Pair]](list)
        for pair in self.pairs:
            if pair.live is None or is_directory(pair.live):
                continue
            self._other_names.setdefault(pair.live.st_ino, pair.live.st_nlink)
            if pair.old is not None and not is_directory(pair.old) and not pair.error:
                groups[pair.old.st_ino].append(pair)
            elif self._deletes or pair.is_leftover:
                self._other_names[pair.live.st_ino] -= 1
        return groups

    def _staying(self, pairs: list[Pair], taken: set[int], shared: set[int]) -> Copy | None:
        """Returns the name of an old inode whose live inode is right, or can be mended in place.

        The `shared` inodes have further names than `pairs`, which mending would change too.
        """
        for pair in sorted(pairs, key=lambda pair: pair.difference.value):
            assert pair.live is not None
            ino = pair.live.st_ino
            can_be_mended = pair.difference is Difference.ATTRIBUTES or self._needs_rewrite(pair)
            is_usable = pair.difference is Difference.NONE or (can_be_mended and ino not in shared)
            if is_usable and ino not in taken:
                return Copy(pair.path, ino)
        return None

    def _needs_rewrite(self, pair: Pair) -> bool:
        """Whether only a write in place brings a file back with its owner. That is unsafe for a database."""
        if pair.old is None or pair.live is None or not is_file(pair.old) or pair.unit is not None:
            return False
        live = self._comparison.live
        with suppress(OSError):
            can_make = self._user.owns(pair.old.st_uid) and self._user.can_give(
                pair.old.st_gid, pair.given_gid
            )
            can_replace = can_make and (live.may(pair.path[:-1], os.W_OK) or self._owns_parent(pair))
            has_same_rights = Signature.of(pair.old).rights == Signature.of(pair.live).rights
            return (
                not can_replace
                and has_same_rights
                and self._may_rewrite(pair)
                and not any(has_header(tree, pair.path) for tree in (live, self._comparison.old))
            )
        return False

    def _owns_parent(self, pair: Pair) -> bool:
        parent = self._comparison.live.stat(pair.path[:-1])
        return parent is not None and self._user.owns(parent.st_uid)

    def _may_rewrite(self, pair: Pair) -> bool:
        with suppress(OSError):
            is_plain = pair.live and is_file(pair.live) and not pair.live.st_mode & SET_IDS
            return bool(is_plain) and self._comparison.live.may(pair.path, os.R_OK | os.W_OK)
        return False

    # --- steps ---

    def _steps(self) -> Iterable[Step]:
        for path, pairs in self._units.items():
            yield self._unit_step(path, pairs)
        for pair in self.pairs:
            if pair.unit is None and (action := self._action(pair)):
                reason = reason_of(pair.error) if pair.error else ""
                source = self._renames.get(pair.path, ())
                other_names = self._mended_with.get(pair.path, ())
                leaves_links = pair.path in self._leaving_links
                yield Step(action, pair.path, [pair], source, reason, other_names, leaves_links)

    def _unit_step(self, path: Names, pairs: list[Pair]) -> Step:
        top = pairs[0]
        is_tree = is_directory(top.old) or is_directory(top.live) or top.is_leftover
        may_delete = self._deletes or top.is_leftover
        if all(pair.old is None for pair in pairs) and not may_delete:
            return Step(Action.KEEP, path, pairs)
        if broken := next((pair for pair in pairs if pair.error), None):
            assert broken.error is not None
            return Step(Action.SKIP, path, pairs, reason=about(broken, path, reason_of(broken.error)))
        if is_directory(top.live) and not may_delete:
            if not is_directory(top.old):
                return Step(Action.SKIP, path, pairs, reason=_IS_DIRECTORY)
            if any(pair.old is None for pair in pairs):
                return Step(Action.SKIP, path, pairs, reason=_ONLY_WHOLE)
        return Step(Action.REPLACE_TREE if is_tree else Action.REPLACE_DATABASE, path, pairs)

    def _action(self, pair: Pair) -> Action | None:
        if pair.old is None and not self._deletes:
            return Action.KEEP
        if pair.error:
            return Action.SKIP
        if pair.path in self._renames:
            return Action.RENAME
        if pair.old is None:
            return Action.DELETE
        if pair.difference is Difference.NONE:
            return None
        if pair.difference is Difference.ATTRIBUTES:
            return Action.RESET
        if is_directory(pair.old):
            return Action.MAKE_DIRECTORY
        stays = pair.live and self.copies.get(pair.old.st_ino) == Copy(pair.path, pair.live.st_ino)
        return Action.REWRITE if stays else Action.REPLACE

    def _ordered(self, steps: Iterable[Step]) -> list[Step]:
        """Drafts go first, to make room. Newer names go last, and those in a directory before it."""
        leftovers = list[Step]()
        places = list[Step]()  # later steps need these directories, or link to these files
        files = list[Step]()
        deletions = list[Step]()
        for step in sorted(steps, key=lambda step: step.path):
            top = step.pairs[0]
            if top.is_leftover:
                leftovers.append(step)
            elif all(pair.old is None for pair in step.pairs) and step.action is not Action.KEEP:
                deletions.append(step)
            elif step.action in _KEEPS_INODE or (is_directory(top.old) and top.unit is None):
                places.append(step)
            else:
                files.append(step)
        return leftovers + places + files + deletions[::-1]


def reason_of(error: OSError) -> str:
    if error.errno == errno.ENODATA:
        return "the history no longer has the contents of that version"
    return error.strerror or str(error)


def about(pair: Pair, unit: Names, reason: str) -> str:
    """Returns why a unit is skipped, given the reason for one of its names."""
    if pair.path == unit:
        return reason
    name = escape_bytes(b"/".join(pair.path[len(unit) :] or pair.path[-1:]))
    return f"it can only be rolled back as a whole, and {name} cannot be rolled back: {reason}"
