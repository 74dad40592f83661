"""Reads the rows of a repository's issues and patches, and builds the operations that write them.

Reads show this node's state: the caller waits for a barrier and checks read access. Write permissions are
checked in `tracker.py`. The layout is in docs/dev/design/forge.md.
"""

import struct
from collections import defaultdict
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Any, Final

import msgpack

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.names import PATCHES
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.items import (
    APPROVE,
    DRAFT_MARK,
    KINDS,
    OPEN,
    PATCH,
    REVIEWERS_MARK,
    SOURCE_MARK,
    STATES,
    ItemComment,
    ItemEvent,
    LineAnchor,
    PatchRevision,
    Review,
    ReviewThread,
    TrackerItem,
)
from aspenfs.features.forge.core.txn_builder import TxnBuilder, unchanged
from aspenfs.features.forge.core.validation import check_choice
from aspenfs.limits import MIB
from aspenfs.state_machine import types as kv
from aspenfs.state_machine.types import Compare, prefix_end

NUMBER_MAX: Final = 2**32 - 1
PAGE_ITEMS_MAX: Final = 1_000
COMMENTS_MAX: Final = 1_000  # of one item
COMMENTS_BYTES_MAX: Final = 4 * MIB  # of one item: all are read at once
EVENTS_KEPT: Final = 1_000  # of one item
COMMENT_ID_BYTES: Final = 8
ACTIVITY: Final = struct.Struct("<qqq")  # updated_ns, comments, their bytes; then the id of each comment
FOLLOWERS_MAX: Final = 4  # open patches of one source branch: its push updates all in one transaction
CONTEXT_LINES: Final = 4  # that a thread keeps
CONTEXT_CHARS_MAX: Final = 300  # of each of them
_STEP: Final = 100  # items that a listing reads between two yields to the loop


def unpack(value: bytes) -> Any:
    return msgpack.unpackb(value, use_list=False)


def read_item(value: bytes) -> TrackerItem:
    item = TrackerItem(*unpack(value[8:]))  # after the count of events (`_pack_item`)
    if item.kind != PATCH:
        return item
    return item._replace(
        revisions=tuple(PatchRevision(*fields) for fields in item.revisions),
        reviews=tuple(Review(*fields) for fields in item.reviews),
    )


def read_thread(value: bytes) -> ReviewThread:
    number, anchor, *rest = unpack(value)
    return ReviewThread(number, LineAnchor(*anchor), *rest)


def pack_comment(comment: ItemComment) -> bytes:
    """Encodes a comment's row. Outside a thread it lacks the last field, which release 0.2.0 cannot read."""
    packed: bytes = msgpack.packb(comment[1:] if comment.thread else comment[1:-1])
    return packed


def comment_ids(activity: bytes) -> list[bytes]:
    starts = range(ACTIVITY.size, len(activity), COMMENT_ID_BYTES)
    return [activity[at : at + COMMENT_ID_BYTES] for at in starts]


def listing_of(kind: str, state: str) -> int:
    """Returns the number of the listing for a kind and state, from 1.

    It is a byte of the index keys, and the slot in the row of counts.
    """
    return 1 + KINDS.index(kind) * len(STATES) + STATES.index(state)


def head_mark(commit: str) -> str:
    return f"head {commit}"


def index_keys(identity: bytes, item: TrackerItem) -> set[bytes]:
    """Returns the index keys by which listings and pushes find an issue or patch."""
    starts = [rows.LISTED + identity + bytes([listing_of(item.kind, item.state)])]
    if item.kind == PATCH and item.state == OPEN:
        marks = [mark for mark in item.marks if not mark.startswith((DRAFT_MARK, REVIEWERS_MARK))]
        starts += [_mark_prefix(identity, item.ref, mark) for mark in (head_mark(item.head), *marks)]
    return {start + item.number.to_bytes(4) for start in starts}


def _mark_prefix(identity: bytes, ref: bytes, mark: str) -> bytes:
    """Returns the start of the index keys of a branch's open patches with a mark. An empty one means any."""
    # A push to a source branch does not name the target branch, so that mark is indexed without one.
    indexed_ref = b"" if mark.startswith(SOURCE_MARK) else ref
    start = rows.MARK + identity + sha256(indexed_ref).digest()[:20]
    return start + sha256(mark.encode()).digest()[:20] if mark else start


class IssueStore:
    """Reads the issues and patches of one repository, and adds the operations that change them to a plan."""

    def __init__(self, repository: Repository) -> None:
        self.repository = repository
        self.store = repository.store

    def key(self, kind: bytes, number: int) -> bytes:
        return kind + self.repository.id + number.to_bytes(4)

    def _value(self, kind: bytes, number: int, noun: str = "issue or patch") -> bytes:
        record = self.store.get(self.key(kind, number)) if 0 < number < NUMBER_MAX else None
        if record is None:
            raise errors.NotFound(f"{self.repository.settings.name} has no {noun} {number}")
        return record.value

    # --- one item; each raises NotFound ---

    def item(self, number: int, kind: str | None = None) -> TrackerItem:
        item = read_item(self._value(rows.ITEM, number, kind or "issue or patch"))
        if kind not in (None, item.kind):
            name = self.repository.settings.name
            raise errors.NotFound(f"{name} has no {kind} {number}: see {item.kind} {number}")
        updated_ns, comment_count, _ = ACTIVITY.unpack_from(self._value(rows.ACTIVITY, number))
        if item.marks and (requested := item.requested_reviewers):
            item = item.with_requested_reviewers(self.present_names(item, requested))
        return item._replace(
            comment_count=comment_count, updated_ns=updated_ns, assignees=self.assignees(item)
        )

    def assignees(self, stored: TrackerItem) -> tuple[str, ...]:
        return self.present_names(stored, stored.assignees)

    def present_names(self, stored: TrackerItem, people: tuple[str, ...]) -> tuple[str, ...]:
        """Returns the present names of people whom a stored item lists, after renames.

        Each change of an item stores the names of that time, so they date from its last event.
        """
        names = self.repository.former_names
        if not people or not names.latest_ns:
            return people
        event = self.store.get(self.key(rows.EVENT, stored.number) + stored.event_count.to_bytes(4))
        named_ns = ItemEvent(*unpack(event.value)).created_ns if event else stored.created_ns
        return tuple(sorted({str(names.follow(name, named_ns)) for name in people}))

    def body(self, number: int) -> str:
        return self._value(rows.BODY, number).decode()

    def comments(self, number: int) -> list[ItemComment]:
        return [comment for _, comment in self._comments(number)]

    def comment(self, number: int, comment_number: int) -> ItemComment:
        return self._comment(self.comment_key(number, comment_number), comment_number)[1]

    def events(self, number: int) -> list[ItemEvent]:
        return [event for _, event in self._events(number)]

    def timeline(self, number: int) -> list[ItemComment | ItemEvent]:
        """Returns an item's comments and events together, in log order."""
        both: list[tuple[int, ItemComment | ItemEvent]] = [*self._events(number), *self._comments(number)]
        return [entry for _, entry in sorted(both, key=lambda pair: pair[0])]

    def last_step(self, item: TrackerItem) -> ItemComment | ItemEvent:
        """Returns the latest entry of an item's timeline, without reading the others."""
        steps: list[ItemComment | ItemEvent] = []
        ids = comment_ids(self._value(rows.ACTIVITY, item.number))
        if ids and (comment := self.store.get(self.key(rows.COMMENT, item.number) + ids[-1])):
            steps.append(ItemComment(len(ids), *unpack(comment.value)))
        if event := self.store.get(self.key(rows.EVENT, item.number) + item.event_count.to_bytes(4)):
            steps.append(ItemEvent(*unpack(event.value)))
        opening = ItemEvent("opened", item.author, item.created_ns, {})
        return max(steps, key=lambda step: step.created_ns, default=opening)

    def threads(self, number: int) -> list[ReviewThread]:
        start = self.key(rows.THREAD, number)
        return [read_thread(record.value) for _, record in self.store.range(start, prefix_end(start))]

    def thread_comments(self, number: int) -> Mapping[int, list[ItemComment]]:
        """Returns a patch's comments by the number of their thread."""
        by_thread = defaultdict[int, list[ItemComment]](list)
        for comment in self.comments(number):
            by_thread[comment.thread].append(comment)
        return by_thread

    def thread_count(self, number: int) -> int:
        start = self.key(rows.THREAD, number)
        last = self.store.range(start, prefix_end(start), limit=1, keys_only=True, reverse=True)
        return int.from_bytes(last[0][0][-4:]) if last else 0

    def thread(self, number: int, thread_number: int) -> ReviewThread:
        is_valid = 0 < number < NUMBER_MAX and 0 < thread_number < NUMBER_MAX
        record = self.store.get(self._thread_key(number, thread_number)) if is_valid else None
        if record is None:
            raise errors.NotFound(f"{self.item(number).kind} {number} has no thread {thread_number}")
        return read_thread(record.value)

    def _thread_key(self, number: int, thread_number: int) -> bytes:
        return self.key(rows.THREAD, number) + thread_number.to_bytes(4)

    def comment_keys(self, number: int) -> list[bytes]:
        ids = comment_ids(self._value(rows.ACTIVITY, number))
        start = self.key(rows.COMMENT, number)
        return [start + comment_id for comment_id in ids]

    def comment_key(self, number: int, comment_number: int) -> bytes:
        keys = self.comment_keys(number)
        if not 0 < comment_number <= len(keys):
            raise errors.NotFound(f"{self.item(number).kind} {number} has no comment {comment_number}")
        return keys[comment_number - 1]

    def _comment(self, key: bytes, comment_number: int) -> tuple[int, ItemComment]:
        record = self.store.get(key)
        if record is None:
            raise errors.Stale("the repository was deleted")
        return record.create_revision, ItemComment(comment_number, *unpack(record.value))

    def _comments(self, number: int) -> list[tuple[int, ItemComment]]:
        return [self._comment(key, place) for place, key in enumerate(self.comment_keys(number), 1)]

    def _events(self, number: int) -> list[tuple[int, ItemEvent]]:
        self._value(rows.ITEM, number)
        start = self.key(rows.EVENT, number)
        event_rows = self.store.range(start, prefix_end(start))
        return [(record.create_revision, ItemEvent(*unpack(record.value))) for _, record in event_rows]

    # --- many ---

    def counts(self, kind: str) -> dict[str, int]:
        """Returns the number of issues or patches in each state."""
        record = self.store.get(rows.COUNTS + self.repository.id)
        return {state: rows.counter(record, listing_of(kind, state)) for state in STATES}

    def numbers(self, kind: str, state: str | None = None, *, before: int = 0, limit: int = 50) -> list[int]:
        """Returns the highest item numbers below `before`, descending.

        A `before` of 0 sets no bound, and a `state` of None means all states.
        """
        numbers: list[int] = []
        last = (before if 0 < before < NUMBER_MAX else NUMBER_MAX).to_bytes(4)
        for listed_state in STATES if state is None else [check_choice("state", state, STATES)]:
            start = rows.LISTED + self.repository.id + bytes([listing_of(kind, listed_state)])
            listed = self.store.range(start, start + last, limit=limit, keys_only=True, reverse=True)
            numbers += [int.from_bytes(key[-4:]) for key, _ in listed]
        return sorted(numbers, reverse=True)[:limit]

    async def items(
        self,
        kind: str,
        state: str | None = None,
        *,
        label: str = "",
        assignee: str = "",
        author: str = "",
        search: str = "",
        before: int = 0,
        limit: int = 50,
    ) -> list[TrackerItem]:
        """Returns a page of matching items, newest first. For the next page, pass the last item's number as
        `before`.

        `search` has words of the title or the description, or the number. Case matters in neither it nor
        `label`.
        """
        page: list[TrackerItem] = []
        words = set(search.casefold().split())
        limit = max(1, min(limit, PAGE_ITEMS_MAX))

        def matches(item: TrackerItem) -> bool:
            """An empty filter admits every item."""
            if label.casefold() not in ("", *map(str.casefold, item.labels)):
                return False
            if assignee not in ("", *item.assignees) or author not in ("", item.author):
                return False
            other_words = words - {f"#{item.number}", str(item.number)}
            beyond_title = [word for word in other_words if word not in item.title.casefold()]
            description = self.body(item.number).casefold() if beyond_title else ""
            return all(word in description for word in beyond_title)

        while numbers := self.numbers(kind, state, before=before, limit=_STEP):
            for item in map(self.item, numbers):
                if matches(item):
                    page.append(item)
                    if len(page) == limit:
                        return page
            before = numbers[-1]
            await self.repository.chunks.yield_to_loop()
        return page

    def marked(self, ref: bytes, mark: str = "", limit: int = _STEP) -> list[int]:
        """Returns the numbers of a branch's open patches that have the lookup key `mark`, or of all if it is
        empty.
        """
        start = _mark_prefix(self.repository.id, ref, mark)
        index_rows = self.store.range(start, prefix_end(start), limit=limit, keys_only=True)
        return [int.from_bytes(key[-4:]) for key, _ in index_rows]

    def following(self, source: str) -> list[int]:
        """Returns the numbers of the open patches that follow the branch `source`."""
        return self.marked(b"", SOURCE_MARK + source, FOLLOWERS_MAX)

    def check_may_follow(self, plan: TxnBuilder, patch: TrackerItem) -> None:
        """Raises an error unless `patch` may be open and follow its branch beside the other open patches."""
        others = [self.item(number) for number in self.following(patch.source) if number != patch.number]
        for other in others:
            if other.branch == patch.branch:
                raise errors.InvalidArgument(
                    f"patch {other.number} already proposes {patch.source} for {patch.branch}"
                )
        if len(others) >= FOLLOWERS_MAX:
            raise errors.TooLarge(
                f"too many open patches follow {patch.source} (limit {FOLLOWERS_MAX}): close one of them"
            )
        plan.compares.append(unchanged(self.store, rows.COUNTS + self.repository.id))

    def retargeted(self, plan: TxnBuilder, patch: TrackerItem, branch: str) -> TrackerItem:
        """Returns the patch for another branch, without its approvals: they were given for another diff."""
        if branch == patch.source:
            raise errors.InvalidArgument(f"{branch} is the patch's own branch: choose another target")
        objections = tuple(review for review in patch.reviews if review.verdict != APPROVE)
        patch = patch._replace(branch=branch, reviews=objections)
        if patch.source:
            self.check_may_follow(plan, patch)
        return patch

    def none_marked(self, ref: bytes, mark: str) -> Compare:
        """Returns a compare that no open patch for the branch has the lookup key `mark`."""
        start = _mark_prefix(self.repository.id, ref, mark)
        return kv.range_empty(start, prefix_end(start))

    # --- writing ---

    async def take_number(self) -> int:
        """Allocates the next item number. It stays unused if the item is never written.

        The transaction increments the counter in place, so concurrent callers never conflict.
        """
        key = rows.COUNTS + self.repository.id
        result = await self.store.txn(
            [kv.exists(rows.SETTINGS + self.repository.id)], [kv.merge(key, kv.add(0, 1)), kv.get(key)]
        )
        if not result.succeeded:
            raise errors.Stale("the repository was deleted")
        return rows.counter(result.responses[1])

    def write(
        self,
        plan: TxnBuilder,
        former: TrackerItem | None,
        item: TrackerItem,
        events: Sequence[ItemEvent],
        body: str | None = None,
    ) -> None:
        """Adds the operations that replace `former` with `item` to `plan`, and a compare that `former` is
        current.
        """
        identity = self.repository.id
        number = item.number
        operations = plan.operations
        count = item.event_count
        event_key = self.key(rows.EVENT, number)
        key = self.key(rows.ITEM, number)
        plan.compares.append(kv.absent(key) if former is None else self.same(former))
        for event in events:
            count += 1
            operations.append(kv.put(event_key + count.to_bytes(4), msgpack.packb(event)))
            if count > EVENTS_KEPT:
                operations.append(kv.delete(event_key + (count - EVENTS_KEPT).to_bytes(4)))
        operations.append(kv.put(key, _pack_item(item._replace(event_count=count))))
        activity = self.key(rows.ACTIVITY, number)
        now_ns = events[-1].created_ns
        operations.append(
            kv.merge(activity, kv.max_(0, now_ns))
            if former
            else kv.put(activity, ACTIVITY.pack(now_ns, 0, 0))
        )
        if body is not None:
            operations.append(kv.put(self.key(rows.BODY, number), body.encode()))
        old = index_keys(identity, former) if former else set()
        new = index_keys(identity, item)
        operations += [kv.delete(index_key) for index_key in sorted(old - new)]
        operations += [kv.put(index_key, b"") for index_key in sorted(new - old)]
        if former is None or former.state != item.state:
            # The row of counts has 8 bytes for each listing.
            edits = [kv.add(8 * listing_of(item.kind, item.state), 1)]
            if former:
                edits.append(kv.add(8 * listing_of(former.kind, former.state), -1))
            operations.append(kv.merge(rows.COUNTS + identity, *edits))

    def remove(self, plan: TxnBuilder, item: TrackerItem) -> None:
        """Adds the operations that delete an item with its rows and refs, if nobody has added to it since."""
        identity = self.repository.id
        number = item.number
        plan.compares += [self.same(item), unchanged(self.store, self.key(rows.ACTIVITY, number))]
        keys = [self.key(kind, number) for kind in (rows.ITEM, rows.BODY, rows.ACTIVITY)]
        starts = [self.key(kind, number) for kind in (rows.COMMENT, rows.THREAD, rows.EVENT)]
        starts.append(rows.REF + identity + PATCHES + b"%d/" % number)
        plan.operations += [kv.delete(key) for key in (*keys, *sorted(index_keys(identity, item)))]
        plan.operations += [kv.delete_range(start, prefix_end(start)) for start in starts]
        count = kv.add(8 * listing_of(item.kind, item.state), -1)
        plan.operations.append(kv.merge(rows.COUNTS + identity, count))

    def same(self, item: TrackerItem) -> Compare:
        """Returns a compare that the item is unchanged since it was read.

        It compares the event count at the start of the row, which every change increments.
        """
        return kv.compare_field(self.key(rows.ITEM, item.number), 0, kv.EQUAL, item.event_count)

    def write_comment(self, plan: TxnBuilder, number: int, key: bytes, comment: ItemComment) -> None:
        """Adds the operations that create or replace a comment to `plan`. Log order numbers new comments.

        Raises TooLarge if the item has reached its limit of comments.
        """
        former = self.store.get(key)
        value = pack_comment(comment)
        more = 0 if former else 1
        more_bytes = len(value) - len(former.value) if former else len(value)
        _, count, size = ACTIVITY.unpack_from(self._value(rows.ACTIVITY, number))
        if count + more > COMMENTS_MAX or size + more_bytes > COMMENTS_BYTES_MAX:
            raise errors.TooLarge(
                f"#{number} has reached the limit of {COMMENTS_MAX} comments or {COMMENTS_BYTES_MAX // MIB} "
                "MiB of comments: continue in a new issue"
            )
        activity = self.key(rows.ACTIVITY, number)
        # In ACTIVITY, the count is at byte 8 and the size at 16. Comparing them with the limits, and not with
        # their present values, lets concurrent comments succeed.
        plan.compares += [
            kv.compare_field(activity, 8, kv.LESS, COMMENTS_MAX - more + 1),
            kv.compare_field(activity, 16, kv.LESS, COMMENTS_BYTES_MAX - more_bytes + 1),
        ]
        edits = [kv.max_(0, comment.created_ns), kv.add(8, more), kv.add(16, more_bytes)]
        if former is None:
            edits.append(kv.append(key[-COMMENT_ID_BYTES:]))
        plan.operations += [kv.put(key, value), kv.merge(activity, *edits)]

    def write_thread(self, plan: TxnBuilder, number: int, thread: ReviewThread) -> None:
        """Adds the operation that creates or replaces a thread to `plan`."""
        plan.operations.append(kv.put(self._thread_key(number, thread.number), msgpack.packb(thread)))


def _pack_item(item: TrackerItem) -> bytes:
    """Encodes an item's row. The last two fields are left out, because the activity row stores them."""
    packed: bytes = msgpack.packb(item[:-2])
    return item.event_count.to_bytes(8, "little") + packed
