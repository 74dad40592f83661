"""What the rollbacks of keys and of secrets share: their outcomes, and which names one removal has taken."""

from collections.abc import Sequence
from typing import Final, NamedTuple, TypedDict

from aspenfs import errors
from aspenfs.formats.editor_names import VIM_PROBE, Use, pattern_for
from aspenfs.stored.actions import SKIPPED

# These two outcomes add to RESTORED, UNCHANGED and SKIPPED of `actions.py`.
NOT_KEPT = "not kept"
FAILED = "failed"
NO_FORMER: Final = "it has no earlier value"
TOO_OLD: Final = "its oldest known value is newer than that time"
CREATED_LATER: Final = "it did not exist at that time, and stays"
CHANGED_MEANWHILE: Final = "it was changed meanwhile"
CHANGED_LATER: Final = "it was changed again later, so nothing was undone"
NO_SUCH_CHANGE: Final = "its history has no such change"
_SCRATCH: Final = pattern_for(Use.SCRATCH)
_PAUSE_NS_MAX: Final = 2 * 10**9  # between two deletions of one removal


class Discarded(TypedDict):
    """Another writer's change that a rollback replaces, and the `command` that brings it back."""

    writer: str
    command: str | None  # None in a dry run that cannot know it yet


class Outcome(NamedTuple):
    """What a rollback has done with one name, or would do. `source` is the revision or version whose value it
    has taken, which dates from `source_ns`. `written` is the new one. Each is 0 if there is none.

    `reopen` has the commands that admit readers who may be locked out now. `finish` is the command that
    restores a name which a folder's rollback has left out, and `remove` the one that deletes newer keys.
    """

    name: bytes
    action: str
    note: str = ""
    source: int = 0
    source_ns: int = 0
    written: int = 0
    reopen: Sequence[str] = ()
    finish: str = ""
    remove: str = ""
    discarded: Sequence[Discarded] = ()


class Span(NamedTuple):
    """The revisions, versions or times of one change. Both ends belong to it."""

    first: int
    last: int

    def covers(self, number: int) -> bool:
        return self.first <= number <= self.last


class Deleted(NamedTuple):
    """A deleted name. `deleted` and `written` are both revisions or both times. `time_ns` may be 0."""

    deleted: int
    written: int
    time_ns: int
    name: bytes


def last_removal(deleted: Sequence[Deleted]) -> set[bytes]:
    """Returns the names of a folder's last removal. `rm -r` deletes them one by one, so these are the last
    deletions with neither a write nor a pause between them.
    """
    last_write = max((deletion.written for deletion in deleted), default=0)
    names = set[bytes]()
    next_ns = 0
    for deletion in sorted(deleted, reverse=True):
        if names and (deletion.deleted <= last_write or deletion.time_ns < next_ns - _PAUSE_NS_MAX):
            break
        names.add(deletion.name)
        next_ns = deletion.time_ns
    return names


def is_scratch(name: bytes) -> bool:
    """Whether a name is that of an editor's swap file or backup, which does not return with its folder."""
    return _SCRATCH.fullmatch(name.rpartition(b"/")[2]) is not None


def deleted_earlier(name: bytes, finish: str = "") -> Outcome | None:
    """Returns the outcome for a name outside the last removal, or None for Vim's test of a directory."""
    note = "it was deleted before the others; name it to restore it"
    return None if is_probe(name) else Outcome(name, SKIPPED, note, finish=finish)


def is_probe(name: bytes) -> bool:
    """Whether a name is that of the file with which Vim tests a directory."""
    return name.endswith(b"/" + VIM_PROBE)


def not_removed(folder: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(
        f"{folder} is a folder that is not empty: name one of its files, or a time to go back to"
    )
