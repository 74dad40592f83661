"""The methods below /api/v1/kv/, by which `aspen kv` works with a login. Keys and values are in base64.

They have the rights of the pages below /keys, by those pages' code: policies decide, and modes do not. No
answer has an attribute other than the time, since no page shows owners, modes or extended attributes.
"""

from base64 import b64encode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

import trio

from aspenfs import errors
from aspenfs.control.key_record import describe_key, login_record
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer
from aspenfs.features.access.core.writers import token_writer
from aspenfs.features.access.web.token_api import ApiExchange, check_fields, encode
from aspenfs.features.kv.api import (
    UNREADABLE,
    Gate,
    KeyRollback,
    KVTree,
    Report,
    check_name,
    no_gate,
    value_at,
)
from aspenfs.features.secrets.core.key_modes import DEFAULT_MODE
from aspenfs.features.secrets.core.kv.rows import RAW, SecretValue
from aspenfs.features.secrets.core.plain_keys import PlainKeys
from aspenfs.features.secrets.tree.key_names import as_bytes, as_text
from aspenfs.features.secrets.web import folders
from aspenfs.features.secrets.web.places import KeyPlace
from aspenfs.limits import CONTROL_PAGE_BYTES, CONTROL_PAGE_KEYS, KEY_BYTES_MAX
from aspenfs.state_machine.history.attribution import WritingAs
from aspenfs.state_machine.history.past_values import PastValue
from aspenfs.state_machine.key_files.symlinks import MODE
from aspenfs.state_machine.keys import KEYS
from aspenfs.state_machine.types import Record, prefix_end
from aspenfs.stored.actions import DELETED, RESTORED
from aspenfs.stored.rollback import Outcome, Span

ROLLBACK_KEYS_MAX: Final = 1_000  # that one request writes; each is a commit, while it holds a request slot
_STEP: Final = 128  # names that a listing examines before other tasks run
_TARGETS: Final = {"to_ns", "revision", "first", "deleted"}
_NARROWED: Final = "its mode may lock out readers of the mount; root can change that on a member"
_READ: Final = SecretsOperation.READ

Fields = dict[str, object]


async def answer(core: AccessCore, tree: KVTree, exchange: ApiExchange) -> None:
    name = exchange.path.removeprefix("kv/")
    if name not in METHODS:
        raise errors.NotFound(f"there is no method {exchange.path[:60]!r}").because(Reason.NO_ROUTE)
    method, known = METHODS[name]
    check_fields(exchange.fields, known.split(), "the request")
    await core.store.barrier()
    try:
        authorizer = await core.authorizer(exchange.credentials)
    except errors.AccessDenied:
        await core.admit(exchange.credentials, "keys")  # for the audit record
        raise
    await exchange.write(b'{"items":[')
    result = await method(_KeyRequest(core, tree, exchange, authorizer))
    await exchange.write(b'],"result":%b}\n' % encode(result))


class _KeyRequest:
    """One call. `authorizer` may come from a cache, so each method begins with a request or `_admit`, which
    checks that the token has not expired.
    """

    def __init__(self, core: AccessCore, tree: KVTree, exchange: ApiExchange, authorizer: Authorizer) -> None:
        self._core = core
        self._store = core.store
        self._tree = tree
        self._exchange = exchange
        self._given = exchange.fields
        self._authorizer = authorizer
        self._key = fields.decoded(self._given, "key")
        self._place = self._place_of(authorizer, self._key)
        self._sent_bytes = 0
        self._hidden: set[bytes] = set()  # the keys of which a rollback has met a value that needs sudo

    async def get(self) -> Fields:
        """Sends the key's record, if it has one."""
        await self._read(self._key)
        revision = fields.integer(self._given, "revision")
        record = self._record_at(revision) if revision else self._store.get(KEYS + self._key)
        if record:
            await self._send(_described(self._key, record, with_value=True))
        return {}

    def _record_at(self, revision: int) -> Record | None:
        if not 0 < revision <= self._store.revision:
            raise errors.InvalidArgument(f"the revision must be between 1 and {self._store.revision}")
        value = value_at(self._store, self._key, revision)
        if isinstance(value, str):
            raise errors.NotFound(value)
        if value is None:
            return None
        self._place.require_readable(value)
        return value.record

    async def put(self) -> Fields:
        path = self._path(self._key)
        data = SecretValue(RAW, fields.decoded(self._given, "value")).fields()
        new_mode = DEFAULT_MODE & ~fields.integer(self._given, "umask")
        if new_mode != DEFAULT_MODE:  # a key without a mode has that one
            data.attributes = lambda replaced: {} if replaced else {MODE: new_mode}
        self._authorizer.require(_READ, path)
        check_name(self._tree.space, self._key)
        response = await self._authorizer.request(SecretsOperation.UPDATE, path, data)
        return {"revision": response.version}

    async def delete(self) -> Fields:
        path = self._path(self._key)
        self._authorizer.require(_READ, path)
        existed = self._store.get(KEYS + self._key) is not None
        await self._authorizer.request(SecretsOperation.DELETE, path)
        return {"count": int(existed)}

    async def list_(self) -> Fields:
        """Sends a page of the keys with a prefix that the search of their folder finds.

        `next` is the `start` of the following page. It tells nothing of keys that are not shown.
        """
        folder = await self._open_folder()
        is_shown = folders.finder(folder)
        folder_bytes = len(as_bytes(folder.name))
        limit = fields.integer(self._given, "limit")
        sent = 0
        for count, key in enumerate(self._present_keys()):
            if is_shown(as_text(key[folder_bytes:])):
                if 0 < limit <= sent or self._sent_bytes >= CONTROL_PAGE_BYTES:
                    return {"next": _base64(key)}
                await self._send(await self._entry(key))
                sent += 1
                await trio.lowlevel.checkpoint()  # each value may have a megabyte
            elif count % _STEP == 0:
                await trio.lowlevel.checkpoint()
        return {"next": ""}

    def _present_keys(self) -> Iterator[bytes]:
        start, end = self._range()
        while page := self._store.range(start, end, limit=CONTROL_PAGE_KEYS, keys_only=True):
            yield from (key[len(KEYS) :] for key, _ in page)
            start = page[-1][0] + b"\0"

    async def _entry(self, key: bytes) -> Fields:
        """Describes a listed key. One that the caller may not read has only its name."""
        with_value = fields.boolean(self._given, "values")
        if self._authorizer.may(_READ, self._path(key)):
            if with_value:
                await self._read(key)
            if record := self._store.get(KEYS + key):
                return _described(key, record, with_value=with_value)
        return {"key": _base64(key)}

    async def history(self) -> Fields:
        """Sends the values of a key, or a page of those of a prefix. `hidden` counts those that need sudo."""
        if not fields.boolean(self._given, "prefix"):
            return {"next": "", "hidden": await self._send_values(self._key)}
        await self._open_folder()
        hidden = 0
        start, end = self._range()
        while row := self._store.first_with_history(start, end):
            start = row + b"\0"
            key = row[len(KEYS) :]
            if self._place.shows_history(key) and self._has_earlier_value(key):
                hidden += await self._send_values(key)
                if self._sent_bytes >= CONTROL_PAGE_BYTES:
                    return {"next": _base64(key + b"\0"), "hidden": hidden}
            await trio.lowlevel.checkpoint()
        return {"next": "", "hidden": hidden}

    def _has_earlier_value(self, key: bytes) -> bool:
        return any(value.ended for value in self._store.past_values(KEYS + key))

    async def _send_values(self, key: bytes) -> int:
        """Sends the values of a key that the caller may read. Returns how many it has left out."""
        await self._read(key)
        values = self._store.past_values(KEYS + key)
        shown = self._place.readable(key, values)
        for value in shown:
            item: Fields = {
                "record": _described(key, value.record, with_value=True),
                "ended": value.ended,
                "is_last": value is values[0],
                "by": _base64(value.stamp(KEYS + key)),
                "deleted_by": _base64(value.ending.by if value.ending else b""),
            }
            await self._send(item)
        return len(values) - len(shown)

    async def rollback(self) -> Fields:
        """Sends each outcome when it is known. `hidden` counts the keys that it has left out for lack of
        sudo, and `error` is what has ended it after the first outcome.
        """
        await self._admit()
        await self._check_rollback()
        is_dry_run = fields.boolean(self._given, "dry_run")
        try:
            with WritingAs(
                token_writer(self._authorizer.identity)
            ):  # so that it names only the other writers
                await self._roll_back(self._report, partial(self._gate, is_dry_run), is_dry_run=is_dry_run)
        except errors.AspenError as error:
            if not self._sent_bytes:
                raise
            return {"hidden": 0, "error": type(error).__name__, "message": str(error), "reason": error.reason}
        return {"hidden": len(self._hidden)}

    async def _check_rollback(self) -> None:
        """Refuses, before anything is written, a rollback that finds no key or too many."""
        writes = 0

        async def count(outcome: Outcome) -> None:
            nonlocal writes
            writes += outcome.action in (RESTORED, DELETED)
            if writes > ROLLBACK_KEYS_MAX:
                raise errors.TooLarge(
                    f"a login can roll back at most {ROLLBACK_KEYS_MAX:,} keys at once, so nothing was "
                    "changed: name a smaller folder, or run the command on a member"
                )

        is_folder = self._key.endswith(b"/")
        values = [] if is_folder else self._store.past_values(KEYS + self._key)
        if values and self._place.shows_history(self._key):
            # Otherwise a hidden key would pass for the folder of the same name.
            self._place.require_readable(values[0])
        try:
            await self._roll_back(count, no_gate, is_dry_run=True)
        except errors.NotFound:
            if self._hidden:
                path = self._path(self._key.removesuffix(b"/") + b"/*")
                with self._authorizer.record(_READ, path):
                    raise errors.AccessDenied(f"reading deleted values requires sudo on {path}") from None
            self._authorizer.require(SecretsOperation.LIST if is_folder else _READ, self._path(self._key))
            raise

    async def _roll_back(self, report: Report, gate: Gate, *, is_dry_run: bool) -> None:
        params = self._given
        if len(params.keys() & _TARGETS) > 1 or ("first" in params) != ("last" in params):
            raise errors.InvalidArgument("specify only one of to_ns, revision, first with last, and deleted")
        numbers = {name: fields.integer(params, name) for name in ("to_ns", "revision") if name in params}
        if any(number < 0 for number in numbers.values()):
            raise errors.InvalidArgument("to_ns and revision cannot be negative")
        rollback = KeyRollback(
            self._tree,
            self._key,
            None,
            readable=self._readable,
            gate=gate,
            to_ns=numbers.get("to_ns"),
            revision=numbers.get("revision"),
            is_dry_run=is_dry_run,
        )
        if "first" in params:
            await rollback.undo(Span(fields.integer(params, "first"), fields.integer(params, "last")), report)
        elif fields.boolean(params, "deleted"):
            await rollback.undelete_all(report)
        else:
            await rollback.run(report)

    def _readable(self, key: bytes, values: list[PastValue]) -> list[PastValue]:
        shown = self._place.readable(key, values)
        if not shown and self._place.shows_history(key):
            self._hidden.add(key)
        return shown

    @asynccontextmanager
    async def _gate(
        self, is_dry_run: bool, key: bytes, value: bytes | None, exists: bool
    ) -> AsyncIterator[None]:
        # The token or a policy may have ended since the folder's first key.
        authorizer = await self._core.authorizer(self._exchange.credentials)
        authorizer.require(_READ, self._path(key))
        place = self._place_of(authorizer, key)
        if is_dry_run:
            place.require_change(value, exists=exists)
            yield
        else:
            with place.changing(value, exists=exists):
                yield

    async def _report(self, outcome: Outcome) -> None:
        self._hidden.discard(outcome.name)
        note = outcome.note
        if outcome.action == RESTORED:  # its note and commands name modes and owners
            note = _NARROWED if outcome.reopen else ""
        elif note == UNREADABLE:
            note = f"that earlier value needs sudo on {self._path(outcome.name)}"
        shown = outcome._replace(note=as_bytes(note).decode(errors="backslashreplace"), reopen=())
        await self._send(shown._asdict() | {"name": _base64(outcome.name)})
        if outcome.written:
            await self._exchange.flush()

    def _place_of(self, authorizer: Authorizer, key: bytes) -> KeyPlace:
        return KeyPlace(authorizer, as_text(key), PlainKeys(self._store, self._core.clock), self._store)

    def _path(self, key: bytes) -> str:
        if not key:
            raise errors.InvalidArgument("the key name must not be empty")
        return self._place.path(as_text(key))

    def _range(self) -> tuple[bytes, bytes]:
        start = fields.decoded(self._given, "start", self._key)
        if not start.startswith(self._key) or len(start) > KEY_BYTES_MAX + 1:
            raise errors.InvalidArgument(
                "start must be the `next` value from an earlier response for this key"
            )
        return KEYS + start, prefix_end(KEYS + self._key)

    async def _admit(self) -> None:
        await self._core.admit(self._exchange.credentials, "keys")

    async def _open_folder(self) -> KeyPlace:
        """Checks and audits a search of the folder in which the prefix lies, and returns that folder."""
        await self._admit()
        folder = self._place_of(self._authorizer, self._key[: self._key.rfind(b"/") + 1])
        folders.require_way(folder)
        with self._authorizer.record(SecretsOperation.LIST, folder.listing(folder.name)):
            return folder

    async def _read(self, key: bytes) -> None:
        """Checks and audits a read of a key, which need not exist. The caller takes the value itself."""
        with suppress(errors.NotFound):
            await self._authorizer.request(_READ, self._path(key))

    async def _send(self, item: Fields) -> None:
        data = (b"," if self._sent_bytes else b"") + encode(item)
        self._sent_bytes += len(data)
        await self._exchange.write(data)


# By name: the method, and its fields.
METHODS: Final[Mapping[str, tuple[Callable[[_KeyRequest], Awaitable[Fields]], str]]] = {
    "get": (_KeyRequest.get, "key revision"),
    "put": (_KeyRequest.put, "key value umask"),
    "delete": (_KeyRequest.delete, "key"),
    "list": (_KeyRequest.list_, "key start limit values"),
    "history": (_KeyRequest.history, "key prefix start"),
    "rollback": (_KeyRequest.rollback, "key to_ns revision first last deleted dry_run"),
}


def _base64(data: bytes) -> str:
    return b64encode(data).decode()


def _described(key: bytes, record: Record, *, with_value: bool) -> Fields:
    return login_record(describe_key(key, record, with_value=with_value))
