"""The web pages for issues and patches: lists, a new issue, and single items. `actions.py` handles
the forms.
"""

import re
from typing import Any, Final

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.forge.core.tracker.items import (
    ISSUE,
    OPEN,
    PATCH,
    ItemComment,
    PatchRevision,
    TrackerItem,
)
from aspenfs.features.forge.web.pages import actions, commits
from aspenfs.features.forge.web.pages.repository_visit import ROWS, RepositoryVisit
from aspenfs.features.site.web.visit import WebPage, no_page, number, redirect

_PLURALS: Final = {ISSUE: "issues", PATCH: "patches"}
# The visitor can mend these on the same page. Any other error gets a page of its own, with the typed text.
_MENDABLE: Final = (errors.InvalidArgument, errors.TooLarge, errors.Stale, errors.Conflict)


async def answer(kind: str, place: RepositoryVisit) -> WebPage | Response:
    if not place.rest:
        return await _list(kind, place)
    if (kind, place.rest) == (ISSUE, b"new"):
        return await _new_issue(place)
    matched = re.fullmatch(rb"([0-9]{1,10})(?:/(changes))?", place.rest)
    if matched is None:
        raise no_page()
    item = place.tracker.item(int(matched[1]))
    if item.kind != kind:  # #12 in a text may mean either
        return redirect(_address(place, item))
    show = _changes if matched[2] and kind == PATCH else _conversation
    if not place.visit.is_post:
        if show is _changes and "raw" in place.visit.query:
            return await commits.raw_diff(place, *await _compared(place, item))
        return await show(place, item)
    try:
        return redirect(_address(place, item) + await actions.perform(place, item))
    except _MENDABLE as error:
        return (await show(place, place.tracker.item(item.number))).refused(error)


def _address(place: RepositoryVisit, item: TrackerItem) -> str:
    return f"{place.base}/{_PLURALS[item.kind]}/{item.number}"


async def _list(kind: str, place: RepositoryVisit) -> WebPage:
    query = place.visit.query
    state = query.get("state") or OPEN
    found = await place.tracker.items(
        kind,
        None if state == "all" else state,
        label=query.get("label", ""),
        assignee=query.get("assignee", ""),
        author=query.get("author", ""),
        search=query.get("q", ""),
        before=number(query, "before", 0),
        limit=ROWS + 1,
    )
    return place.page(
        "items.html",
        _PLURALS[kind],
        found=found[:ROWS],
        has_more=len(found) > ROWS,
        state=state,
        counts=place.tracker.counts(kind),
    )


async def _new_issue(place: RepositoryVisit) -> WebPage | Response:
    who, form = place.visitor.author(place.repository), place.visit.form
    page = place.page("new_issue.html", "issues")
    if not place.visit.is_post:
        return page
    try:
        labels = sorted(actions.names_in(form.get("labels", "")))
        item = await place.tracker.open_issue(who, form.get("title", ""), form.get("body", ""), labels)
    except _MENDABLE as error:
        return page.refused(error)
    return redirect(_address(place, item))


def _may_edit(place: RepositoryVisit, entry: TrackerItem | ItemComment) -> bool:
    return place.tracker.may_edit(entry, place.visitor.who)


def _page(place: RepositoryVisit, template: str, item: TrackerItem, **values: Any) -> WebPage:
    here, may_edit = _address(place, item), _may_edit(place, item)
    return place.page(template, _PLURALS[item.kind], item=item, here=here, may_edit=may_edit, **values)


async def _conversation(place: RepositoryVisit, item: TrackerItem) -> WebPage:
    """Shows an item with its timeline. It never awaits, so head, reviews, checks and obstacles are
    consistent.
    """
    tracker = place.tracker
    timeline = tracker.timeline(item.number)
    values: dict[str, Any] = {
        "body": tracker.body(item.number),
        "timeline": timeline,
        "editable": {
            one.number for one in timeline if isinstance(one, ItemComment) and _may_edit(place, one)
        },
    }
    if item.kind == PATCH:
        values |= {
            "checks": [check._asdict() for check in tracker.checks(item.head)],
            "obstacles": tracker.obstacles(item),
            "counting": tracker.counting(item),
            "may_merge": tracker.may_merge(item, place.visitor.who),
        }
    return _page(place, "conversation.html", item, **values)


def _revision(place: RepositoryVisit, patch: TrackerItem, field: str) -> PatchRevision:
    """Returns the revision that the query parameter `field` names, else the latest. Raises NotFound if
    unknown.
    """
    wanted = number(place.visit.query, field, patch.revisions[-1].number)
    for revision in patch.revisions:
        if revision.number == wanted:
            return revision
    raise errors.NotFound(f"patch {patch.number} has no revision {wanted}")


async def _compared(place: RepositoryVisit, patch: TrackerItem) -> tuple[bytes, bytes]:
    shown = _revision(place, patch, "revision")
    new = shown.commit.encode()
    if place.visit.query.get("since"):
        return _revision(place, patch, "since").commit.encode(), new
    return await commits.fork_of(place, shown.base.encode(), new), new


async def _changes(place: RepositoryVisit, patch: TrackerItem) -> WebPage:
    shown = _revision(place, patch, "revision")
    diff = await commits.diff(place, *await _compared(place, patch))
    added = await commits.between(place, shown.base.encode(), shown.commit.encode())
    return _page(place, "changes.html", patch, shown=shown, diff=diff, added=added)
