"""The two forms that write a secret: `?tab=edit` with all its fields, and `?tab=paste` for a .env file.

Each opens by GET and has one button, which stores one version. If a save is refused, the answer is the form
again, with all that was typed. Stored and typed values reach the template only as placeholders
(`Visit.concealed`).
"""

import json
from dataclasses import replace
from typing import Final

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.secrets.core.kv.field_changes import FieldChanges, listed
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue
from aspenfs.features.secrets.core.kv.versions import SecretVersion
from aspenfs.features.secrets.web import leaving, revealing
from aspenfs.features.secrets.web.field_rows import FieldRow, changes_in, sent_rows, stored_rows
from aspenfs.features.secrets.web.pasted_env import read_pasted, warnings_query
from aspenfs.features.secrets.web.places import SecretPlace, mark_of, require_recent, version_id
from aspenfs.features.secrets.web.revealing import fields_of
from aspenfs.features.site.api import Visit, WebPage, number, redirect
from aspenfs.formats import exact_json
from aspenfs.state_machine.retry import Retry

_STORED_ROWS: Final = 400  # on one page; each has four of the 2,000 inputs that a form may have
_SPARE_ROWS: Final = 12  # for new fields; the page needs no script, so it unfolds them one by one


class EditorPage:
    """Answers one request. `_seen` marks the version that the person's changes refer to."""

    def __init__(self, visit: Visit, place: SecretPlace) -> None:
        self._visit = visit
        self._place = place
        self._is_paste = visit.query.get("tab") == "paste"
        self._seen = visit.shown.get("version")
        self._rows = sent_rows(visit.form)
        self._end = visit.page_number * _STORED_ROWS  # the index after this page's last field
        self._found: SecretVersion | None = None

    async def answer(self) -> WebPage | Response:
        place = self._place
        self._found = await place.look()
        if self._visit.is_post:
            try:
                return redirect(f"{place.address}?done={await self._save()}")
            except errors.AspenError as error:
                return self._page().refused(error)
        if not place.may_write(self._found):
            place.authorizer.audit_refusal(SecretsOperation.UPDATE, place.path(place.name))
            raise errors.NotPermitted(
                "you may not change this secret: ask an administrator to share it for writing"
            )
        self._seen = mark_of(self._found)
        if self._is_paste and self._found and not self._found.version.destroyed:
            self._seen = version_id(self._found)  # also a deleted one, whose fields the form promises to keep
        self._rows = self._stored_rows(await revealing.revealed(self._visit, place, self._found))
        return self._page()

    def _stored_rows(self, revealed: JSON) -> list[FieldRow]:
        on_page = list(fields_of(self._found).items())[self._end - _STORED_ROWS : self._end]
        return stored_rows(dict(on_page), revealed)

    def _page(self) -> WebPage:
        visit = self._visit
        version = self._found if self._place.may(SecretsOperation.READ) else None
        values = {
            "is_typing": True,
            "is_paste": self._is_paste,
            "seen": self._seen,
            "rows": [self._shown(row) for row in self._rows],
            "spare_rows": _SPARE_ROWS,
            "text": visit.concealed.add(visit.form.get("text", "")),
            "expands": bool(visit.form.get("expand")),
            "is_bare": bool(version and version.value and version.value.kind == RAW),
            "page": visit.page_number,
            "has_more": len(fields_of(version)) > self._end,
        }
        return WebPage("secret_editor.html", self._place.heading(visit) | values, script=leaving.SCRIPT)

    def _shown(self, row: FieldRow) -> JSON:
        conceal = self._visit.concealed.add
        has_text = row.kind == "text" and row.text
        return {
            "name": conceal(row.name),  # people paste values there by mistake
            "field": "" if row.is_new else conceal(json.dumps(row.name)),
            "text": conceal(row.text),
            "kind": row.kind,
            "stored_kind": row.stored_kind,
            "filled": row.filled and conceal(row.filled),
            "lines": row.text.count("\n") + 1,
            "remarks": revealing.remarks_on(row.text) if has_text else [],
        }

    async def _save(self) -> str:
        """Stores the form. Returns the next page's `done`, such as "saved", with any further query fields."""
        require_recent(self._visit)
        if self._is_paste:
            form = self._visit.form
            pasted = await trio.to_thread.run_sync(
                lambda: read_pasted(form.get("text", ""), expands=bool(form.get("expand")))
            )
            return await self._store(FieldChanges(pasted.fields)) + warnings_query(pasted)
        changes = await trio.to_thread.run_sync(changes_in, self._rows, await self._seen_fields())
        done = await self._store(changes)
        return f"{done}&spaced=1" if any(row.has_stray_space for row in self._rows) else done

    async def _store(self, changes: FieldChanges) -> str:
        """Applies the changes to the newest version, again if another writer was faster."""
        shown = await self._seen_fields()
        if clashes := shown.keys() & {row.name for row in self._rows if row.is_new}:
            raise errors.AlreadyExists(f"the field {listed(clashes)} already exists: choose another name")
        retry = Retry("other people keep changing this secret: try again")
        while retry.attempt():
            self._found = version = await self._place.versions.read(self._place.name)
            newest = await revealing.read(self._place, version) if mark_of(version) else {}
            if self._is_paste:
                _require_same_format(changes, newest)
            fields = await self._merged(changes, shown, newest)
            if exact_json.is_same(fields, newest):
                return "same"
            try:
                return await self._write(fields)
            except errors.InvalidArgument as error:
                if error.reason != Reason.CAS_MISMATCH:
                    raise

    async def _seen_fields(self) -> JSON:
        """Returns the fields that the form began with, or none if that version is gone."""
        place = self._place
        version = number({"seen": self._seen.partition(".")[0]}, "seen", 0)
        former = await place.versions.read(place.name, version)
        is_known = mark_of(former) == self._seen and await place.may_read_version(version)
        return fields_of(former) if is_known else {}

    async def _merged(self, changes: FieldChanges, shown: JSON, newest: JSON) -> JSON:
        if self._seen and not mark_of(self._found):  # only an undelete may bring its fields back
            refusal = (
                "this secret is deleted, so saving would drop its other fields: undelete it and save again, "
                "or tick the box to do without them"
            )
            if self._found is None or self._found.version.destroyed:
                refusal = (
                    "this secret was erased meanwhile, with its other fields: tick the box to save it anew"
                )
            self._visit.require_confirmed(refusal, "Save only what I have typed, without the other fields")
            self._seen = ""
            shown = {}
        try:
            if not changes.applied_to(newest):
                raise errors.InvalidArgument("a secret needs at least one field, so nothing was saved")
            return await trio.to_thread.run_sync(changes.merged, shown, newest)
        except errors.Conflict as error:
            self._move_to_newest()
            raise errors.Conflict(
                f"{error}. Your changes are below: save again to overwrite that change"
            ) from None

    def _move_to_newest(self) -> None:
        """Makes the form that of the newest version, with the rows that the person has touched."""
        self._seen = mark_of(self._found)
        rows = {row.name: row for row in self._stored_rows({})}
        for row in self._rows:
            if row.is_touched:
                # No text has this digest: a row with a value from before the conflict counts as touched.
                rows[row.name] = replace(row, is_new=False, filled="outdated" if row.filled else "")
        self._rows = list(rows.values())

    async def _write(self, fields: JSON) -> str:
        place = self._place
        version = self._found
        if place.has_versions:
            data: JSON = {"data": fields, "options": {"cas": version.number if version else 0}}
        else:
            data = SecretValue.of_fields(fields).fields().only_at(version.metadata.stamp if version else 0)
        answer = await place.authorizer.request(SecretsOperation.UPDATE, place.path(place.name), data)
        if answer.warnings:
            return "below"
        return "saved" if mark_of(version) == self._seen else "merged"


def _require_same_format(pasted: FieldChanges, stored: JSON) -> None:
    """Refuses to put pasted fields beside a bare value, as `aspen secrets patch` does.

    A .env file that was copied into the mount is such a value. Its lines would stay as they are, inside
    JSON that its service cannot read at the next start.
    """
    is_bare = SecretValue.of_fields(stored).kind == RAW
    if is_bare and "value" not in pasted.names:
        raise errors.InvalidArgument(
            "nothing was saved, since these lines would turn the secret's file into JSON"
        )
