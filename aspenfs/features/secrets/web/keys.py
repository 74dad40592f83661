"""The pages of one key: its value, its editor, its download, and its history with the rollback."""

import re
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from typing import Any, Final
from urllib.parse import quote

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.control.key_record import describe_key
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.kv.api import KeyRollback, KVTree, all_values, check_name, no_gate
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue
from aspenfs.features.secrets.tree.key_names import as_bytes
from aspenfs.features.secrets.web import leaving
from aspenfs.features.secrets.web.addresses import address_of
from aspenfs.features.secrets.web.places import EDITED_BYTES_MAX, KeyPlace
from aspenfs.features.secrets.web.versions import result_of
from aspenfs.features.site.api import Visit, WebPage, number, redirect
from aspenfs.state_machine.history.attribution import label_of, time_of_write, writer_in
from aspenfs.state_machine.history.endings import written_ns
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.key_files.symlinks import SYMLINK, TYPE
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Record

_BINARY: Final = re.compile(rb"[\0-\x08\x0e-\x1a]")


class KeyPage:
    """Answers one request. Its forms declare the revision that they show, which is 0 for an absent key."""

    def __init__(self, visit: Visit, place: KeyPlace, tree: KVTree) -> None:
        self._visit = visit
        self._place = place
        self._authorizer = place.authorizer
        self._name = place.name
        self._path = place.path(place.name)
        self._tree = tree
        self._store = tree.space.store
        self._key = KEYS + as_bytes(place.name)
        self._may_read = partial(place.may_read, place.name)

    async def answer(self) -> WebPage | Response:
        visit = self._visit
        with suppress(errors.NotFound):
            await self._authorizer.request(SecretsOperation.READ, self._path)
        if "download" in visit.query:
            name = quote(as_bytes(self._name.rpartition("/")[2]) or b"value")
            headers = {"content-disposition": f"attachment; filename*=UTF-8''{name}"}
            return Response(
                self._value(number(visit.query, "download")), 200, headers, "application/octet-stream"
            )
        if not visit.is_post:
            return self._page()
        try:
            return redirect(f"{address_of(self._name, 'keys', is_value=True)}?done={await self._act()}")
        except errors.AspenError as error:
            return self._page().refused(error)

    def _value(self, revision: int) -> bytes:
        for value in self._store.past_values(self._key):
            if value.record.mod_revision == revision:
                self._place.require_readable(value)
                return value.record.value
        raise errors.NotFound("this value is no longer kept")

    def _page(self) -> WebPage:
        now = self._store.get(self._key)
        revision = now.mod_revision if now else 0
        may_write = self._authorizer.may(
            SecretsOperation.UPDATE if now else SecretsOperation.CREATE, self._path
        )
        values: dict[str, Any] = {"path": self._name, "revision": revision, "may_write": may_write}
        if self._visit.query.get("tab") == "history":
            past = self._store.past_values(self._key)
            rows = [self._row(value) if self._may_read(value) else None for value in past]
            return WebPage("key_history.html", values | {"rows": rows})
        shown = _shown(self._name, now, written_ns(now)) if now else None
        opens_editor = not shown or (self._visit.query.get("tab") == "edit" and shown["text"] is not None)
        is_edited = "body" in self._visit.form or (may_write and opens_editor)
        values |= {
            "now": shown,
            "is_edited": is_edited,
            "is_link": now is not None and now.attributes.get(TYPE) == SYMLINK,
            "may_delete": self._authorizer.may(SecretsOperation.DELETE, self._path),
        }
        status = 200 if now or may_write or "done" in self._visit.query else 404
        return WebPage("key_value.html", values, status, leaving.SCRIPT if is_edited else "")

    def _row(self, value: PastValue) -> dict[str, Any]:
        stamp = value.stamp(self._key)
        writer = writer_in(stamp)
        deleter = writer_in(value.ending.by) if value.ending else None
        return _shown(self._name, value.record, time_of_write(stamp, value.since_ns)) | {
            "writer": label_of(writer),
            "deleter": label_of(deleter),
        }

    async def _act(self) -> str:
        """Returns what it has done, as the template names it."""
        form = self._visit.form
        now = self._store.get(self._key)
        revision = now.mod_revision if now else 0
        self._visit.shown.require_unchanged("this key", revision=revision)
        if form.get("action") == "delete":
            await self._authorizer.request(SecretsOperation.DELETE, self._path)
            return "deleted"
        if "body" not in form:
            return await self._roll_back(number(form, "action"), revision)
        value = await trio.to_thread.run_sync(
            with_line_ends, form["body"].encode(), now.value if now else b""
        )
        if now and value == now.value:
            return "same"
        check_name(self._tree.space, as_bytes(self._name))
        await self._authorizer.request(
            SecretsOperation.UPDATE, self._path, SecretValue(RAW, value).fields().only_at(revision)
        )
        return "saved"

    async def _roll_back(self, revision: int, seen: int) -> str:
        """Checks the policies as for a write of that value. Unlike a write, it keeps the value's mode."""
        rollback = KeyRollback(self._tree, as_bytes(self._name), None, readable=all_values, gate=no_gate)
        with self._place.changing(self._value(revision), exists=bool(seen)):
            outcome = await rollback.to(revision, seen)
            done = result_of(outcome)
        return "narrowed" if outcome.note and outcome.reopen else done


def _shown(name: str, row: Record, time_ns: int) -> dict[str, Any]:
    """Returns one value of a key for a template. `text` is None for a value that is only downloaded."""
    text = None
    value = row.value
    if len(value) <= EDITED_BYTES_MAX and not _BINARY.search(value):
        with suppress(UnicodeDecodeError):
            text = value.decode()
    record = describe_key(as_bytes(name), row, with_value=False)
    return {"record": record, "time": time_ns / 1e9, "text": text}


def with_line_ends(typed: bytes, former: bytes) -> bytes:
    """Undoes a browser's changes: a line gets the end that it had, and a new one the most common end."""
    parts = re.split(rb"(\r\n?|\n)", former)
    ends = defaultdict(list)
    for line, end in reversed(list(zip(parts[::2], parts[1::2], strict=False))):
        ends[line].append(end)
    ((usual, _),) = Counter(parts[1::2] or [b"\n"]).most_common(1)
    *lines, last = typed.split(b"\n")
    return b"".join(line + (ends[line].pop() if ends[line] else usual) for line in lines) + last
