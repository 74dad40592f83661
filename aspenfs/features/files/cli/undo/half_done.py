"""Finds whether a removal or an overwrite had already begun at a moment.

An `rm -r` or a `cp` can last past the end of a minute, and the last recorded state then has half of it.
Moments do not record who has changed what, so this judges by the states before. It errs towards suspicion,
which costs the user one more command.
"""

import errno
from collections.abc import Iterator
from typing import Final, NamedTuple

from aspenfs.features.files.cli.undo.listing import Change, Turn
from aspenfs.features.files.cli.undo.moments import History
from aspenfs.features.files.cli.undo.trees import (
    Names,
    Signature,
    Stat,
    Tree,
    first_difference,
    has_only_zeros,
    is_directory,
    is_file,
)
from aspenfs.limits import KIB

_PAUSE_S: Final = 300  # between two parts of one mistake, as when `rm` waits for an answer
_ONE_WRITE_BYTES: Final = 4 * KIB  # a file up to this size is not overwritten in place in several steps
_SAMPLE_BYTES: Final = 64 * KIB  # of each end of a growing file, which may have thousands of versions
_UNREADABLE: Final = errno.EACCES, errno.ENODATA, errno.EIO  # a version that is closed or forgotten


def moment_before_mistake(history: History, last: Turn, earlier: Iterator[Turn]) -> int:
    """Returns the moment before a mistake that was under way at the turn `last`, or else that turn's own.

    The first change of `last` is that of the path itself. `earlier` yields the other turns, the newest first.
    """
    top, before, _ = last.changes[0]
    with history.live() as live:
        ended_s = last.next_moment if last.next_moment <= history.newest() else _changed_s(live, top)
        if is_directory(before):
            return _before_removal(top, last.moment, ended_s, earlier)
        now = live.stat(top)
        if before is None or now is None or not is_file(before) or not is_file(now):
            return last.moment
        return _Overwrite(history, live, top, now).moment_before(last, ended_s, earlier)


def _changed_s(live: Tree, top: Names) -> int:
    """Returns when a path has last changed or lost its name, by the cluster's clock."""
    infos = (live.stat(top[:length]) for length in range(len(top), -1, -1))
    return int(next(filter(None, infos)).st_ctime)


# --- folders ---


def _before_removal(top: Names, moment: int, later_s: int, earlier: Iterator[Turn]) -> int:
    """Goes back for as long as the folder has lost names. Colleagues may have worked in it meanwhile."""
    for turn in earlier:
        first = turn.changes[0]
        has_come = first.path == top and not is_directory(first.before)
        if has_come or later_s - turn.next_moment > _PAUSE_S:
            break
        if _has_removal(turn.changes):
            moment = turn.moment
            later_s = turn.next_moment
    return moment


def _has_removal(changes: list[Change]) -> bool:
    """Whether a name has gone, other than by a rename within the folder."""
    arrived = {_identity(change.after) for change in changes if change.after}
    return any(before and not after and _identity(before) not in arrived for _, before, after in changes)


def _identity(info: Stat) -> Signature:
    """Returns what neither a rename nor a rollback changes."""
    return Signature.of(info)._replace(ctime_ns=0)


# --- files ---


class _Version(NamedTuple):
    moment: int
    size: int  # without the zeros after `new_bytes`, since some programs set the size before they write
    new_bytes: int  # up to this offset it has the present contents

    @property
    def is_beginning(self) -> bool:
        return self.new_bytes == self.size


class _Overwrite:
    """Tests the versions of a file for being the steps of one writer towards the present file, `now`.

    In each step the file has the present contents up to some offset. There it either ends, as after `>`, or
    goes on as it did before, as after `dd conv=notrunc`.
    """

    def __init__(self, history: History, live: Tree, path: Names, now: Stat) -> None:
        self._history = history
        self._live = live
        self._path = path
        self._now = now

    def moment_before(self, last: Turn, later_s: int, earlier: Iterator[Turn]) -> int:
        """Returns the moment of the version that those steps have overwritten, or else that of `last`.

        So a file that has only grown keeps its last state, and so does one that was saved twice. `later_s`
        is the time of the last step.
        """
        whole_moment = last.moment
        later = self._version(last)
        if later.is_beginning and later.size == self._now.st_size:  # only its attributes have changed
            return whole_moment
        has_paused = False
        for turn in earlier if _may_be_step(later) else ():
            path, before, _ = turn.changes[0]
            # The undo of a rollback would look like a step, if the mistake has cut the file short.
            is_rolled_back = before is not None and _identity(before) == _identity(self._now)
            if path != self._path or is_rolled_back:
                break
            has_paused = has_paused or later_s - turn.next_moment > _PAUSE_S
            later_s = turn.next_moment
            size = _size(before)
            if later.is_beginning and size <= later.size and self._has_grown_from(turn.moment, size):
                later = _Version(turn.moment, size, size)
                continue
            # A pause parts two acts, such as a save and an append. But after `>` has emptied a file, its
            # program may print nothing, or only a heading, for hours.
            was_emptied = later.is_beginning and 2 * later.size < size
            if has_paused and not was_emptied:
                break
            if not later.is_beginning and not self._has_same_rest(turn.moment, size, later):
                break
            version = self._version(turn)
            if later.is_beginning or version.new_bytes < later.new_bytes:
                whole_moment = turn.moment
            was_truncated = version.size > later.size
            if was_truncated or not _may_be_step(version):
                break
            later = version
        return whole_moment

    def _version(self, turn: Turn) -> _Version:
        size = _size(turn.changes[0].before)
        new_bytes = self._new_until(turn.moment, 0, min(size, self._now.st_size))
        if new_bytes < size and self._is_blank_from(turn.moment, new_bytes):
            size = new_bytes
        return _Version(turn.moment, size, new_bytes)

    def _is_blank_from(self, moment: int, start: int) -> bool:
        try:
            with self._history.tree(moment) as tree, tree.open(self._path) as file:
                return has_only_zeros(file, start)
        except OSError as error:
            if error.errno not in _UNREADABLE:
                raise
            return False

    def _has_grown_from(self, moment: int, size: int) -> bool:
        sample_bytes = min(size, _SAMPLE_BYTES)
        has_same_start = self._new_until(moment, 0, sample_bytes) == sample_bytes
        return has_same_start and self._new_until(moment, size - sample_bytes, size) == size

    def _has_same_rest(self, moment: int, size: int, later: _Version) -> bool:
        with self._history.tree(moment) as tree, self._history.tree(later.moment) as later_tree:
            return (
                size == later.size and self._first_difference(tree, later_tree, later.new_bytes, size) == size
            )

    def _new_until(self, moment: int, start: int, end: int) -> int:
        with self._history.tree(moment) as tree:
            return self._first_difference(tree, self._live, start, end)

    def _first_difference(self, tree: Tree, other_tree: Tree, start: int, end: int) -> int:
        """A version that is forgotten, or that the user may not read, differs at once."""
        if start >= end:
            return end
        try:
            with tree.open(self._path) as one, other_tree.open(self._path) as other:
                return first_difference(one, other, start, end)
        except OSError as error:
            if error.errno not in _UNREADABLE:
                raise
            return start


def _may_be_step(version: _Version) -> bool:
    return version.is_beginning or (version.new_bytes > 0 and version.size > _ONE_WRITE_BYTES)


def _size(info: Stat | None) -> int:
    """A path without a file counts as an empty one, since some programs remove a file to write it anew."""
    return info.st_size if info is not None and is_file(info) else 0
