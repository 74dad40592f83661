"""Streams the files of a commit as tar.gz or zip, at the client's pace and in constant memory."""

import logging
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import trio
from starlette.responses import PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from aspenfs import errors
from aspenfs.features.forge.core.history import Commit
from aspenfs.features.forge.service.git_process import Sink, stream_git
from aspenfs.features.forge.service.page_git import NICENESS
from aspenfs.features.forge.web.pages.files import INERT
from aspenfs.features.forge.web.pages.repository_visit import RepositoryVisit
from aspenfs.features.site.web.visit import status_of

log = logging.getLogger(__name__)

_TYPES: Final = {"tar.gz": "application/gzip", "zip": "application/zip"}


async def archive(place: RepositoryVisit) -> Response:
    """Serves `archive/REVISION.tar.gz` or `.zip`. Its files are in one directory, named like the archive."""
    named = re.fullmatch(rb"(.+)\.(tar\.gz|zip)", place.rest)
    if named is None:
        raise errors.NotFound("the name of an archive is a branch, a tag or a commit id, and .tar.gz or .zip")
    commit, form = await place.history.resolve(named[1]), named[2].decode()
    stem = f"{place.repository.settings.name.rpartition('/')[2]}-{named[1].decode(errors='replace')}"
    stem = re.sub(r"[^\w.+-]", "-", stem, flags=re.ASCII)[:200]
    headers = {**INERT, "content-disposition": f'attachment; filename="{stem}.{form}"'}
    return _Stream(partial(_write, place, commit, form, stem + "/"), headers, _TYPES[form])


async def _write(place: RepositoryVisit, commit: Commit, form: str, prefix: str, sink: Sink) -> None:
    arguments = ["archive", f"--prefix={prefix}", commit.id.decode()]
    async with place.git.copy_for_archive(place.repository) as path:
        code, cause = await stream_git(path, [*arguments, f"--format={form}"], sink, niceness=NICENESS)
    if code:
        raise errors.Unavailable(f"git archive failed: {cause.strip()[:200] or code}")


class _Stream(Response):
    """A response of unknown length, which `write` produces. An error before the first byte gets its status.
    After it, the connection closes without the last chunk, so no client takes the part for the whole.
    """

    def __init__(self, write: Callable[[Sink], Awaitable[None]], headers: dict[str, str], kind: str) -> None:
        super().__init__(None, 200, headers, kind)
        del self.headers["content-length"]
        self._write = write

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_begun, failure = False, None

        async def write(data: bytes, is_last: bool = False) -> None:
            nonlocal is_begun
            if not is_begun:
                is_begun = True
                await send({"type": "http.response.start", "status": 200, "headers": self.raw_headers})
            await send({"type": "http.response.body", "body": data, "more_body": not is_last})

        async def notice_disconnect() -> None:
            await receive()
            nursery.cancel_scope.cancel()

        is_whole = False
        async with trio.open_nursery() as nursery:
            nursery.start_soon(notice_disconnect)
            try:
                if scope["method"] != "HEAD":
                    await self._write(write)
                is_whole = True
            except errors.AspenError as error:
                failure = error
            nursery.cancel_scope.cancel()
        if is_whole:
            await write(b"", is_last=True)
        elif failure and is_begun:
            log.info("pages: an archive was cut short: %s", failure)
        elif failure:
            headers = {**INERT, "x-content-type-options": "nosniff"}
            await PlainTextResponse(f"{failure}\n", status_of(failure), headers)(scope, receive, send)
