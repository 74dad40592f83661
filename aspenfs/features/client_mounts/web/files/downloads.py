"""Sends a file or one of its versions. Only a raster image gets a type that a browser shows."""

import hmac
import re
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from typing import Final
from urllib.parse import quote

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.client_mounts.core.protocol import DATA_BYTES_MAX
from aspenfs.features.client_mounts.web.files.history import PathHistory
from aspenfs.features.client_mounts.web.files.mount import Entry, Names, ShareMount
from aspenfs.features.site.api import INERT, Download, Visit, number
from aspenfs.web.downloads import Sink, requested_part, send_range

_SIGNATURE_BYTES: Final = 12
# Maps a type to the first bytes of its files. A name says nothing about what a browser would find inside.
_IMAGES: Final = {
    "image/png": rb"\x89PNG\r\n\x1a\n",
    "image/jpeg": rb"\xff\xd8\xff",
    "image/gif": rb"GIF8[79]a",
    "image/webp": rb"RIFF....WEBP",
}


def image_type(start: bytes) -> str | None:
    return next((kind for kind, signature in _IMAGES.items() if re.match(signature, start, re.DOTALL)), None)


def image_proof(visit: Visit) -> str:
    """Returns what a file's page puts into its image's address. Nobody else can embed that in a comment."""
    return hmac.new((visit.token or "").encode(), b"image " + visit.path, "sha256").hexdigest()[:32]


def is_own_image(visit: Visit) -> bool:
    return hmac.compare_digest(visit.query.get("image", "").encode(), image_proof(visit).encode())


async def answer(
    visit: Visit,
    mount: ShareMount,
    names: Names,
    mount_again: Callable[[], AbstractAsyncContextManager[ShareMount]],
) -> Response:
    """Returns the response for a download. Its body is sent after `mount` has ended, so it needs another."""
    file = await _file(visit, mount, names)
    await mount.call("release", await mount.open(file))  # here a refusal still becomes a page
    stamp = mount.stamp(file)
    kind = image_type(await mount.read_start(file, _SIGNATURE_BYTES)) if is_own_image(visit) else None
    part = requested_part(visit.request.headers, file.attr.size, stamp)

    async def write(sink: Sink) -> None:
        async with mount_again() as again:
            present = await _file(visit, again, names)
            if again.stamp(present) != stamp and not _has_grown(file, present):
                raise errors.Stale("this file is being changed: download it again")
            handle = await again.open(present)

            async def read(offset: int, size: int) -> bytes:
                piece = bytes(await again.call("read", handle, offset, size))
                if len(piece) < size:
                    raise errors.Stale("the file was truncated during its download")
                return piece

            await send_range(read, part.span, DATA_BYTES_MAX, sink)

    # Browsers drop a name that is not UTF-8.
    file_name = quote(names[-1].decode(errors="replace"), safe="")
    disposition = f"{'inline' if kind else 'attachment'}; filename*=UTF-8''{file_name}"
    headers = {**INERT, **part.headers, "content-disposition": disposition}
    return Download(write, headers, kind or "application/octet-stream", part.status)


def _has_grown(file: Entry, present: Entry) -> bool:
    """Whether it is the same file, as a log that is being written. Like `cat`, a download reads that."""
    return present.attr.ino == file.attr.ino and present.attr.size > file.attr.size


async def _file(visit: Visit, mount: ShareMount, names: Names) -> Entry:
    if "moment" in visit.query:
        return await PathHistory(mount, names).at(number(visit.query, "moment"))
    file = await mount.find(names)
    if file is None or not file.is_file:
        raise errors.NotFound("this share has no such file")
    return file
