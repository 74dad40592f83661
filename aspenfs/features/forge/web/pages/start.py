"""The forge's part of the start page: what waits for the visitor, recent activity, and their repositories.

No row lists the repositories of a person, and the page must not cost more in a large cluster. So it examines
only the likeliest ones, and says so if there are others.
"""

from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.forge.core import activity, scopes
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.issue_store import IssueStore
from aspenfs.features.forge.core.tracker.items import OPEN, PATCH
from aspenfs.features.forge.core.tracker.waiting import WaitingItem
from aspenfs.features.forge.web.authentication import Visitor

EXAMINED_MAX: Final = 100  # repositories from the start of the alphabet, and as many that policies name
SHOWN_MAX: Final = 10  # rows of each box


async def panel(visitor: Visitor) -> dict[str, Any]:
    """Returns the values for `start_parts.html`."""
    forge = visitor.service.forge
    first_names = forge.names("", EXAMINED_MAX + 1)
    has_examined_all = len(first_names) <= EXAMINED_MAX
    repositories = await _readable(visitor, [*first_names, *_names_in_policies(visitor)])
    by_group, is_complete = await forge.waiting.glance(visitor.who, repositories)
    waiting: dict[tuple[str, int], tuple[str, WaitingItem]] = {}  # each item once, with its first group
    for group, entries in by_group.items():
        for entry in entries:
            waiting.setdefault((entry.repository, entry.number), (group, entry))
    shown = repositories[:SHOWN_MAX]
    return {
        "rows": [_row(repository) for repository in shown],
        "has_more": len(repositories) > len(shown) or not has_examined_all,
        "may_create": bool(visitor.folders()),
        "waiting": list(waiting.values())[:SHOWN_MAX],
        "waiting_count": len(waiting),
        "is_waiting_complete": is_complete and has_examined_all,
        "activity": await _activity(visitor, shown),
    }


def _names_in_policies(visitor: Visitor) -> list[str]:
    """Returns the repositories that the visitor's policies name, alone or by their folder."""
    paths = visitor.authorizer.paths(SecretsOperation.READ) if visitor.authorizer else []
    names: list[str] = []
    for path in paths:
        top, _, name = path.partition("/")
        if top != scopes.PATH or len(names) >= EXAMINED_MAX:
            continue
        if name.endswith("/*"):
            names += visitor.service.forge.names(name.removesuffix("/*"), EXAMINED_MAX - len(names))
        else:
            names.append(name)
    return names


async def _readable(visitor: Visitor, names: list[str]) -> list[Repository]:
    """Returns those of the named and the lately changed repositories that the visitor may read, the one with
    the latest activity first.
    """
    forge = visitor.service.forge
    candidates = set(names)
    for identity in forge.latest.repository_ids():
        with suppress(errors.Stale):
            candidates.add(forge.by_id(identity).settings.name)
    active_ns: dict[Repository, int] = {}
    for name in sorted(candidates):
        with suppress(errors.NotFound, errors.Stale):  # it was deleted, or a policy has named none
            repository = forge.find(name)
            if visitor.may_read(repository):
                items = activity.latest_items(repository, forge.latest.numbers_in(repository)[-1:], 1)
                times_ns = [activity.last_push_ns(repository), *(item.updated_ns for item in items)]
                active_ns[repository] = max(times_ns)
        await trio.lowlevel.checkpoint()
    return sorted(active_ns, key=lambda repository: -active_ns[repository])


def _row(repository: Repository) -> dict[str, Any]:
    settings = repository.settings
    open_patches = IssueStore(repository).counts(PATCH)[OPEN]
    return {"name": settings.name, "description": settings.description, "open_patches": open_patches}


async def _activity(visitor: Visitor, repositories: list[Repository]) -> list[activity.Activity]:
    found = []
    for repository in repositories:
        changed = visitor.service.forge.latest.numbers_in(repository)[-SHOWN_MAX:]
        with suppress(errors.NotFound, errors.Stale):  # it was deleted meanwhile
            found += activity.of_refs(repository, SHOWN_MAX)
            for item in activity.latest_items(repository, changed, SHOWN_MAX):
                found.append(activity.of_item(repository, item))
        await trio.lowlevel.checkpoint()
    return sorted(found, key=lambda one: -one.time_ns)[:SHOWN_MAX]
