"""The response by which a page sends a user's file, and the headers that keep a browser from running it."""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

from starlette.responses import PlainTextResponse, Response
from starlette.types import Receive, Scope, Send

from aspenfs import errors
from aspenfs.features.site.web.visit import status_of
from aspenfs.web.downloads import Sink, while_connected

log = logging.getLogger(__name__)

INERT: Final = {"content-security-policy": "default-src 'none'; style-src 'unsafe-inline'; sandbox"}


class Download(Response):
    """A response whose body `write` produces. An error before the first byte gets its status.
    After it, the connection closes before the end, so no client takes the part for the whole.
    """

    def __init__(
        self, write: Callable[[Sink], Awaitable[None]], headers: dict[str, str], kind: str, status: int = 200
    ) -> None:
        super().__init__(None, status, headers, kind)
        if "content-length" not in headers:
            del self.headers["content-length"]
        self._write = write

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        is_begun = False

        async def write(data: bytes, is_last: bool = False) -> None:
            nonlocal is_begun
            if not is_begun:
                is_begun = True
                await send(
                    {"type": "http.response.start", "status": self.status_code, "headers": self.raw_headers}
                )
            await send({"type": "http.response.body", "body": data, "more_body": not is_last})

        try:
            if scope["method"] == "HEAD" or await while_connected(receive, partial(self._write, write)):
                await write(b"", is_last=True)
        except errors.AspenError as error:
            if is_begun:
                is_refused = isinstance(error, errors.AccessDenied | errors.NotPermitted)
                log.log(
                    logging.INFO if is_refused else logging.WARNING,
                    "pages: a download was cut short: %s",
                    error,
                )
            else:
                headers = {**INERT, "x-content-type-options": "nosniff"}
                await PlainTextResponse(f"{error}\n", status_of(error), headers)(scope, receive, send)
