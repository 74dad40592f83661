"""Pairs the names of a moment, the *old* ones, with the *live* ones, and finds how each pair differs.

It also finds the *units*, which return whole or not at all (`files/core/units.py`).
"""

import errno
import os
import stat
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.files.cli.undo.attributes import Attributes, User
from aspenfs.features.files.cli.undo.drafts import draft_prefix, is_draft
from aspenfs.features.files.cli.undo.trees import (
    Names,
    Signature,
    Stat,
    Tree,
    data_ranges,
    first_difference,
    is_directory,
    is_file,
)
from aspenfs.features.files.core import units
from aspenfs.limits import NAME_BYTES_MAX

_HIDDEN: Final = "the export does not show all of it at that time"

_Listing = Mapping[bytes, Stat]


class Difference(Enum):
    NONE = auto()
    ATTRIBUTES = auto()
    CONTENTS = auto()  # or anything else that only a new inode can mend
    TYPE = auto()  # one of the two is a directory
    MISSING = auto()
    NEWER = auto()


@dataclass(slots=True)
class Pair:
    path: Names
    old: Stat | None
    live: Stat | None
    given_gid: int | None = None  # the group that its directory gives to new inodes
    unit: Names | None = None  # the outermost one; of a journal, its database
    difference: Difference = Difference.NONE
    error: OSError | None = None  # it has kept the pair, or the names below it, from being compared
    live_names: frozenset[bytes] = frozenset()  # of a directory in a unit

    @property
    def is_leftover(self) -> bool:
        """Whether it is, or is in, a draft that an interrupted rollback has left."""
        return bool(self.unit) and is_draft((self.unit or ())[-1])


class Comparison:
    """Compares two trees for one user. `on_progress` gets the number of names that were compared."""

    def __init__(self, old: Tree, live: Tree, user: User, on_progress: Callable[[int], None]) -> None:
        self.old = old
        self.live = live
        self.user = user
        self._on_progress = on_progress
        self._count = 0

    def pairs(self, top: Names) -> list[Pair]:
        """Returns the pairs at and below `top`, each directory before its names. Raises Failure.

        Files that are unchanged are left out, unless they have several names or are in a unit.
        """
        self._refuse_hidden(top)
        found = self._missing_above(top)
        waiting = self._top_pairs(top)[::-1]
        while waiting:
            pair = waiting.pop()
            try:
                if self.user.is_mapped:
                    self._reveal_owners(pair)
                pair.difference = self.difference(pair, pair.path)
                if is_directory(pair.old) or is_directory(pair.live):
                    waiting += reversed(self._children(pair))
            except OSError as error:
                pair.error = error
            if _matters(pair):
                found.append(pair)
            self._count += 1
            self._on_progress(self._count)
        return found

    # --- the top ---

    def _refuse_hidden(self, top: Names) -> None:
        if self.old.stat(top) is None:
            above = (self.old.stat(top[:length]) for length in reversed(range(len(top))))
            if _is_above_export(next(filter(None, above))):
                raise Failure(
                    f"{_shown(top)}: {_HIDDEN}", advice="run this command on a member", name="NotFound"
                )

    def _missing_above(self, top: Names) -> list[Pair]:
        """Returns the directories that must be made before the top can return."""
        missing = []
        for length in range(1, len(top)) if self.old.stat(top) else ():
            path = top[:length]
            live = self.live.stat(path)
            if live is None:
                old = self.old.with_true_owner(path, self.old.stat(path))
                missing.append(Pair(path, old, None, self._given_gid(path), difference=Difference.MISSING))
            elif not is_directory(live):
                raise Failure(
                    f"{_shown(path)} is no longer a directory", advice="roll that path back", name="Conflict"
                )
        return missing

    def _given_gid(self, path: Names) -> int | None:
        return _gid_from(self.live.stat(path[:-1]) or self.old.stat(path[:-1]))

    def _top_pairs(self, top: Names) -> list[Pair]:
        """Returns the top's pair, with its journals, and the drafts that it has left beside itself."""
        if not top:
            return [Pair(top, self.old.stat(top), self.live.stat(top))]
        above = top[:-1]
        name = top[-1]
        self._refuse_part_of_unit(top)
        family = [name, *(name + suffix for suffix in units.JOURNALS)]
        drafts = []
        with suppress(OSError):  # the directory is gone, or can only be passed
            prefixes = tuple(map(draft_prefix, family))
            drafts = [other for other in self.live.names(above) if other.startswith(prefixes)]
        old = _stats(self.old, above, family)
        live = _stats(self.live, above, family + drafts)
        pairs = self._paired(above, old, live, self._given_gid(top), None)
        return [pair for pair in pairs if top in (pair.path, pair.unit) or pair.is_leftover]

    def _refuse_part_of_unit(self, top: Names) -> None:
        """A single file of a repository, such as .git/config, may be restored alone."""
        unit: Names = ()
        info = self.old.stat(top) or self.live.stat(top)
        if not is_directory(info):
            database = (*top[:-1], units.database_of(top[-1]))
            if database != top and has_header(self.live, database):
                unit = database
        elif not _is_unit(self.old, top):
            above = (top[:length] for length in range(1, len(top)))
            unit = next((path for path in above if _is_unit(self.live, path)), ())
        if unit:
            raise Failure(
                f"{_shown(top)} is part of {_shown(unit)}, which can only be rolled back as a whole",
                advice="roll that back, or copy the part out of .snapshots/~TIME/",
                name="InvalidArgument",
            )

    # --- directories ---

    def _children(self, pair: Pair) -> list[Pair]:
        if pair.difference is Difference.TYPE and pair.unit is None:
            pair.unit = pair.path
        old = self.old.listing(pair.path) if is_directory(pair.old) else {}
        live = self.live.listing(pair.path) if is_directory(pair.live) else {}
        if _is_above_export(pair.old) and live.keys() - old.keys():
            raise OSError(errno.EACCES, _HIDDEN)
        is_top_of_files = pair.path in ((), (b"files",))  # which is no unit, since nothing can replace it
        is_unit = not is_top_of_files and (units.is_unit(old.get) or units.is_unit(live.get))
        if is_unit and pair.unit is None:
            pair.unit = pair.path
        if pair.unit is not None:
            pair.live_names = frozenset(live)
        directory = pair.live if is_directory(pair.live) else pair.old
        return self._paired(pair.path, old, live, _gid_from(directory), pair.unit)

    def _paired(
        self, above: Names, old: _Listing, live: _Listing, given_gid: int | None, unit: Names | None
    ) -> list[Pair]:
        names = sorted(live.keys() | {name for name in old if not is_draft(name)})
        pairs = {name: Pair((*above, name), old.get(name), live.get(name), given_gid, unit) for name in names}
        for name, pair in pairs.items():
            if is_draft(name) and not pair.is_leftover:
                pair.old = None
                pair.unit = pair.path
            elif unit is None and (database := units.database_of(name)) != name and pair.unit is None:
                family = [pairs.get(database + suffix) for suffix in (b"", *units.JOURNALS)]
                self._join_database((*above, database), [member for member in family if member])
        return list(pairs.values())

    def _join_database(self, database: Names, family: list[Pair]) -> None:
        if any(is_directory(pair.old) or is_directory(pair.live) for pair in family):
            return
        if any(has_header(tree, pair.path) for pair in family for tree in (self.live, self.old)):
            for pair in family:
                pair.unit = database

    # --- one pair ---

    def _reveal_owners(self, pair: Pair) -> None:
        """Asks the member who owns a name that a step may change. That is too slow for all the others."""
        old = pair.old
        live = pair.live
        if old is None or live is None or pair.unit is not None or Signature.of(old) != Signature.of(live):
            pair.old = self.old.with_true_owner(pair.path, old)
            pair.live = self.live.with_true_owner(pair.path, live)

    def difference(self, pair: Pair, live_path: Names) -> Difference:
        """Compares the old inode of a pair with its live one, which has the name `live_path`."""
        old = pair.old
        live = pair.live
        if old is None or live is None:
            return Difference.NEWER if old is None else Difference.MISSING
        if live.st_dev != old.st_dev:
            raise OSError(errno.EXDEV, "another file system is mounted on it")
        if Signature.of(old) == Signature.of(live):
            return Difference.NONE
        if is_directory(old) != is_directory(live):
            return Difference.TYPE
        if _is_above_export(old):  # its attributes are made up
            return Difference.NONE
        if not is_directory(old) and not self._has_same_contents(pair.path, old, live_path, live):
            return Difference.CONTENTS
        former = Attributes.at(self.old, pair.path)
        present = Attributes.at(self.live, live_path)
        if not self.user.owns(live.st_uid):
            former = former._replace(mtime_ns=present.mtime_ns)  # only an owner can set it
        if present.is_like(former) or present.is_like(self.user.nearest(former, live.st_gid)):
            return Difference.NONE
        needs_new_owner = not self.user.owns(live.st_uid) and old.st_uid != live.st_uid
        return Difference.CONTENTS if needs_new_owner and not is_directory(old) else Difference.ATTRIBUTES

    def _has_same_contents(self, old_path: Names, old: Stat, live_path: Names, live: Stat) -> bool:
        if stat.S_IFMT(old.st_mode) != stat.S_IFMT(live.st_mode) or old.st_size != live.st_size:
            return False
        if stat.S_ISLNK(old.st_mode):
            return self.old.target(old_path) == self.live.target(live_path)
        if not is_file(old):
            return Attributes.at(self.old, old_path).rdev == live.st_rdev
        try:
            with self.old.open(old_path) as version, self.live.open(live_path) as file:
                return _has_same_bytes(version, file)
        except PermissionError:  # it is a colleague's, or has had a `chmod 000`
            return old.st_mtime_ns == live.st_mtime_ns
        except OSError as error:
            if error.errno in (errno.ENODATA, errno.EIO):  # the version is forgotten, or the file damaged
                return False
            raise


def has_header(tree: Tree, path: Names) -> bool:
    """Whether a file begins as a database or its journal does."""
    with suppress(OSError):
        if is_file(tree.stat(path)):
            with tree.open(path) as file:
                return bool(units.HEADER.match(os.read(file, units.HEADER_BYTES)))
    return False


def _has_same_bytes(one: int, other: int) -> bool:
    size = os.fstat(one).st_size
    return (
        list(data_ranges(one)) == list(data_ranges(other)) and first_difference(one, other, 0, size) == size
    )


def _matters(pair: Pair) -> bool:
    if pair.difference is not Difference.NONE or pair.error or pair.unit is not None:
        return True
    assert pair.old is not None
    assert pair.live is not None
    return is_directory(pair.old) or pair.old.st_nlink > 1 or pair.live.st_nlink > 1


def _is_above_export(info: Stat | None) -> bool:
    """Whether a directory only leads to an export's paths. A name that it lacks may have existed then."""
    return info is not None and is_directory(info) and info.st_nlink == 1


def _gid_from(directory: Stat | None) -> int | None:
    return directory.st_gid if directory and directory.st_mode & stat.S_ISGID else None


def _stats(tree: Tree, above: Names, names: Iterable[bytes]) -> _Listing:
    found = {}
    for name in names:
        if len(name) <= NAME_BYTES_MAX and (info := tree.stat((*above, name))):
            found[name] = info
    return found


def _is_unit(tree: Tree, path: Names) -> bool:
    with suppress(PermissionError):
        return units.is_unit(lambda name: tree.stat((*path, name)))
    return False


def _shown(path: Names) -> str:
    return escape_bytes(b"/".join(path))
