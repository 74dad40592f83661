"""The pages of one path in a share, with their forms: a folder, a file, and the tabs for their history."""

import codecs
import posixpath
from contextlib import suppress
from typing import Any, Final, NamedTuple

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.client_mounts.web.files import downloads, uploads
from aspenfs.features.client_mounts.web.files.changes import Change, ensure_folder, name_taken
from aspenfs.features.client_mounts.web.files.filters import address_of
from aspenfs.features.client_mounts.web.files.history import SECONDS_MAX, NoUndo, PathHistory, Position
from aspenfs.features.client_mounts.web.files.mount import Entry, Names, ShareMount, check_name
from aspenfs.features.site.api import Visit, WebPage, number, redirect, text
from aspenfs.limits import KIB

ENTRIES: Final = 1_000  # of a folder, on one page
TEXT_BYTES_MAX: Final = 256 * KIB  # a page shows this much of a text


class Row(NamedTuple):
    """An entry as a template gets it."""

    name: bytes
    kind: str
    size: int
    modified_s: int


def _row(name: bytes, entry: Entry) -> Row:
    kind = (
        "folder" if entry.is_folder else "file" if entry.is_file else "link" if entry.is_link else "special"
    )
    modified_s = min(max(entry.attr.mtime_ns // 10**9, 0), SECONDS_MAX)
    return Row(name, kind, entry.attr.size, modified_s)


class PathPage:
    """The answer to one request for a path. `may_administer` adds the link to the share's people."""

    def __init__(self, visit: Visit, mount: ShareMount, names: Names, *, may_administer: bool) -> None:
        self._visit = visit
        self._mount = mount
        self._names = names
        self._may_administer = may_administer

    async def answer(self) -> WebPage | Response:
        if not self._visit.is_post:
            return await self._page()
        try:
            return await self._act()
        except errors.NoQuorum, errors.OutcomeUnknown:
            raise  # the page could not be read either
        except errors.AspenError as error:
            return (await self._page()).refused(error)

    def _address(self, names: Names) -> str:
        return address_of(names, self._mount.export.name)

    # --- forms ---

    async def _act(self) -> Response:
        visit = self._visit
        mount = self._mount
        action = visit.form.get("action")
        entry = await mount.find(self._names)
        subject = "this folder" if action == "make-folder" or (entry and entry.is_folder) else "this file"
        visit.shown.require_unchanged(subject, entry=mount.stamp(entry))
        if action == "make-folder" and entry is not None:
            return await self._make_folder(entry)
        if action == "restore" and self._names:
            return await self._restore(entry)
        folder = await mount.find(self._names[:-1])
        if folder is None or entry is None or not self._names:
            raise errors.NotFound("there is nothing at this path any more: go up, and look for it")
        if action == "rename":
            return await self._rename(folder, entry)
        if action == "delete":
            return await self._delete(folder, entry)
        raise errors.InvalidArgument("action: must be make-folder, rename, delete or restore")

    def _typed_name(self, field: str) -> bytes:
        return check_name(self._visit.form.get(field, "").encode())

    async def _make_folder(self, folder: Entry) -> Response:
        name = self._typed_name("folder_name")
        try:
            await self._mount.make_folder(folder, name)
        except errors.AlreadyExists:
            raise name_taken(name) from None
        return redirect(self._address((*self._names, name)))

    async def _rename(self, folder: Entry, entry: Entry) -> Response:
        if self._visit.form.get("new_name") == text(self._names[-1]):  # also a name that is not UTF-8
            return redirect(self._address(self._names))
        name = self._typed_name("new_name")
        await Change(self._mount, folder, self._names, entry, without_undo=False).rename(name)
        return redirect(self._address((*self._names[:-1], name)))

    async def _delete(self, folder: Entry, entry: Entry) -> Response:
        choice = "Delete it without undo"
        try:
            await self._change(folder, entry, choice).delete()
        except NoUndo as error:
            self._ask(error, choice)
        return redirect(f"{self._address(self._names[:-1])}?removed={self._names[-1].hex()}")

    async def _restore(self, present: Entry | None) -> Response:
        mount = self._mount
        version = await PathHistory(mount, self._names).at(number(self._visit.form, "moment"))
        folder = await ensure_folder(mount, await mount.top(), self._names[:-1])
        choice = "Replace the present file without undo"
        try:
            await self._change(folder, present, choice).restore(version)
        except NoUndo as error:
            self._ask(error, choice)
        return redirect(f"{self._address(self._names)}?restored=1")

    def _change(self, folder: Entry, former: Entry | None, choice: str) -> Change:
        is_confirmed = self._visit.form.get("confirmed") == choice
        return Change(self._mount, folder, self._names, former, without_undo=is_confirmed)

    def _ask(self, cause: NoUndo, choice: str) -> None:
        """Refuses the form, and offers it again with a box to tick."""
        self._visit.require_confirmed(f"nothing was done yet: {cause}, so there would be no undo", choice)

    # --- pages ---

    async def _page(self) -> WebPage:
        mount = self._mount
        entry = None
        with suppress(errors.NotFound):  # the share's own folder may be missing
            entry = await mount.find(self._names)
        values = {
            "share": mount.export.name,
            "names": self._names,
            "may_write": mount.export.is_writable,
            "may_administer": self._may_administer,
            "stamp": mount.stamp(entry),
            "entry": entry and _row(self._names[-1] if self._names else b"", entry)._asdict(),
        }
        tab = self._visit.query.get("tab")
        if tab == "deleted" or (tab == "versions" and self._names):
            return WebPage("share_history.html", values | await self._history(tab, entry))
        if entry is None:
            return WebPage("share_missing.html", values, 404)
        if not entry.is_folder:
            return WebPage("share_file.html", values | await self._content(entry))
        script = uploads.SCRIPT if mount.export.is_writable else ""
        return WebPage("share_folder.html", values | await self._listing(entry), script=script, fetches=True)

    def _name_in_query(self, field: str) -> bytes:
        """Returns a name that the query has in hexadecimal, since a query must be UTF-8."""
        try:
            name = bytes.fromhex(self._visit.query.get(field, ""))
        except ValueError:
            raise errors.InvalidArgument(f"{field}: must be a name in hexadecimal") from None
        return name and check_name(name)

    async def _listing(self, folder: Entry) -> dict[str, Any]:
        mount = self._mount
        after = self._name_in_query("after")
        entries, last = await mount.children(folder, after, ENTRIES)
        rows = [_row(name, entry) for name, entry in entries.items()]
        rows.sort(key=lambda row: (row.kind != "folder", row.name.lower()))
        removed = self._name_in_query("removed")
        return {
            "rows": [(*row, row.name.hex(), mount.stamp(entries[row.name])) for row in rows],
            "absent_stamp": mount.stamp(None),
            "begins_after": after.hex(),
            "after": last.hex(),
            "removed": removed if removed and not await mount.child(folder, removed) else b"",
        }

    async def _content(self, entry: Entry) -> dict[str, Any]:
        content: dict[str, Any] = dict.fromkeys(("text", "image", "target", "inside"))
        content |= {"is_readable": True, "is_cut": entry.attr.size > TEXT_BYTES_MAX}
        if entry.is_link:
            content["target"] = await self._mount.call("readlink", entry.reference)
            content["inside"] = self._inside(content["target"])
        elif entry.is_file:
            try:
                start = await self._mount.read_start(entry, TEXT_BYTES_MAX)
            except errors.AccessDenied:
                return content | {"is_readable": False}
            if downloads.image_type(start):
                content["image"] = downloads.image_proof(self._visit)
            elif b"\0" not in start:
                with suppress(UnicodeDecodeError):
                    decoder = codecs.getincrementaldecoder("utf-8")()
                    content["text"] = decoder.decode(start, final=not content["is_cut"])
        return content

    def _inside(self, target: bytes) -> str | None:
        """Returns the address of a link's target, unless that is outside the share."""
        path = posixpath.normpath(posixpath.join(b".", *self._names[:-1], target))
        names = tuple(name for name in path.split(b"/") if name != b".")
        return None if names[:1] in ((b"",), (b"..",)) else self._address(names)

    async def _history(self, tab: str, entry: Entry | None) -> dict[str, Any]:
        mount = self._mount
        query = self._visit.query
        start = None
        if "before" in query:
            start = Position(min(number(query, "before"), SECONDS_MAX), self._name_in_query("after"))
        history = PathHistory(mount, self._names)
        search = history.deleted if tab == "deleted" else history.versions
        try:
            formers, rest = await search(entry, start)
        except errors.NotSupported:
            return {"tab": tab, "is_off": True}
        return {
            "tab": tab,
            "is_off": False,
            "rows": [(former.moment, *_row(former.name, former.entry)) for former in formers],
            "absent_stamp": mount.stamp(None),
            "rest": rest and {"before": rest.second, "after": rest.after.hex()},
        }
