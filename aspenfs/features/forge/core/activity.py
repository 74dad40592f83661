"""The latest pushes to repositories, and the latest steps of their issues and patches, for the start page.

Nothing is stored for it, and each function reads a bounded number of rows. The caller checks read access.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.names import HEADS, TAGS
from aspenfs.features.forge.core.refs import reflog
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.issue_store import IssueStore
from aspenfs.features.forge.core.tracker.items import ItemComment, TrackerItem
from aspenfs.lru import Lru
from aspenfs.state_machine.types import prefix_end

NOTED_MAX: Final = 100  # repositories, and as many items, whose change a node remembers
_REPOSITORY_ID: Final = slice(len(rows.REFLOG), len(rows.REFLOG) + rows.ID_BYTES)


class Activity(NamedTuple):
    """What somebody has done to a branch or tag, which has a `ref`, or to an item, which has a `number`.

    The `action` on a ref is created, pushed or deleted. That on an item is commented, the verdict of a
    review, or the action of another `ItemEvent`.
    """

    time_ns: int
    author: str
    action: str
    repository: str
    kind: str  # branch, tag, issue or patch
    title: str
    number: int = 0
    ref: bytes = b""


class LatestChanges:
    """The repositories and items that have changed last since this node's start. No row lists them by time.

    The owner calls `note` for each changed key of the forge.
    """

    def __init__(self) -> None:
        self._repositories: Lru[bytes, None] = Lru(NOTED_MAX)
        self._items: Lru[tuple[bytes, int], None] = Lru(NOTED_MAX)  # by a repository's id and a number

    def note(self, key: bytes) -> None:
        if key.startswith((rows.REFLOG, rows.ACTIVITY)):
            self._repositories.keep(key[_REPOSITORY_ID], None)
        if key.startswith(rows.ACTIVITY):
            self._items.keep((key[_REPOSITORY_ID], int.from_bytes(key[-4:])), None)

    def repository_ids(self) -> list[bytes]:
        return [identity for identity, _ in self._repositories.items()]

    def numbers_in(self, repository: Repository) -> list[int]:
        return [number for (identity, number), _ in self._items.items() if identity == repository.id]


def last_push_ns(repository: Repository) -> int:
    """Returns when a ref has last changed, or 0."""
    return max((entry.time_ns for entry in reflog.latest(repository, 1)), default=0)


def of_refs(repository: Repository, updates_max: int) -> list[Activity]:
    """Returns the last change of each branch and tag among the latest updates. One push gives one."""
    activities = []
    seen_refs = set()
    times_ns = set()
    for entry in reflog.latest(repository, updates_max):
        ref, old, new = entry.change
        is_superseded = ref in seen_refs  # also by a change that is left out, which may have deleted the ref
        seen_refs.add(ref)
        if is_superseded or entry.time_ns in times_ns or not ref.startswith((HEADS, TAGS)):
            continue
        times_ns.add(entry.time_ns)
        action = "pushed" if old else "created"
        activity = Activity(
            entry.time_ns,
            entry.user,
            action if new else "deleted",
            repository.settings.name,
            "branch" if ref.startswith(HEADS) else "tag",
            ref.split(b"/", 2)[2].decode(errors="backslashreplace"),
            ref=ref,
        )
        activities.append(activity)
    return activities


def latest_items(repository: Repository, changed: Iterable[int], newest_max: int) -> list[TrackerItem]:
    """Returns the items with the highest numbers, and those with the numbers `changed`."""
    start = rows.ITEM + repository.id
    newest = repository.store.range(start, prefix_end(start), limit=newest_max, keys_only=True, reverse=True)
    issues = IssueStore(repository)
    items = []
    for number in {*changed, *(int.from_bytes(key[-4:]) for key, _ in newest)}:
        with suppress(errors.NotFound):  # it was deleted
            items.append(issues.item(number))
    return items


def of_item(repository: Repository, item: TrackerItem) -> Activity:
    """Returns the last step of an issue or patch."""
    step = IssueStore(repository).last_step(item)
    if isinstance(step, ItemComment):
        action = step.verdict or "commented"
    elif step.action == "reviewed":
        action = step.details["verdict"]
    else:
        action = step.action
    name = repository.settings.name
    return Activity(step.created_ns, step.author, action, name, item.kind, item.title, item.number)
