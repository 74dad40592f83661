"""Receives one file, which `upload.js` sends as the body of a PUT to its folder's address.

The query has these fields:

    path          the file's path below that folder; with a final slash, it only makes folders
    folder        the stamp of the folder that the page has shown
    shown         the page's stamp for that path, also if it was free; empty if the page does not cover it
    replaces      the stamp of the file that the visitor has agreed to replace
    without_undo  the visitor has agreed that the history will not have that file
    check         only make the checks, since a browser may not read a refusal before it has sent the body

A refusal is JSON. It has the `error`, and the fields with which the visitor may send the file again. A stored
file's stamp is in the header `Aspen-Stamp`, and is `shown` for the page's next upload to that path.
"""

from importlib.resources import files
from typing import Final

from starlette.responses import JSONResponse, Response
from starlette.types import Receive

from aspenfs import errors
from aspenfs.console.output import format_size
from aspenfs.features.client_mounts.core.protocol import DATA_BYTES_MAX
from aspenfs.features.client_mounts.web.files.changes import Change, ensure_folder
from aspenfs.features.client_mounts.web.files.history import NoUndo
from aspenfs.features.client_mounts.web.files.mount import Entry, Names, ShareMount, names_in
from aspenfs.features.site.api import Visit, status_of
from aspenfs.web.worker import allow_pauses, client_of

SCRIPT: Final = files(__package__).joinpath("upload.js").read_text(encoding="utf-8")
PAUSE_S: Final = 60  # an upload that stalls for longer is abandoned


def refusal(error: errors.AspenError, **fields: object) -> Response:
    # The visitor is admitted, and status 401 would end their session.
    status = 403 if isinstance(error, errors.AccessDenied) else status_of(error)
    return JSONResponse({"error": str(error), **fields}, status)


async def answer(visit: Visit, mount: ShareMount, names: Names, receive: Receive) -> Response:
    query = visit.query
    shown = await mount.find(names)
    if shown is None or not shown.is_folder or mount.stamp(shown) != query.get("folder"):
        raise errors.Stale("this folder was moved or replaced meanwhile: reload the page")
    path = query.get("path", "").encode()
    below = names_in(path.removesuffix(b"/"))
    if not below:
        raise errors.InvalidArgument("path: give the name of the file")
    if path.endswith(b"/"):
        await ensure_folder(mount, shown, below)
        return Response(status_code=204)
    folder = await ensure_folder(mount, shown, below[:-1])
    former = await mount.child(folder, below[-1])
    if former is not None and not former.is_folder and mount.stamp(former) != query.get("replaces"):
        last_seen = query.get("replaces") or query.get("shown")
        return _ask_to_replace(
            mount, former, has_changed=bool(last_seen) and last_seen != mount.stamp(former)
        )
    change = Change(mount, folder, names + below, former, without_undo="without_undo" in query)
    try:
        if "check" in query:
            await change.prepare()
            return Response(status_code=204)
        async with change.writing() as handle:
            await _receive_into(visit, mount, handle, receive)
    except NoUndo as error:
        return refusal(error, replaces=mount.stamp(former), without_undo=True)
    return Response(status_code=204, headers={"Aspen-Stamp": mount.stamp(await change.written())})


def _ask_to_replace(mount: ShareMount, former: Entry, *, has_changed: bool) -> Response:
    state = "was changed meanwhile, and now has" if has_changed else "exists, with"
    error = errors.AlreadyExists(f"a file of this name {state} {format_size(former.attr.size)}")
    modified_ms = former.attr.mtime_ns // 10**6
    return refusal(error, replaces=mount.stamp(former), modified_ms=modified_ms, has_changed=has_changed)


async def _receive_into(visit: Visit, mount: ShareMount, handle: int, receive: Receive) -> None:
    """Writes the body in pieces of a chunk's size. Raises InvalidArgument if it is cut short."""
    allow_pauses(visit.request.scope, PAUSE_S)
    client_of(visit.request.scope).expect_bulk()
    pending = bytearray()
    offset = 0
    has_more = True
    while has_more:
        message = await receive()
        if message["type"] != "http.request":
            raise errors.InvalidArgument("the upload was cut short")
        pending += message.get("body", b"")
        has_more = message.get("more_body", False)
        while len(pending) >= DATA_BYTES_MAX or (pending and not has_more):
            with memoryview(pending) as view:
                piece = bytes(view[:DATA_BYTES_MAX])
            del pending[:DATA_BYTES_MAX]
            await mount.call("write_behind", handle, offset, piece, False)
            offset += len(piece)
