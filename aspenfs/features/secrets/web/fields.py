"""The page of a secret's fields: reveals, copies and downloads them, and deletes or erases the secret.

A button's `action` is a verb, perhaps with a colon and a field's name as JSON. Values reach the template only
as placeholders (`Visit.concealed`). `editor.py` changes them.
"""

from contextlib import suppress
from typing import Any
from urllib.parse import quote, urlencode

from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.core.kv.versions import SecretVersion
from aspenfs.features.secrets.web import copying, revealing
from aspenfs.features.secrets.web.field_rows import field_name
from aspenfs.features.secrets.web.pasted_env import pasted_warnings
from aspenfs.features.secrets.web.places import SecretPlace, mark_of, state_of
from aspenfs.features.secrets.web.revealing import fields_of
from aspenfs.features.site.api import Visit, WebPage, number, redirect


class FieldsPage:
    """Answers one request. `_number` is the version that its address names, or 0 for the newest."""

    def __init__(self, visit: Visit, place: SecretPlace) -> None:
        self._visit = visit
        self._place = place
        self._number = number(visit.query, "version", 0) if place.has_versions else 0
        self._asked = {"version": self._number} if self._number else {}
        self._may_read = False
        self._is_for_root = False
        self._live_copies: list[str] = []  # that have stayed after its erasure
        self._found: SecretVersion | None = None

    async def answer(self) -> WebPage | Response:
        self._found = await self._place.look(self._number)
        self._may_read = await self._place.may_read_version(self._number)
        if self._found is not None:
            self._is_for_root = await self._place.is_for_root(self._found.number)
        elif self._visit.query.get("done") == "erased":
            self._live_copies = await self._place.live_copies()
        try:
            if self._visit.is_post:
                return await self._act()
            return self._page(await revealing.revealed(self._visit, self._place, self._found, **self._asked))
        except errors.AspenError as error:
            return self._page({}).refused(error)

    def _page(self, revealed: JSON) -> WebPage:
        visit = self._visit
        place = self._place
        version = self._found
        is_newest = not self._number
        may_list = place.may(SecretsOperation.LIST, "metadata")
        page = visit.paged(list(fields_of(version)) if self._may_read else [])
        values = {
            "exists": version is not None,
            "is_folder": not version and may_list and place.has(f"{place.name}/"),
            "may_read": self._may_read,
            "version": version and self._may_read and (version.number, version.version.created_ns / 1e9),
            "is_outdated": bool(version and self._may_read and version.number != version.metadata.current),
            "is_destroyed": bool(version and version.version.destroyed),
            "seen": mark_of(version) if self._may_read else "",
            "state": self._state,
            "revealed": {name: self._shown(revealed[name]) for name in page["rows"] if name in revealed},
            "pasted_warnings": pasted_warnings(visit.query.get("lines", "")),
            "has_versions": place.has_versions,
            "may_write": is_newest and place.may_write(version),
            "may_delete": is_newest and place.may(SecretsOperation.DELETE),
            "may_erase": is_newest and place.has_versions and place.may(SecretsOperation.DELETE, "metadata"),
            "may_undelete": place.may(SecretsOperation.UPDATE, "undelete") and not self._is_for_root,
            "live_copies": self._live_copies,
        }
        status = 200 if version or values["may_write"] or "done" in visit.query else 404
        script = copying.SCRIPT if values["seen"] else ""
        return WebPage(
            "secret_fields.html", place.heading(visit) | page | values, status, script, fetches=True
        )

    @property
    def _state(self) -> str:
        return state_of(self._found) if self._may_read else ""

    def _shown(self, value: Any) -> JSON:
        text, is_json = revealing.as_text(value)
        return {
            "text": self._visit.concealed.add(text),
            "is_json": is_json,
            "lines": text.count("\n") + 1,
            "remarks": revealing.remarks_on(value),
        }

    async def _act(self) -> Response:
        place = self._place
        verb, _, field = self._visit.form.get("action", "").partition(":")
        if verb not in ("delete", "erase", "undelete"):
            self._visit.took_effect = False  # the other buttons only read, although some redirect
            if not self._may_read:  # this raises, and audits the refusal
                await revealing.read(place, self._found, **self._asked)
        self._visit.shown.require_unchanged("this secret", version=self._state)
        match verb:
            case "reveal":
                return self._to_page(show=self._ticket(field), page=self._visit.page_number, **self._asked)
            case "edit":
                return self._to_page(tab="edit", show=self._ticket(field))
            case "download":
                return await self._download(field)
            case "delete":
                await place.request(SecretsOperation.DELETE, "data")
                return self._to_page(done="deleted")
            case "erase" if place.has_versions:
                await place.request(SecretsOperation.DELETE, "metadata")
                return self._to_page(done="erased")
            case "undelete" if self._found and place.has_versions:
                await place.request(SecretsOperation.UPDATE, "undelete", versions=[self._found.number])
                return self._to_page(done="undeleted", **self._asked)
        raise errors.InvalidArgument("unknown form action, so nothing was changed")

    def _to_page(self, **query: object) -> Response:
        return redirect(f"{self._place.address}?{urlencode(query)}")

    def _ticket(self, field: str) -> str:
        """Returns the ticket that reveals one field, or all."""
        which = revealing.ALL
        if field:
            which = str(list(fields_of(self._found)).index(self._present_name(field)))
        return revealing.ticket(self._visit, self._place, self._found, which)

    def _present_name(self, field: str) -> str:
        name = field_name(field)
        if name not in fields_of(self._found):
            raise errors.NotFound("somebody else has removed that field meanwhile")
        return name

    async def _download(self, field: str) -> Response:
        fields = await revealing.read(self._place, self._found, **self._asked)
        name = self._present_name(field)
        value = fields[name]
        content = revealing.as_text(value)[0].encode()
        if isinstance(value, str):
            with suppress(UnicodeEncodeError):  # only JSON can hold half a surrogate pair
                content = value.encode()
        disposition = f"attachment; filename*=UTF-8''{quote(name[:100], safe='', errors='replace')}"
        return Response(
            content, headers={"content-disposition": disposition}, media_type="application/octet-stream"
        )
