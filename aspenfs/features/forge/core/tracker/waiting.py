"""What waits for a user in all repositories: patches to review, own ones to mend or merge, assigned items.

Each node keeps a summary of the open items in memory. The first request builds it, and later ones read only
the items that have changed since. Nothing is stored, so it also covers what older releases write.
"""

from collections.abc import Awaitable, Callable, Hashable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.branch_protection import rules_of
from aspenfs.features.forge.core.policy import allows
from aspenfs.features.forge.core.ports import Principal
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.issue_store import IssueStore, listing_of, read_item, read_thread
from aspenfs.features.forge.core.tracker.items import KINDS, OPEN, PATCH, REQUEST_CHANGES, TrackerItem
from aspenfs.features.forge.core.tracker.progress import progress_of
from aspenfs.lru import Lru
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import prefix_end

REVIEW: Final = "review"
MEND: Final = "mend"
READY: Final = "ready"
ASSIGNED: Final = "assigned"
GROUPS: Final = (REVIEW, MEND, READY, ASSIGNED)
COUNTED_MAX: Final = 200  # open items of the cluster; counting among more would slow the pages
_COUNT_STEPS: Final = 100  # reads by which one count brings the summary up to date
_COUNTS_KEPT: Final = 256
CHANGED_MAX: Final = 100_000  # items noted between two requests; beyond that the summary is built again
_STEP: Final = 200  # index rows or summaries between two yields to the loop
_ITEM_ID: Final = slice(len(rows.ITEM), len(rows.ITEM) + rows.ID_BYTES + 4)  # the repository's id, a number


class WaitingItem(NamedTuple):
    """An open item that waits for a user. `since_ns` is when it was last revised, or else opened."""

    repository: str
    number: int
    kind: str
    title: str
    author: str
    since_ns: int
    changes_requested_by: tuple[str, ...]
    open_threads: int
    failed_checks: tuple[str, ...] = ()  # of the user's own patch


class _Summary(NamedTuple):
    item: TrackerItem  # with its latest revision only
    authors: frozenset[tuple[str, int]]  # of all revisions, with their times
    open_threads: int


class _UserView:
    """Decides what the open items of one repository ask of one user. It serves a single request."""

    def __init__(self, repository: Repository, who: Principal) -> None:
        self._repository = repository
        self._settings = repository.settings
        self._who = who
        self._name = who.name
        self._issues = IssueStore(repository)
        self._latest_ns = repository.former_names.latest_ns
        self._reviews: dict[bytes, bool] = {}  # the answers of `_is_reviewer` so far, by branch

    def groups_of(self, summary: _Summary) -> tuple[list[str], tuple[str, ...]]:
        """Returns the groups in which an item waits, and the failed checks if it is the user's own patch.

        A review is due if it was requested. It is also due for another's patch that is no draft, and whose
        head the user has not reviewed, if the user has reviewed an earlier revision or reviews its branch.
        """
        item = summary.item
        is_asked = not self._who.names.isdisjoint(self._issues.present_names(item, item.requested_reviewers))
        groups = [ASSIGNED] if self._name in self._issues.assignees(item) else []
        reviewed = {one.commit for one in item.reviews if self._was(one.author, one.created_ns)}
        failed_checks: tuple[str, ...] = ()
        is_own = any(self._was(*author) for author in summary.authors)
        if is_own:
            with_all_revisions = self._issues.item(item.number)
            progress = progress_of(self._repository, with_all_revisions)
            failed_checks = progress.failed_checks
            if failed_checks or summary.open_threads or _has_objection_to_head(item):
                groups.append(MEND)
            elif progress.is_ready:
                groups.append(READY)
        elif item.kind == PATCH and item.head not in reviewed and not item.is_draft:
            is_asked = is_asked or bool(reviewed) or self._is_reviewer(item.ref)
        if is_asked:
            groups.append(REVIEW)
        return groups, failed_checks

    def shown(self, summary: _Summary, failed_checks: tuple[str, ...]) -> WaitingItem:
        item = summary.item
        objectors = tuple(one.author for one in item.reviews if one.verdict == REQUEST_CHANGES)
        since_ns = item.revisions[-1].created_ns if item.revisions else item.created_ns
        facts = item.number, item.kind, item.title, item.author, since_ns
        return WaitingItem(self._settings.name, *facts, objectors, summary.open_threads, failed_checks)

    def _was(self, author: str, time_ns: int) -> bool:
        """Whether the user had this name at that time. After the last change of any name, it is today's."""
        return self._who.was(author, time_ns) if time_ns < self._latest_ns else author == self._name

    def _is_reviewer(self, ref: bytes) -> bool:
        """Whether the user reviews a branch. Writers do, unless each rule with approvals names reviewers."""
        if ref not in self._reviews:
            rules = rules_of(self._repository, self._settings, ref)
            lists = [rule.reviewers for rule in rules if rule.approvals]
            self._reviews[ref] = any(
                allows(some, self._who) if some else self._settings.may_write(self._who)
                for some in lists or [()]
            )
        return self._reviews[ref]


def _has_objection_to_head(item: TrackerItem) -> bool:
    return any(one.verdict == REQUEST_CHANGES and one.commit == item.head for one in item.reviews)


class WaitingIndex:
    """The summaries of all open patches and assigned open issues.

    The owner calls `note` for each changed key of the forge, and `forget` after the state was replaced.
    """

    def __init__(
        self, store: Store, by_id: Callable[[bytes], Repository], pause: Callable[[], Awaitable[None]]
    ) -> None:
        self._store = store
        self._by_id = by_id
        self._pause = pause
        self.forget()

    def forget(self) -> None:
        self._is_used = False
        self._summaries: dict[bytes, dict[int, _Summary]] = {}  # by repository and number
        self._unlisted: list[tuple[bytes, bytes]] = []  # ranges of the index of open items
        self._changed: set[bytes] = set()
        # The results of `count` by the user's token and names, until anything in the forge changes.
        self._counts: Lru[Hashable, int] | None = None

    def note(self, key: bytes) -> None:
        self._counts = None
        if self._is_used and key.startswith((rows.ITEM, rows.THREAD)):
            self._changed.add(key[_ITEM_ID])
            if len(self._changed) > CHANGED_MAX:
                self.forget()

    async def of(
        self, who: Principal, may_read: Callable[[Repository], bool]
    ) -> dict[str, list[WaitingItem]]:
        """Returns the items of each of `GROUPS` in the repositories that `may_read` admits, newest first."""
        found: dict[str, list[WaitingItem]] = {group: [] for group in GROUPS}
        if not who.is_named:
            return found
        await self._update()
        for identity, summaries in list(self._summaries.items()):
            with suppress(errors.Stale, errors.NotFound):  # it was deleted
                repository = self._by_id(identity)
                if not repository.settings.deleted and may_read(repository):
                    await self._collect(repository, list(summaries.values()), who, found)
            await self._pause()
        return {group: sorted(some, key=lambda one: -one.since_ns) for group, some in found.items()}

    async def count(self, who: Principal, may_read: Callable[[Repository], bool]) -> int | None:
        """Returns how many items wait for a user, or None if that is too much work for each page."""
        key = who.token, who.names
        if self._counts is None:
            self._counts = Lru(_COUNTS_KEPT)
        counts = self._counts  # a change during the awaits below discards it
        if (known := counts.get(key)) is not None:
            return known
        for _ in range(_COUNT_STEPS):
            if not self._is_outdated:
                break
            self._read_next()
        if self._is_outdated or sum(map(len, self._summaries.values())) > COUNTED_MAX:
            return None
        groups = await self.of(who, may_read)
        total = len({(one.repository, one.number) for some in groups.values() for one in some})
        counts.keep(key, total)
        return total

    async def _collect(
        self,
        repository: Repository,
        summaries: list[_Summary],
        who: Principal,
        found: dict[str, list[WaitingItem]],
    ) -> None:
        """Adds the items of one repository that wait for a user to their groups in `found`."""
        view = _UserView(repository, who)
        for count, summary in enumerate(summaries, 1):
            groups, failed_checks = view.groups_of(summary)
            for group in groups:
                found[group].append(view.shown(summary, failed_checks))
            if not count % _STEP:
                await self._pause()

    async def _update(self) -> None:
        """Reads what has changed. Each step is atomic, so concurrent requests share the work."""
        while self._is_outdated:
            self._read_next()
            await self._pause()

    @property
    def _is_outdated(self) -> bool:
        return not self._is_used or bool(self._changed or self._unlisted)

    def _read_next(self) -> None:
        if not self._is_used:
            self._unlisted = list(self._listings())
            self._is_used = True
        elif self._changed:
            item_id = next(iter(self._changed))
            self._read(item_id)
            self._changed.remove(item_id)  # only now: a read may fail
        else:
            start, end = self._unlisted[-1]
            keys = [key for key, _ in self._store.range(start, end, limit=_STEP, keys_only=True)]
            self._changed |= {key[len(rows.LISTED) :][: rows.ID_BYTES] + key[-4:] for key in keys}
            self._unlisted[-1:] = [(keys[-1] + b"\0", end)] if len(keys) == _STEP else []

    def _listings(self) -> Iterator[tuple[bytes, bytes]]:
        for key, _ in self._store.range(rows.SETTINGS, prefix_end(rows.SETTINGS), keys_only=True):
            for kind in KINDS:
                start = rows.LISTED + key[len(rows.SETTINGS) :] + bytes([listing_of(kind, OPEN)])
                yield start, prefix_end(start)

    def _read(self, item_id: bytes) -> None:
        identity = item_id[: rows.ID_BYTES]
        number = int.from_bytes(item_id[rows.ID_BYTES :])
        record = self._store.get(rows.ITEM + item_id)
        summaries = self._summaries.setdefault(identity, {})
        item = read_item(record.value) if record else None
        if item is not None and item.state == OPEN and (item.kind == PATCH or item.assignees):
            threads = self._store.range(rows.THREAD + item_id, prefix_end(rows.THREAD + item_id))
            summaries[number] = _Summary(
                item._replace(revisions=item.revisions[-1:], labels=()),
                frozenset((one.author, one.created_ns) for one in item.revisions),
                sum(read_thread(row.value).state == OPEN for _, row in threads),
            )
        else:
            summaries.pop(number, None)
            if not summaries:
                del self._summaries[identity]
