"""The nouns of collaboration: issues and patches with their comments, events, revisions and reviews.

An *item* is an issue or a patch; both take their numbers from one sequence per repository. People appear by
`Who.name`, commits as 40 hex digits. Not here: where they are stored (`ledger.py`), who may change them
(`tracker.py`).
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from aspenfs.forge.names import HEADS, PATCHES
from aspenfs.forge.ports import Who

ISSUE: Final = "issue"
PATCH: Final = "patch"
KINDS: Final = (ISSUE, PATCH)

OPEN: Final = "open"
CLOSED: Final = "closed"
MERGED: Final = "merged"
STATES: Final = (OPEN, CLOSED, MERGED)

APPROVE: Final = "approve"
REQUEST_CHANGES: Final = "request-changes"
WITHDRAW: Final = "withdraw"  # removes the reviewer's verdict
VERDICTS: Final = (APPROVE, REQUEST_CHANGES, WITHDRAW)

MERGE: Final = "merge"  # a fast-forward if possible, else a merge commit
FAST_FORWARD: Final = "fast-forward"
SQUASH: Final = "squash"
METHODS: Final = (MERGE, FAST_FORWARD, SQUASH)


class Revision(NamedTuple):
    """One push to a patch. `base` is the tip of the branch at that time: its diff is `base...commit`."""

    number: int
    commit: str
    base: str
    author: str
    created_ns: int


class Review(NamedTuple):
    """A reviewer's latest verdict; it counts only while `commit` is the head of the patch.

    `uid` and `names` are kept so that the policy in force at the merge decides whether it counts."""

    author: str
    verdict: str
    commit: str
    created_ns: int
    uid: int
    names: tuple[str, ...]

    @property
    def who(self) -> Who:
        return Who(self.uid, frozenset(self.names))


class Item(NamedTuple):
    """An issue or a patch without its body. The fields from `branch` to `marks` are a patch's only."""

    number: int
    kind: str
    title: str
    author: str
    created_ns: int
    state: str = OPEN
    labels: tuple[str, ...] = ()
    assignees: tuple[str, ...] = ()
    event_count: int = 0
    branch: str = ""  # without refs/heads/
    topic: str = ""
    revisions: tuple[Revision, ...] = ()
    reviews: tuple[Review, ...] = ()
    merged_as: str = ""  # the tip of the branch after the merge
    marks: tuple[str, ...] = ()  # what a later push recognises the patch by (`proposing.py`)
    comment_count: int = 0
    updated_ns: int = 0

    @property
    def head(self) -> str:
        return self.revisions[-1].commit if self.revisions else ""

    @property
    def ref(self) -> bytes:
        """The ref of the branch that the patch is for."""
        return HEADS + self.branch.encode()

    @property
    def own_refs(self) -> dict[bytes, bytes]:
        """The refs that keep a patch's commits, with their values."""
        ends = {end: one.commit for one in self.revisions for end in (b"%d" % one.number, b"head")}
        return {b"%b%d/%b" % (PATCHES, self.number, end): commit.encode() for end, commit in ends.items()}


class Comment(NamedTuple):
    """Numbered from 1 in the order of the log. A comment of a review has its `verdict` and `commit`."""

    number: int
    author: str
    text: str
    created_ns: int
    edited_ns: int = 0
    verdict: str = ""
    commit: str = ""


class Event(NamedTuple):
    """A change of an item. The actions, with the keys of their `details`:

    opened, closed, reopened, edited (the body); retitled: old, new; labeled, assigned: added, removed (names,
    separated by ", "); revised: revision, commit; reviewed: verdict, commit; merged: commit;
    comment-edited: comment."""

    action: str
    author: str
    created_ns: int
    details: Mapping[str, str]


class Pushed(NamedTuple):
    """What a push to `ref` did to a patch. `action`: opened, updated, unchanged or merged."""

    ref: bytes
    number: int
    revision: int
    action: str
