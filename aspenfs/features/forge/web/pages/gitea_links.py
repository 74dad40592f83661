"""Leads links to Gitea's pages, such as /team/app/pulls/7, to the forge's pages with the same subject.

The first redirect depends on the address alone, so it cannot reveal whether a repository exists. The page
at its end checks the visitor's rights. An import may have changed the number of an issue or pull request, so
those links take a second step: `imported_item` is a page of the repository, and runs after that check.
"""

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

from starlette.responses import RedirectResponse, Response

from aspenfs import errors
from aspenfs.features.forge.core.names import REPOSITORY_BYTES_MAX, check_repository
from aspenfs.features.forge.core.tracker.importer import local_number
from aspenfs.features.forge.core.tracker.items import PATCH
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.api import Visit, no_page

_NAME_SEGMENTS_MIN: Final = 2  # OWNER/NAME; a Gitea below a path such as /git/ has more
_NUMBER: Final = "([0-9]{1,10})"


def _file_pages(gitea_page: str, own_page: str) -> list[tuple[str, str]]:
    """Returns the translations for a page whose address goes on with a revision and a path."""
    return [
        (f"{gitea_page}/branch/(.+)", rf"{own_page}/refs/heads/\1"),
        (f"{gitea_page}/tag/(.+)", rf"{own_page}/refs/tags/\1"),
        (f"{gitea_page}/(?:commit/)?(.+)", rf"{own_page}/\1"),
    ]


# What follows a repository's name in Gitea, and what follows its /-/ here. The first match counts.
_TRANSLATIONS: Final = tuple(
    (re.compile(gitea_page), own_page)
    for gitea_page, own_page in (
        ("(issues|issues/new|branches|tags|settings)", r"\1"),
        ("pulls", "patches"),
        (f"(?:issues|pulls)/{_NUMBER}(?:/commits)?", r"imported/\1"),
        (f"pulls/{_NUMBER}/files", r"imported/\1/changes"),
        (rf"pulls/{_NUMBER}\.diff", r"imported/\1/changes?raw=1"),
        (r"commit/([0-9a-f]+)", r"commit/\1"),
        (r"commit/([0-9a-f]+)\.diff", r"commit/\1?raw=1"),
        (r"compare/(.+?)\.{2,3}(.+)", r"compare?from=\1&to=\2"),
        ("archive/(.+)", r"archive/\1"),
        ("releases", "tags"),
        ("releases/tag/(.+)", r"tree/refs/tags/\1"),
        *_file_pages("src", "tree"),
        *_file_pages("(?:raw|media)", "raw"),
        *_file_pages("blame", "blame"),
        *_file_pages("commits", "log"),
    )
)


def redirect_to_forge(visit: Visit) -> Response:
    """Redirects a short URL to its page below /forge. Raises NotFound if it cannot name a repository."""
    segments = quote(visit.path).split("/")  # so that a `?` in a file's name does not begin a query
    if len(segments) < _NAME_SEGMENTS_MIN and not _is_navigation(visit):
        raise no_page()  # such as /favicon.ico or /robots.txt, which must not lead to the sign-in
    name, page = _split(segments)
    try:
        name = check_repository(name.replace("%2B", "+"))  # the only character of a name that was quoted
    except errors.InvalidArgument:
        raise no_page() from None
    return _redirect(visit, f"/forge/{name}/-/{page}" if page else f"/forge/{name}")


def _is_navigation(visit: Visit) -> bool:
    return visit.is_from_browser and "text/html" in visit.request.headers.get("accept", "")


def _split(segments: Sequence[str]) -> tuple[str, str]:
    """Returns the repository that a path names, and the forge's page for the rest of it, or ""."""
    for count in range(1, len(segments)):
        name = "/".join(segments[:count])
        if len(name) > REPOSITORY_BYTES_MAX:  # a path can have thousands of segments
            break
        if segments[count] == "-":  # the forge's own spelling
            return name, "/".join(segments[count + 1 :])
        if count >= _NAME_SEGMENTS_MIN and (page := _translated("/".join(segments[count:]))):
            return name, page
    return "/".join(segments), ""


def _translated(gitea_page: str) -> str | None:
    for pattern, own_page in _TRANSLATIONS:
        if matched := pattern.fullmatch(gitea_page):
            return matched.expand(own_page)
    return None


async def imported_item(repository_visit: RepositoryVisit) -> Response:
    """Redirects from the number that an issue or pull request had in Gitea to its page."""
    matched = re.fullmatch(rb"([0-9]{1,10})(/changes)?", repository_visit.rest)
    if matched is None:
        raise no_page()
    item = repository_visit.tracker.item(local_number(repository_visit.repository, int(matched[1])))
    if item.kind != PATCH:
        return _redirect(repository_visit.visit, f"{repository_visit.base}/issues/{item.number}")
    tab = "/changes" if matched[2] else ""
    return _redirect(repository_visit.visit, f"{repository_visit.base}/patches/{item.number}{tab}")


def _redirect(visit: Visit, address: str) -> Response:
    """Redirects with the visit's query, and not permanently: a later import may change a number."""
    if query := visit.address.partition("?")[2]:
        separator = "&" if "?" in address else "?"
        address += separator + query
    return RedirectResponse(address, 307)
