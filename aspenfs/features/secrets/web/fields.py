"""The page of a secret's fields: reveals, adds, changes and removes them, and deletes the secret.

The page is one form, so an open editor keeps its text whichever button is pressed. A button's `action` is a
verb, perhaps with a colon and a field's name as JSON. Stored and typed values reach the template only as
placeholders (`Visit.concealed`).
"""

import json
import re
import secrets
import string
from contextlib import suppress
from typing import Any, Final

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.access.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.core.kv.field_changes import FieldChanges, listed
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue
from aspenfs.features.secrets.core.kv.versions import CAS_MISMATCH, SecretVersion
from aspenfs.features.secrets.web.pasted_env import pasted_warnings, read_pasted, warnings_query
from aspenfs.features.secrets.web.places import EDITED_BYTES_MAX, SecretPlace, mark_of, require_recent
from aspenfs.features.site.api import Visit, WebPage, number, redirect
from aspenfs.host import exact_json, strict_json
from aspenfs.state_machine.retry import Retry

_PASSWORD_CHARS: Final = 32  # letters and digits, which need quotes nowhere: 190 bits
_ALTERED: Final = re.compile("[\0\r\ud800-\udfff]")  # by a browser
_EDITOR_FIELDS: Final = "editor", "field", "name", "text", "json", "expand", "seen"


class FieldsPage:
    """Answers one request. `_editor` has the fields of the open editor, if there is one."""

    def __init__(self, visit: Visit, place: SecretPlace) -> None:
        self._visit, self._place, form = visit, place, visit.form
        self._number = number(visit.query, "version", 0) if place.has_versions else 0
        self._asked = {"version": self._number} if self._number else {}
        self._editor = {name: form.get(name, "") for name in _EDITOR_FIELDS if "editor" in form}
        self._revealed: JSON = {}
        self._warnings_query = ""  # about a pasted text
        self._found: SecretVersion | None = None

    async def answer(self) -> WebPage | Response:
        place = self._place
        if not place.may(SecretsOperation.CREATE):
            place.who.require(SecretsOperation.READ, place.path(place.name))
        with place.who.record(SecretsOperation.LIST, place.path(place.name)):  # the names of its fields
            self._found = await place.versions.read(place.name, self._number)
        try:
            if self._visit.is_post and (done := await self._act()):
                return redirect(f"{place.address}?done={done}{self._warnings_query}")
        except errors.AspenError as error:
            return self._page().refused(error)
        return self._page()

    def _page(self) -> WebPage:
        visit, place, found, conceal = self._visit, self._place, self._found, self._visit.concealed.add
        may_read = place.may(SecretsOperation.READ, data=self._asked)
        page = visit.paged(list(_fields(found)) if may_read else [])
        revealed = {name: _as_text(self._revealed[name]) for name in page["rows"] if name in self._revealed}
        may_write = (
            may_read and place.may(SecretsOperation.UPDATE) if found else place.may(SecretsOperation.CREATE)
        )
        values = {
            "exists": found is not None,
            "is_folder": not found
            and place.may(SecretsOperation.LIST, "metadata")
            and place.has(f"{place.name}/"),
            "may_read": may_read,
            "version": found and may_read and (found.number, found.version.created_ns / 1e9),
            "is_destroyed": bool(found and found.version.destroyed),
            "is_bare": bool(found and found.value and found.value.kind == RAW),
            "seen": mark_of(found) if may_read else "",
            "revealed": {name: (conceal(text), is_json) for name, (text, is_json) in revealed.items()},
            "editor": {
                name: conceal(text) if name in ("name", "text") else text
                for name, text in self._editor.items()
            },
            "pasted_warnings": pasted_warnings(visit.query.get("lines", "")),
            "has_versions": place.has_versions,
            "may_write": may_write and not self._number,
            "may_delete": place.may(SecretsOperation.DELETE) and not self._number,
            "may_undelete": place.may(SecretsOperation.UPDATE, "undelete"),
        }
        status = 200 if found or values["may_write"] or "done" in visit.query else 404
        return WebPage("secret_fields.html", place.heading(visit) | page | values, status)

    async def _act(self) -> str:
        """Returns what it has done, as the template names it, or "" if the page is to be shown."""
        require_recent(self._visit)
        (verb, _, field), seen = self._visit.form.get("action", "").partition(":"), mark_of(self._found)
        match verb:
            case "reveal":
                fields = await self._read()
                self._revealed = {_name(field): _value(fields, field)} if field else fields
            case "add" | "paste":
                self._editor = {"editor": verb, "seen": self._visit.form.get("seen", "")}
            case "change":
                text, is_json = _as_text(_value(await self._read(), field))
                if len(text.encode()) > EDITED_BYTES_MAX:
                    raise errors.TooLarge("this value is too large for a form: use `aspen secrets edit`")
                self._editor = {"editor": verb, "field": field, "name": _name(field), "seen": seen}
                self._editor |= {"text": text, "json": "on" * is_json}
            case "generate" if self._editor:
                chars = (secrets.choice(string.ascii_letters + string.digits) for _ in range(_PASSWORD_CHARS))
                self._editor |= {"text": "".join(chars), "json": ""}
            case "save" if self._editor:
                return await self._save(FieldChanges(await trio.to_thread.run_sync(self._typed)))
            case "remove":
                return await self._save(FieldChanges({}, frozenset({_name(field)})))
            case "delete":
                if self._visit.form.get("seen", seen) != seen:
                    raise errors.Conflict("somebody else has changed it meanwhile, so it was not deleted")
                await self._place.request(SecretsOperation.DELETE, "data")
                return "deleted"
            case "undelete" if self._found and self._place.has_versions:
                await self._place.request(SecretsOperation.UPDATE, "undelete", versions=[self._found.number])
                return "undeleted"
            case _:
                raise errors.InvalidArgument("this page has no such button")
        return ""

    async def _read(self) -> JSON:
        """Returns the fields by an audited request."""
        if not mark_of(self._found):
            raise errors.NotFound("this secret or version does not exist any more")
        data = await self._place.request(SecretsOperation.READ, "data", **self._asked)
        return (data["data"] if self._place.has_versions else data) or {}

    def _typed(self) -> JSON:
        editor = self._editor
        if editor["editor"] == "paste":
            pasted = read_pasted(editor["text"], expands=bool(editor["expand"]))
            self._warnings_query = warnings_query(pasted)
            return pasted.fields
        name = _name(editor["field"]) if editor["field"] else editor["name"].strip()
        if not (editor["field"] or (name and name.isprintable())):
            raise errors.InvalidArgument("the field needs a name, without invisible characters")
        try:
            return {name: strict_json.loads(editor["text"]) if editor["json"] else editor["text"]}
        except ValueError:  # whose message may quote the value
            raise errors.InvalidArgument("the value is not JSON: correct it, or save it as text") from None

    async def _save(self, changes: FieldChanges) -> str:
        place, seen = self._place, self._visit.form.get("seen", "")
        former = await place.versions.read(place.name, number({"seen": seen.partition(".")[0]}, "seen", 0))
        is_known = mark_of(former) == seen and place.may(SecretsOperation.READ)
        shown = _fields(former) if is_known else {}  # if it is gone, every field counts as changed
        retry = Retry("others keep changing this secret: try again")
        while retry.attempt():
            self._found = found = await place.versions.read(place.name)
            if mark_of(found):
                await self._read()
            if self._editor.get("editor") == "add" and (taken := changes.names & shown.keys()):
                raise errors.AlreadyExists(f"there is a field {listed(taken)} already: choose another name")
            try:
                if seen and not mark_of(found):
                    raise errors.Conflict("somebody else has deleted this secret meanwhile")
                fields = await trio.to_thread.run_sync(changes.merged, shown, _fields(found))
            except errors.Conflict as error:
                if not self._editor:
                    raise
                self._editor |= {"seen": mark_of(found)}
                if self._editor["editor"] == "add":
                    self._editor |= {"editor": "change", "field": json.dumps(min(changes.names))}
                raise errors.Conflict(
                    f"{error}. Your text is below: save it again to overrule that"
                ) from None
            if exact_json.is_same(fields, _fields(found)):
                return "same"
            try:
                return await self._write(fields) or ("saved" if mark_of(found) == seen else "merged")
            except errors.InvalidArgument as error:
                if CAS_MISMATCH not in str(error):
                    raise

    async def _write(self, fields: JSON) -> str:
        place, found = self._place, self._found
        if place.has_versions:
            data: JSON = {"data": fields, "options": {"cas": found.number if found else 0}}
        else:
            data = SecretValue.of_fields(fields).fields().only_at(found.metadata.stamp if found else 0)
        answer = await place.who.request(SecretsOperation.UPDATE, place.path(place.name), data)
        return "below" if answer.warnings else ""


def _fields(found: SecretVersion | None) -> JSON:
    return found.value.fields() if found and found.value else {}


def _name(field: str) -> str:
    with suppress(ValueError):
        if field.startswith('"'):
            return str(json.loads(field))
    raise errors.InvalidArgument("the form names no field")


def _value(fields: JSON, field: str) -> Any:
    if _name(field) not in fields:
        raise errors.NotFound("somebody else has removed that field meanwhile")
    return fields[_name(field)]


def _as_text(value: Any) -> tuple[str, bool]:
    """Returns a text that passes through a form unchanged, and whether it is JSON."""
    if isinstance(value, str) and not _ALTERED.search(value):
        return value, False
    return exact_json.dumps(value), True
