"""What the pages offer for writing an issue, a patch or a comment: a preview, and the script `writing.js`.

The pages work without the script (`unsent.py`). With it, the browser keeps each typed text as a draft until a
page shows it as stored, or until the sign-out clears the site's storage. The script also shows a preview and
the box for a line in place, and keeps the folded files of a diff. The daemon renders both, as it does for a
browser without scripts.
"""

import zlib
from collections.abc import Iterable, Sequence
from dataclasses import replace
from importlib.resources import files
from typing import Any, Final

import trio

from aspenfs.features.access.core.identity.former_names import DELETED
from aspenfs.features.forge.core.tracker.items import MERGED, ItemComment, TrackerItem
from aspenfs.features.forge.core.tracker.mention_syntax import mentioned_names
from aspenfs.features.forge.core.validation import check_text
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.api import WebPage

SCRIPT: Final = files(__package__).joinpath("writing.js").read_text(encoding="utf-8")
MENTIONS_MARKED_MAX: Final = 200  # different names on one page, each of which the host looks up
_NOTHING_STORED: Final = {"comments": [], "titles": [], "opened_at": "", "is_merged": False}


def for_new_item(repository_visit: RepositoryVisit, page: WebPage, kind: str) -> WebPage:
    """Adds the script to the form for a new issue or patch."""
    newest = max(repository_visit.tracker.numbers(kind, limit=1), default=0)
    return _with_script(page, newest, _NOTHING_STORED)


def for_item(
    repository_visit: RepositoryVisit, page: WebPage, item: TrackerItem, comments: Sequence[ItemComment]
) -> WebPage:
    """Adds the script to a page of an issue or patch, with the digests of what the visitor has written there.

    Each has its number: that of the comment, or for a title that of the item. `opened_at` begins the subject
    of the drafts from which such an item is opened.
    """
    who = repository_visit.visitor.who
    own_comments = [comment for comment in comments if who.was(comment.author, comment.created_ns)]
    stored = {
        "comments": [(_digest(comment.text), comment.number) for comment in own_comments],
        "titles": [(_digest(item.title), item.number)] if who.was(item.author, item.created_ns) else [],
        "opened_at": f"{page.values['current']}/new",
        "is_merged": item.state == MERGED,
    }
    return _with_script(page, len(comments), stored)


def _with_script(page: WebPage, newest: int, stored: dict[str, Any]) -> WebPage:
    """Adds the script to a page whose template has the macro `writing_script`, if its visitor may write.

    What is sent from the page gets a higher number than `newest`.
    """
    if not page.values["may_comment"]:
        return page
    values = {**page.values, "newest": newest, "stored": stored}
    return replace(page, values=values, script=SCRIPT, fetches=True)


def _digest(text: str) -> int:
    """Returns the number by which `writing.js` recognises a text, whatever has become of its white space."""
    return zlib.crc32(b"".join(text.encode(errors="replace").split()))


async def notified(repository_visit: RepositoryVisit, texts: Iterable[tuple[str, int]]) -> list[str]:
    """Returns the names that these texts mention, and whose person can read them. Each text has its time."""
    repository = repository_visit.repository
    people = repository_visit.visitor.service.people
    is_reached: dict[str, bool] = {}  # by the mentioned name
    for text, time_ns in texts:
        for name in mentioned_names(text):
            if name not in is_reached and len(is_reached) < MENTIONS_MARKED_MAX:
                present_name = repository.former_names.follow(name, time_ns)
                is_known = repository.settings.lists(present_name) or people.is_known(present_name)
                is_known = is_known and not present_name.startswith(DELETED)
                is_reached[name] = is_known and not people.lacks_role(repository.settings, present_name)
        if "@" in text:
            await trio.lowlevel.checkpoint()
    return [name for name in is_reached if is_reached[name]]


async def preview(repository_visit: RepositoryVisit, tab: str) -> WebPage:
    """Shows the text of the field that the pressed button names. It stores nothing."""
    repository_visit.visitor.author(repository_visit.repository)  # refuses those who could not send it
    form = repository_visit.visit.form
    text = check_text("comment", form.get(form["preview"], ""))
    now_ns = repository_visit.visitor.service.forge.clock.time_ns()
    names = await notified(repository_visit, [(text, now_ns)])
    return repository_visit.page("preview.html", tab, text=text, notified=names)
