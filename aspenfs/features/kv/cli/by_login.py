"""Reaches keys through /api/v1/kv/ with the token of `aspen login`, on a host without a node.

`LoginKeys` stands in for the control client, so that the commands print with the same code.
"""

from base64 import b64decode, b64encode
from collections.abc import Generator, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Final

import click

from aspenfs.client.connection import ControlResponse
from aspenfs.console.options import GlobalOptions
from aspenfs.console.output import Failure, flush
from aspenfs.control.key_record import KeyRecord, record_from_login
from aspenfs.features.access.cli import saved_logins
from aspenfs.features.access.cli.requests import post
from aspenfs.features.access.cli.saved_logins import SavedLogin
from aspenfs.host import user_files

_NEW_KEY_MODE: Final = 0o644
_SEARCH_S: Final = 600.0  # for a rollback's search of a folder, during which the member is silent


class LoginKeys(AbstractContextManager["LoginKeys"]):
    """Its methods raise Failure. A change that a member may have received is never sent again."""

    def __init__(self, settings: GlobalOptions, login: SavedLogin) -> None:
        self._settings = settings
        self._login = login

    def __exit__(self, *_: object) -> None:
        """Has nothing to close, since each request has its own connection."""

    def get(self, key: bytes, *, revision: int = 0) -> KeyRecord | None:
        records = self._call("get", {"key": key, "revision": revision}).items
        return record_from_login(records[0]) if records else None

    def put(self, key: bytes, value: bytes) -> int:
        """Returns the new revision. A new key gets the mode 0644 less the user's umask."""
        params: dict[str, object] = {"key": key, "value": value}
        # COMPAT(0.11.0): its members refuse the field, so that is sent only if it changes that mode.
        if umask := user_files.umask() & _NEW_KEY_MODE:
            params["umask"] = umask
        return int(self._call("put", params).result["revision"])

    def delete(self, key: bytes) -> int:
        """Returns 1, or 0 if there was no such key."""
        return int(self._call("delete", {"key": key}).result["count"])

    def listing(
        self, prefix: bytes, *, limit: int, with_values: bool
    ) -> Generator[KeyRecord, None, dict[str, bool]]:
        """Yields the keys with a prefix, and returns whether there are `more` than `limit`; 0 means all."""
        start = prefix
        left = limit
        while True:
            page = self._call("list", {"key": prefix, "start": start, "limit": left, "values": with_values})
            yield from map(record_from_login, page.items)
            start = b64decode(page.result["next"])
            if limit:
                left -= len(page.items)
            if not start or (limit and not left):
                return {"more": bool(start)}

    def history(self, key: bytes, *, is_prefix: bool) -> Iterator[dict[str, Any]]:
        """Yields items like those of `kv.history`, and then prints how many the login may not read."""
        start = key
        hidden = 0
        while True:
            page = self._call("history", {"key": key, "start": start, "prefix": is_prefix})
            for item in page.items:
                stamps = {name: b64decode(item[name]) for name in ("by", "deleted_by")}
                yield item | stamps | {"record": record_from_login(item["record"])}
            hidden += page.result["hidden"]
            if not (start := b64decode(page.result["next"])):
                break
        _note_hidden("earlier values", hidden)

    def rollback(self, params: Mapping[str, object]) -> Iterator[dict[str, Any]]:
        """Yields outcomes like those of `kv.rollback`."""
        answer = self._call("rollback", params, wait_s=_SEARCH_S)
        for outcome in answer.items:
            yield outcome | {"name": b64decode(outcome["name"])}
        if error := answer.result.get("error"):
            advice = "the rollback is incomplete: repeat the command; if you gave no option, add --deleted"
            cause = answer.result["message"] or error
            raise Failure(cause, advice=advice, name=error, reason=answer.result["reason"])
        _note_hidden("deleted or renamed keys", answer.result["hidden"])

    def _call(self, method: str, params: Mapping[str, object], wait_s: float = 0) -> ControlResponse:
        sent = {
            name: b64encode(value).decode() if isinstance(value, bytes) else value
            for name, value in params.items()
        }
        # An earlier page's request may have renewed the token.
        login = saved_logins.load().logins.get(self._login.address, self._login)
        answer = post(self._settings, login, max(wait_s, self._settings.timeout_s), f"kv.{method}", sent)
        return ControlResponse(answer["result"], answer["items"])


def _note_hidden(what: str, count: int) -> None:
    if count:
        flush()
        click.echo(f"note: {what} left out: {count}; they need sudo on keys/KEY in a policy", err=True)
