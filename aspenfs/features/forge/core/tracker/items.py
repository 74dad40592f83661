"""Data types of the tracker: issues and patches with their comments, events, revisions and threads.

An *item* is an issue or a patch; both take their numbers from one sequence per repository. Users are recorded
as `Principal.name`, commits as ids in hex. Storage is in `issue_store.py`, permissions are in
`tracker.py`.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any, Final, NamedTuple

from aspenfs.features.forge.core.names import HEADS, PATCHES
from aspenfs.features.forge.core.ports import Principal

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
REBASE: Final = "rebase"
METHODS: Final = (MERGE, FAST_FORWARD, SQUASH, REBASE)

OLD: Final = "old"  # the side of a diff that has the removed lines
NEW: Final = "new"
SIDES: Final = (OLD, NEW)
RESOLVED: Final = "resolved"
THREAD_STATES: Final = (OPEN, RESOLVED)

SOURCE_MARK: Final = "source "  # and the name of the branch that a patch follows
DRAFT_MARK: Final = "draft "
REVIEWERS_MARK: Final = "reviewers "  # and the names of those who are asked for a review, with commas
ONTO_MARK: Final = "onto "  # and the tip of the branch just before the merge
REBASES_MARK: Final = "rebases "  # and a target branch, a space, and numbers of revisions, with commas
# The next three are followed by a JSON array of arrays.
TIPS_MARK: Final = "tips "  # each has an approval's author and time, and the tip that its reviewer was shown
OUTGROWN_MARK: Final = "outgrown "  # each has the author and time of an approval (`reviewed_diff.py`)
PUSHERS_MARK: Final = "pushers "  # each has a revision's number, and one who had pushed it to a closed patch

# These precede the names of imported people. No local user's name begins with them.
IMPORTED: Final = "gitea:"
MIGRATED: Final = "migrated:"  # from another forge into Gitea


class PatchRevision(NamedTuple):
    """One pushed version of a patch. `base` is the branch's tip at that time (see `shown_revision`)."""

    number: int
    commit: str
    base: str
    author: str
    created_ns: int


class Review(NamedTuple):
    """A reviewer's latest verdict on a patch. See `TrackerItem.standing_reviews` for how long it lasts.

    `uid` and `names` are stored so that the policy at the time of the merge can decide whether it counts.
    """

    author: str
    verdict: str
    commit: str
    created_ns: int
    uid: int
    names: tuple[str, ...]

    @property
    def who(self) -> Principal:
        return Principal(self.uid, frozenset(self.names))


class TrackerItem(NamedTuple):
    """An issue or a patch, without its body. Only patches use the fields from `branch` to `marks`."""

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
    revisions: tuple[PatchRevision, ...] = ()
    reviews: tuple[Review, ...] = ()
    merged_as: str = ""  # the tip of the branch after the merge
    marks: tuple[str, ...] = ()  # keys by which a push finds the patch (`patch_push.py`), and each *_MARK
    comment_count: int = 0
    updated_ns: int = 0

    @property
    def head(self) -> str:
        return self.revisions[-1].commit if self.revisions else ""

    @property
    def ref(self) -> bytes:
        """The full ref name of the patch's target branch."""
        return HEADS + self.branch.encode()

    @property
    def source(self) -> str:
        """The branch whose pushes become revisions of the patch, without refs/heads/; or empty."""
        return self.mark(SOURCE_MARK)

    @property
    def source_ref(self) -> bytes:
        return HEADS + self.source.encode()

    @property
    def is_draft(self) -> bool:
        return bool(self.mark(DRAFT_MARK))

    @property
    def requested_reviewers(self) -> tuple[str, ...]:
        return tuple(filter(None, self.mark(REVIEWERS_MARK).split(",")))

    @property
    def standing_reviews(self) -> list[Review]:
        """The requests for changes to any revision, and the approvals of the head or of a revision that only
        rebases have followed, unless they are `outgrown`.
        """
        rebases = self.rebases
        same_change = set()
        for revision in reversed(self.revisions):
            same_change.add(revision.commit)
            if revision.number not in rebases:
                break
        outgrown = self.outgrown
        return [
            review
            for review in self.reviews
            if review.commit in same_change or review.verdict == REQUEST_CHANGES
            if review not in outgrown
        ]

    @property
    def has_approval(self) -> bool:
        """Whether an approval stands, unless the target has moved."""
        return any(review.verdict == APPROVE for review in self.standing_reviews)

    @property
    def outgrown(self) -> list[Review]:
        """The approvals of a diff that lacks some of what the merge would now bring (`reviewed_diff.py`)."""
        marked = self._listed(OUTGROWN_MARK)
        return [review for review in self.reviews if [review.author, review.created_ns] in marked]

    def tip_at(self, review: Review) -> str:
        """Returns the target's commit against which an approval was given, or "" if that is unknown."""
        if review.verdict != APPROVE:
            return ""
        for author, created_ns, tip in self._listed(TIPS_MARK):
            if (author, created_ns) == (review.author, review.created_ns):
                return str(tip)
        return ""

    @property
    def rebases(self) -> frozenset[int]:
        """The numbers of the revisions that make the same change as the one before them (`rebases.py`).

        That holds only for the target at their time. A rebase onto another branch may have brought any of
        its commits, so after a change of the target there are none.
        """
        branch, _, numbers = self.mark(REBASES_MARK).rpartition(" ")
        return frozenset(map(int, numbers.split(","))) if numbers and branch == self.branch else frozenset()

    @property
    def authored_revisions(self) -> list[PatchRevision]:
        """The revisions whose pushers are the authors of the patch: all but the rebases.

        A revision that was pushed while the patch was closed appears once more for each of those pushers.
        """
        rebases = self.rebases
        revisions = [*self.revisions]
        for number, pusher in self._listed(PUSHERS_MARK):
            revisions.append(self.revisions[number - 1]._replace(author=pusher))
        return [revision for revision in revisions if revision.number not in rebases]

    def mark(self, kind: str) -> str:
        return next((mark.removeprefix(kind) for mark in self.marks if mark.startswith(kind)), "")

    def with_mark(self, kind: str, value: str) -> TrackerItem:
        """Returns the patch with that mark replaced, or removed if `value` is empty."""
        others = tuple(mark for mark in self.marks if not mark.startswith(kind))
        return self._replace(marks=(*others, kind + value) if value else others)

    def _listed(self, kind: str) -> list[list[Any]]:
        value = self.mark(kind)
        return json.loads(value) if value else []

    def _with_listed(self, kind: str, entries: list[list[Any]]) -> TrackerItem:
        return self.with_mark(kind, json.dumps(entries, separators=(",", ":")) if entries else "")

    def with_tip(self, approval: Review, tip: str) -> TrackerItem:
        """Returns the patch with the `tip_at` of a new approval, and without those of former reviews."""
        tips = {review: self.tip_at(review) for review in self.reviews} | {approval: tip}
        entries = [[review.author, review.created_ns, commit] for review, commit in tips.items() if commit]
        return self._with_listed(TIPS_MARK, entries)

    def with_outgrown(self, approvals: Iterable[Review]) -> TrackerItem:
        return self._with_listed(OUTGROWN_MARK, [[review.author, review.created_ns] for review in approvals])

    def with_pushers(self, names: Iterable[str]) -> TrackerItem:
        """Returns the patch with further authors of its latest revision."""
        added = [[len(self.revisions), name] for name in sorted(names)]
        return self._with_listed(PUSHERS_MARK, self._listed(PUSHERS_MARK) + added)

    def with_draft(self, is_draft: bool) -> TrackerItem:
        return self.with_mark(DRAFT_MARK, "yes" if is_draft else "")

    def with_rebases(self, numbers: Iterable[int]) -> TrackerItem:
        listed = ",".join(map(str, sorted(numbers)))
        return self.with_mark(REBASES_MARK, f"{self.branch} {listed}" if listed else "")

    def with_requested_reviewers(self, names: Iterable[str]) -> TrackerItem:
        return self.with_mark(REVIEWERS_MARK, ",".join(sorted(names)))

    @property
    def own_refs(self) -> dict[bytes, bytes]:
        """The refs below refs/patches/ that keep the patch's commits reachable, with their values."""
        ends = {
            end: revision.commit for revision in self.revisions for end in (b"%d" % revision.number, b"head")
        }
        return {b"%b%d/%b" % (PATCHES, self.number, end): commit.encode() for end, commit in ends.items()}


class ItemComment(NamedTuple):
    """A comment on an issue or patch, numbered from 1 in log order. Only reviews set `verdict` and
    `commit`. `thread` is the number of the thread that it belongs to, or 0.
    """

    number: int
    author: str
    text: str
    created_ns: int
    edited_ns: int = 0
    verdict: str = ""
    commit: str = ""
    thread: int = 0


class LinePosition(NamedTuple):
    """A line in the diff of a revision. `path` is the file's name in that revision, also on the old side."""

    path: bytes
    side: str
    line: int

    def __str__(self) -> str:
        return f"{self.path.decode(errors='replace')}:{'-' if self.side == OLD else ''}{self.line}"


class LineAnchor(NamedTuple):
    """The line that a thread was opened on: `line`, counted from 1, of the file `path` in `commit`.

    On the new side of the diff, `commit` is that of the patch's `revision`; on the old side it is the merge
    base of that revision. `context` is the text of the line, after up to three lines before it.
    """

    revision: int
    side: str
    commit: str
    path: bytes
    line: int
    context: tuple[str, ...]

    @property
    def position(self) -> LinePosition:
        return LinePosition(self.path, self.side, self.line)


class ReviewThread(NamedTuple):
    """A discussion of one line of a patch, numbered from 1 within the patch. Its comments name it."""

    number: int
    anchor: LineAnchor
    author: str
    created_ns: int
    resolved_by: str = ""

    @property
    def state(self) -> str:
        return RESOLVED if self.resolved_by else OPEN


class ShownThread(NamedTuple):
    """A thread as one user sees it in one revision. `position` is None if it is outdated."""

    thread: ReviewThread
    position: LinePosition | None
    comments: list[ItemComment]
    may_resolve: bool


class ItemEvent(NamedTuple):
    """One recorded change of an issue or patch. These are the actions, with the keys of their `details`:

    opened, closed, reopened, edited (the body); retitled: old, new; labeled, assigned: added, removed (names,
    separated by ", "); revised: revision, commit, and rebase if it is one; reviewed: verdict, commit;
    merged: commit; comment-edited: comment; thread-opened: thread, path, side, line; thread-resolved,
    thread-reopened: thread; linked: source; drafted, ready; retargeted: old, new; review-requested,
    review-unrequested: reviewers; review-dismissed: reviewer, and verdict if a revocation has withdrawn an
    approval. If a commit has closed an issue, closed has: commit.
    """

    action: str
    author: str
    created_ns: int
    details: Mapping[str, str]


class PatchPushResult(NamedTuple):
    """The effect of a push to `ref` on a patch. `action` is opened, updated, not updated, unchanged or
    merged.
    """

    ref: bytes
    number: int
    revision: int
    action: str
