"""Identifies the visitor and routes the requests for pages below /forge; also lists the repositories.

A URL path is /forge/REPOSITORY/-/PAGE/REST. No part of a repository's name can be `-`. Paths that belong to
no section are taken for short URLs, which lack /forge.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import accumulate
from typing import Any, Final
from urllib.parse import quote

import trio
from starlette.responses import RedirectResponse, Response

from aspenfs import errors
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.forge.core.names import HEADS, SUFFIX, TAGS, check_repository
from aspenfs.features.forge.core.policy import PIJUL
from aspenfs.features.forge.core.ports import ANONYMOUS
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.short_urls import may_be_short_url
from aspenfs.features.forge.core.tracker.items import ISSUE, PATCH
from aspenfs.features.forge.pijul import page as pijul_page
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.web import authentication
from aspenfs.features.forge.web.pages import (
    account,
    archives,
    commits,
    files,
    gitea_links,
    items,
    search,
    settings,
    start,
    waiting,
)
from aspenfs.features.forge.web.pages.repository_visit import ROWS, RepositoryVisit, badges
from aspenfs.features.site.api import Site, SiteSection, Visit, WebPage, no_page
from aspenfs.limits import NAME_BYTES_MAX

_PAGES: Final[Mapping[bytes, Callable[[RepositoryVisit], Awaitable[WebPage | Response]]]] = {
    b"": files.tree,
    b"tree": files.tree,
    b"blame": files.blame,
    b"raw": files.raw,
    b"archive": archives.archive,
    b"search": search.search,
    b"find": search.find,
    b"log": commits.log,
    b"commit": commits.commit,
    b"compare": commits.compare,
    b"branches": partial(commits.refs, HEADS),
    b"tags": partial(commits.refs, TAGS),
    b"settings": settings.answer,
    b"issues": partial(items.answer, ISSUE),
    b"patches": partial(items.answer, PATCH),
    b"imported": gitea_links.imported_item,
}


def add_to(site: Site, service: ForgeService) -> None:
    answer = partial(_answer, service)
    identify = partial(_identify, service)
    package = "aspenfs.features.forge.web.pages"
    for_me = partial(_waiting, service)
    shows = partial(_is_of_use, service)
    site.add(SiteSection("forge", "Repositories", package, answer, identify, shows, rank=10, is_public=True))
    site.add(
        SiteSection("waiting", "For me", package, for_me, shows=lambda who: who.may_reach("forge"), rank=20)
    )
    site.add(SiteSection("account", "", package, partial(_account, site, service)))
    site.other_pages = partial(_answer_short_url, service)
    site.start.panels["repositories"] = partial(_start, service)


def _is_of_use(service: ForgeService, authorizer: Authorizer) -> bool:
    """Whether a visitor has rights in the forge, or a repository may be public. It examines only a few."""
    with suppress(errors.AspenError):
        return authorizer.may_reach("forge") or any(
            count == ROWS or ANONYMOUS in service.forge.find(name).settings.readers
            for count, name in enumerate(service.forge.names("", ROWS + 1))
        )
    return True


async def _start(service: ForgeService, visit: Visit, authorizer: Authorizer) -> dict[str, Any] | None:
    if not _is_of_use(service, authorizer):
        return None
    # The site has checked the token, but perhaps without a quorum, and so by rights that may have ended.
    await service.forge.store.barrier()
    return await start.panel(
        await authentication.identify(service, visit.peer, visit.token, is_repeated=True)
    )


async def _account(site: Site, service: ForgeService, visit: Visit) -> WebPage | Response:
    visitor = await _identify(service, visit)
    if visit.token and account.adds_credential(visit) and not visit.is_recent:
        return await site.sign_in_again(visit)
    return await account.answer(visit, visitor)


async def _waiting(service: ForgeService, visit: Visit) -> WebPage:
    if visit.path != b"waiting":
        raise no_page()
    return await waiting.page(await _identify(service, visit))


async def _identify(service: ForgeService, visit: Visit) -> authentication.Visitor:
    visit.token = visit.token or authentication.token_in(visit.request.headers)
    if visit.audits_itself:
        await service.forge.store.barrier()
    visitor = await authentication.identify(service, visit.peer, visit.token, is_repeated=visit.audits_itself)
    visit.name = visitor.who.name if visitor.is_named else ""
    if visitor.is_named:
        visit.menu_counters["waiting"] = partial(service.forge.waiting.count, visitor.who, visitor.may_read)
    return visitor


async def _answer(service: ForgeService, visit: Visit) -> WebPage | Response:
    raw_name, _, below = visit.path.partition(b"/")[2].partition(b"/-/")
    is_download = below.startswith((b"raw/", b"archive/"))
    if is_download and not visit.token:  # without a session, it takes the same credentials as a clone
        visitor = await authentication.identify_by_headers(service, visit.peer, visit.request.headers)
    else:
        visitor = await _identify(service, visit)
    if visit.path == b"forge/-/new":
        return await settings.new_repository(visit, visitor)
    if not raw_name:
        return await _repositories(visit, visitor, "")
    if visit.query.get("go-get") == "1" and not below:
        return _go_import(visit, visitor, raw_name.decode(errors="replace"))
    page, _, rest = below.partition(b"/")
    try:
        name = check_repository(raw_name.decode(errors="replace"))
        handler = _PAGES[page]
    except errors.InvalidArgument, KeyError:
        raise no_page() from None
    if not below:
        folder = await _repositories(visit, visitor, name)
        if folder.values["is_known"]:
            return folder
    repository = visitor.find(name)
    if repository.settings.name != name:
        return _to_new_name(visit, repository.settings.name, below)
    _require_shown_repository(visit, visitor, repository)
    if repository.settings.kind == PIJUL and page != b"settings":
        if page not in (b"", b"log"):
            raise errors.NotFound(
                f"{name} is a Pijul repository, so only its log can be shown: clone it to see its files"
            )
        handler = pijul_page.log
    return await handler(RepositoryVisit(visit, visitor, repository, rest))


def _require_shown_repository(visit: Visit, visitor: authentication.Visitor, repository: Repository) -> None:
    """Raises Stale for a form from the page of a repository that has had this name before.

    The error's page hands the typed texts back. The namesake's own page would offer to send them there.
    """
    shown_id = visit.shown.get("repository")
    if shown_id in ("", repository.id.hex()):
        return
    whereabouts = "was renamed or deleted"
    with suppress(ValueError, errors.Stale):  # it is no id, or that of a deleted repository
        shown = visitor.service.forge.by_id(bytes.fromhex(shown_id))
        if not shown.settings.deleted and visitor.may_read(shown):
            whereabouts = f"is now called {shown.settings.name}"
    raise errors.Stale(
        f"the repository of your page {whereabouts}, and {repository.settings.name} is another one, "
        "so nothing was done"
    )


async def _answer_short_url(service: ForgeService, visit: Visit) -> WebPage | Response:
    path = visit.path.decode(errors="replace")
    if visit.is_post or not may_be_short_url(path):
        raise no_page()
    if visit.query.get("go-get") == "1" and "/-/" not in path:
        # A redirect would not do: Go refuses an answer whose prefix is not that of its import path.
        return _go_import(visit, await _identify(service, visit), path, is_short=True)
    return gitea_links.redirect_to_forge(visit)


def _go_import(
    visit: Visit, visitor: authentication.Visitor, path: str, *, is_short: bool = False
) -> WebPage:
    """Tells `go get` which repository has the package at `path` (https://go.dev/ref/mod#vcs-find)."""
    name = path
    for prefix in accumulate(path[:NAME_BYTES_MAX].split("/"), "{}/{}".format):
        with suppress(errors.NotFound):
            if visitor.may_read(visitor.service.forge.follow(prefix)):
                name = prefix  # the longest, since a former name may be a folder by now
    present_name = visitor.find(name).settings.name
    if is_short:
        # The clone URL is Gitea's too, since git's `insteadOf` and credentials may be set up for that one.
        import_path = name
        clone_path = name.removesuffix(SUFFIX)
    else:
        import_path = f"forge/{name}"
        clone_path = f"forge/{present_name}"
    values = {"import_path": import_path, "clone_path": clone_path, "repository": present_name}
    return WebPage("go_import.html", values)


def _to_new_name(visit: Visit, name: str, below: bytes) -> Response:
    """Redirects to the same page of a renamed repository, but not for good: the name can be taken again."""
    path = f"/forge/{quote(name)}" + (f"/-/{quote(below)}" if below else "")
    query = visit.address.partition("?")[2]
    return RedirectResponse(f"{path}?{query}" if query else path, 307)


async def _repositories(visit: Visit, visitor: authentication.Visitor, folder: str) -> WebPage:
    """Lists the repositories in a folder that the visitor may read. `is_known` is False if there are none."""
    forge = visitor.service.forge
    words = visit.query.get("q", "").casefold().split()
    page = visit.page_number
    is_known = False
    listed = []
    for name in forge.names(folder):
        with suppress(errors.NotFound, errors.Stale):  # deleted meanwhile
            repository = forge.find(name)
            if visitor.may_read(repository):
                is_known, description = True, repository.settings.description
                text = f"{name} {description}".casefold()
                if all(word in text for word in words):
                    listed.append((name, description, badges(repository)))
        if len(listed) > page * ROWS:
            break
        await trio.lowlevel.checkpoint()
    shown = listed[(page - 1) * ROWS : page * ROWS]
    has_more = len(listed) > page * ROWS
    values = {"folder": folder, "is_known": is_known, "found": shown, "page": page, "has_more": has_more}
    return WebPage("repositories.html", values | {"may_create": bool(visitor.folders())})
