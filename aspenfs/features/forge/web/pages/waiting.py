"""The page /waiting: what waits for the visitor in all repositories."""

from typing import Final

from aspenfs import errors
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.site.api import WebPage

SHOWN_MAX: Final = 200  # of each group


async def page(visitor: Visitor) -> WebPage:
    if visitor.is_anonymous:
        raise errors.AccessDenied("sign in to see the items that are waiting for you")
    by_group = await visitor.service.forge.waiting.of(visitor.who, visitor.may_read)
    groups = {group: (entries[:SHOWN_MAX], len(entries)) for group, entries in by_group.items()}
    return WebPage("waiting.html", {"groups": groups})
