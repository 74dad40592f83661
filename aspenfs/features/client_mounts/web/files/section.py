"""Adds /~files to the site. It admits each request to its share like a mount, and bounds the transfers."""

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from starlette.responses import Response
from starlette.types import Receive

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.client_mounts.core.export import check_name
from aspenfs.features.client_mounts.service.member.server import ClientServer
from aspenfs.features.client_mounts.service.registry import Grant, admission_path
from aspenfs.features.client_mounts.web.files import downloads, uploads
from aspenfs.features.client_mounts.web.files.filters import SEGMENT
from aspenfs.features.client_mounts.web.files.mount import Names, ShareMount, mounted, names_in
from aspenfs.features.client_mounts.web.files.pages import PathPage
from aspenfs.features.client_mounts.web.files.people import SharePages, may_administer
from aspenfs.features.site.api import Site, SiteSection, Visit, WebPage

# Uploads and downloads that one member serves at once. Each takes up to 3 MiB, and one of its request slots.
TRANSFERS_MAX: Final = 64
HOLDER_TRANSFERS_MAX: Final = 12  # of these for one person; a browser makes six connections


class FilesSection:
    def __init__(self, site: Site, server: ClientServer) -> None:
        self._site = site
        self._server = server
        self._transfers = Counter[str]()  # by `Grant.holder`, while it has any

    def section(self) -> SiteSection:
        return SiteSection(
            SEGMENT, "Files", __package__, self._answer, shows=_is_in_menu, rank=25, upload=self._upload
        )

    async def _answer(self, visit: Visit) -> WebPage | Response:
        caller = await self._site.admit(visit, is_own_image=downloads.is_own_image(visit))
        if visit.path == SEGMENT.encode() or visit.query.get("tab") == "people":
            return await self._administer(visit, caller)
        share, names = _place(visit)
        grant = await self._admit(visit, share)
        if visit.is_post:
            await self._begin_change(grant, caller)
        elif visit.query.get("tab") in ("versions", "deleted") and not grant.stored.export.is_writable:
            raise errors.NotPermitted("only those who may change a share see its history")
        remote = visit.peer.remote
        async with mounted(self._server, grant, remote) as mount:
            if visit.query.keys() & {"download", "image"} and not visit.is_post:
                return await downloads.answer(visit, mount, names, partial(self._transfer, grant, remote))
            return await PathPage(visit, mount, names, may_administer=may_administer(caller)).answer()

    async def _administer(self, visit: Visit, caller: Authorizer) -> WebPage | Response:
        pages = SharePages(self._server, visit, caller)
        if visit.path == SEGMENT.encode():
            return await pages.answer_list()
        share, _ = _place(visit)
        return await pages.answer_people(share)

    async def _upload(self, visit: Visit, receive: Receive) -> Response:
        try:
            caller = await self._site.admit(visit)
            share, names = _place(visit)
            grant = await self._admit(visit, share)
            await self._begin_change(grant, caller)
            async with self._transfer(grant, visit.peer.remote) as mount:
                return await uploads.answer(visit, mount, names, receive)
        except errors.AspenError as error:
            if isinstance(error, errors.AccessDenied) and not visit.is_admitted:
                raise  # the session has ended
            return uploads.refusal(error)

    async def _admit(self, visit: Visit, share: str) -> Grant:
        """Checks and audits the visitor as for a new mount. An export that is no share has no pages."""
        registry = self._server.registry
        refusal = errors.NotPermitted("no share of this name is shared with you")
        if (stored := await registry.find(share)) and not stored.export.is_share:
            raise refusal
        try:
            grant = await registry.admit(visit.token or "", share, visit.peer.remote)
        except errors.AccessDenied as error:
            if error.reason == Reason.NO_EXPORT:
                raise refusal from None
            raise
        if not grant.stored.export.is_share:  # it has just been made
            raise refusal
        return grant

    async def _begin_change(self, grant: Grant, caller: Authorizer) -> None:
        """Audits a reader's refusal, which each call would repeat with EROFS, before any other check."""
        export = grant.stored.export
        if not export.is_writable:
            try:
                caller.require(SecretsOperation.UPDATE, admission_path(export.name))
            except errors.AccessDenied:
                raise errors.AccessDenied("you may only read this share: ask an administrator") from None
        await self._server.share_kernel_cache()

    @asynccontextmanager
    async def _transfer(self, grant: Grant, remote: str) -> AsyncIterator[ShareMount]:
        transfers = self._transfers
        if transfers.total() >= TRANSFERS_MAX or transfers[grant.holder] >= HOLDER_TRANSFERS_MAX:
            raise errors.Overloaded(
                f"too many uploads and downloads at once (limit {HOLDER_TRANSFERS_MAX} per person, "
                f"{TRANSFERS_MAX} per member): try again when one has ended"
            )
        transfers[grant.holder] += 1
        try:
            async with mounted(self._server, grant, remote) as mount:
                yield mount
        finally:
            transfers[grant.holder] -= 1
            if not transfers[grant.holder]:
                del transfers[grant.holder]


def _is_in_menu(caller: Authorizer) -> bool:
    return caller.may_reach("exports") or may_administer(caller)


def _place(visit: Visit) -> tuple[str, Names]:
    """Returns the name of the share in a request's address, and the path in it."""
    _, _, rest = visit.path.partition(b"/")
    share, _, path = rest.partition(b"/")
    return check_name(share.decode(errors="replace"), "a share"), names_in(path)
