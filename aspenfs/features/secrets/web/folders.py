"""The page of a folder of secrets or keys: its entries, or the names below it that match a search.

A page begins behind the last name of the one before, so its cost does not depend on the size of the folder.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from typing import Final
from urllib.parse import quote, unquote

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.secrets.web.addresses import address_of
from aspenfs.features.secrets.web.places import KeyPlace, SecretPlace
from aspenfs.features.secrets.web.sharing import may_share
from aspenfs.features.site.api import ROWS, Visit, WebPage, redirect

_STEP: Final = 128  # names that a search examines before other tasks run

Place = SecretPlace | KeyPlace


async def answer(visit: Visit, place: Place) -> WebPage | Response:
    """Shows one page of a folder: its deleted keys, the results of a search, or its entries.

    A visitor who may not list the folder, but has rights below it, sees the entries that those rights name.
    Details are shown only for values that the visitor may read. One name more than fits is fetched, to learn
    whether another page follows.
    """
    authorizer = place.authorizer
    folder = place.name
    words = visit.query.get("q", "").casefold().split()
    if name := visit.query.get("open", "").strip():
        return redirect(address_of(place.top + folder + name, visit.section))
    listing = place.listing(folder)
    require_way(place)
    may_list = authorizer.may(SecretsOperation.LIST, listing)
    after = unquote(visit.query.get("after", ""), errors="replace" if place.top else "surrogateescape")
    are_deleted = False
    if isinstance(place, KeyPlace) and visit.query.get("deleted"):
        with authorizer.record(SecretsOperation.LIST, listing):
            names = await place.deleted(words, after, ROWS + 1)
            are_deleted = True
    elif words:
        with authorizer.record(SecretsOperation.LIST, listing):
            names = await _search(place, words, after)
    elif may_list:
        names = list(await place.names(after, ROWS + 1))
    else:
        names = [name for name in _way(place, folder) if name > after]
    rows = [(name, bool(words) or are_deleted or not name.endswith("/")) for name in names[:ROWS]]
    readable = [
        name
        for name, is_value in rows
        if is_value and authorizer.may(SecretsOperation.READ, place.path(folder + name))
    ]
    values = {
        "path": place.top + folder,
        "rows": rows,
        "facts": await place.described(readable),
        "after": quote(rows[-1][0], errors="surrogateescape") if len(names) > ROWS else "",
        "may_list": may_list,
        "may_share": isinstance(place, SecretPlace) and may_share(authorizer),
        "are_deleted": are_deleted,
        "may_create": authorizer.may(SecretsOperation.CREATE, place.path(f"{folder}*"))
        or authorizer.may_create_below(place.path(folder).removesuffix("/")),
    }
    return WebPage("folder.html", values)


def require_way(place: Place) -> None:
    """Raises AccessDenied unless the visitor has some right in or below this folder."""
    listing = place.listing(place.name)
    if not (place.authorizer.may_reach(place.path(place.name)) or place.authorizer.may_reach(listing)):
        place.authorizer.require(SecretsOperation.LIST, listing)


def _way(place: Place, folder: str) -> list[str]:
    """Returns the entries that the visitor's own rules spell out, for a folder that it may not list."""
    acl = place.authorizer.subject.acl
    entries = []
    for name in {*acl.named_in(place.path(folder)), *acl.named_in(place.listing(folder))}:
        with suppress(errors.InvalidArgument, errors.NameTooLong):  # a rule can name any text
            may_read = place.authorizer.may(SecretsOperation.READ, place.path(folder + name))
            candidates = [name, f"{name}/"] if may_read else [f"{name}/"]
            entries += [entry for entry in candidates if place.has(folder + entry)]
    return sorted(entries)


def finder(place: Place) -> Callable[[str], bool]:
    """Returns a test of whether the visitor could find a name below this folder by opening each folder."""

    @lru_cache
    def shown_in(folder: str) -> frozenset[str] | None:
        may_list = place.authorizer.may(SecretsOperation.LIST, place.listing(folder))
        return None if may_list else frozenset(_way(place, folder))

    def is_shown(name: str) -> bool:
        folder = place.name
        *above, last = name.split("/")
        for entry in (*(f"{component}/" for component in above), last):
            if (shown := shown_in(folder)) is not None and entry not in shown:
                return False
            folder += entry
        return True

    return is_shown


async def _search(place: Place, words: list[str], after: str) -> list[str]:
    """Returns the matching names that the visitor could find: a page, and one more if there is one."""
    is_shown = finder(place)
    matches = []
    for count, name in enumerate(place.walk(after)):
        if all(map(name.casefold().__contains__, words)) and is_shown(name):
            matches.append(name)
            if len(matches) > ROWS:
                break
        if count % _STEP == 0:
            await trio.lowlevel.checkpoint()
    return matches
