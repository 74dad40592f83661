"""The methods `kv.*` of the users' socket. They take and return what those of `rpc.py` do, within the rights
of the user who asks (`tree/rights.py`).

A range or watch leaves out the keys that its user cannot read, and sends nothing in their place: an empty
page would reveal their names to a search by halving the range.
"""

import hashlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, nullcontext, suppress
from functools import partial
from itertools import islice
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.control.command import Call, Command, Cursor, Handler, ItemSubscription
from aspenfs.control.key_record import WIRE_ATTRIBUTES, WIRE_KEY, WIRE_MOD_REVISION
from aspenfs.control.protocol import CLIENT_ID_BYTES
from aspenfs.features.access.core.decision import UNRESTRICTED, decide
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.events.core.kv_events import key_prefix
from aspenfs.features.kv.service import rpc
from aspenfs.features.kv.service.history.past_keys import had_keys
from aspenfs.features.kv.service.user_leases import NO_LEASE, UserLeases
from aspenfs.features.kv.service.user_txn import READ_BYTES_MAX, UserTransaction
from aspenfs.features.kv.tree.rights import KeyRights, UserAccess
from aspenfs.formats.text import from_json_bytes
from aspenfs.host.local_user import LocalUser
from aspenfs.limits import CONTROL_PAGE_KEYS, CONTROL_PROGRESS_SECONDS, STORE_KEY_BYTES_MAX
from aspenfs.state_machine import types
from aspenfs.state_machine.keys import KEYS, LEASE_OWNERS
from aspenfs.state_machine.retry import Retry
from aspenfs.state_machine.store import REVISION
from aspenfs.state_machine.types import Batch, Compare, Operation, TxnResult
from aspenfs.vfs.values.paths import place_of

_DELETE_KEYS: Final = 32  # in one step of a deletion by prefix
_EVENTS_PER_TURN: Final = 256  # that a watch judges before other tasks run
_NO_KEY: Final = LEASE_OWNERS + b"-"
# The first operation of a proposal. Its response, None or 0, tells a repeated request which branch had run.
_THEN = types.get(_NO_KEY)
_ELSE = types.delete(_NO_KEY)
# Runs if a guard fails. It raises LeaseNotFound, and an error is not remembered as the request's result.
_ABORT: Final = types.put(_NO_KEY + b"-", b"", NO_LEASE)


def with_users(commands: Mapping[str, Command], rights: KeyRights) -> dict[str, Command]:
    """Returns `commands` with the handlers for the users' socket. `kv.compact` gets none."""
    keys = _UserKeys(rights)
    leases = UserLeases(rights.space.store, rights.view)

    def if_enabled(handler: Handler) -> Handler:
        async def handle(call: Call) -> Any:
            # A lease has no path that a policy could deny.
            subject = rights.subjects(call.uid, call.gid)._replace(acl=UNRESTRICTED.acl)
            decide(subject, SecretsOperation.UPDATE, "keys").require()
            return await handler(call)

        return handle

    handlers = {
        "kv.range": keys.range,
        "kv.txn": keys.txn,
        "kv.delete_range": keys.delete_range,
        "kv.watch": keys.watch,
        "lease.grant": if_enabled(leases.grant),
        "lease.keepalive": if_enabled(leases.for_owner(commands["lease.keepalive"].handler)),
        "lease.revoke": leases.for_owner(commands["lease.revoke"].handler),
        "lease.list": leases.list,
    }
    return {name: command._replace(for_users=handlers.get(name)) for name, command in commands.items()}


def shows_event(rights: KeyRights, user: LocalUser, prefix: str, event: StreamEvent) -> bool:
    """Whether a user who follows the subjects with `prefix` may see an event. Raises Compacted if the version
    of its key is gone, and with it the mode.
    """
    if event.type not in ("kv.write", "kv.delete", "kv.expired"):
        return False
    key = from_json_bytes(event.data, "key")
    start = (key_prefix(prefix) or KEYS)[len(KEYS) :]
    judge = UserAccess(rights, user, (start, types.prefix_end(start)))
    revision = event.revision if event.type == "kv.write" else event.revision - 1
    is_allowed = decide(judge.subject, SecretsOperation.READ, f"events/{event.subject}").is_allowed
    if not is_allowed or not judge.may_find(key, revision):
        return False
    record = rights.space.store.get(KEYS + key, revision=revision)
    may_read = judge.may_read_value if event.type == "kv.write" else judge.may_read_version
    return record is not None and may_read(key, record.attributes, revision)


async def check_event_start(rights: KeyRights, user: LocalUser, prefix: str, first: int) -> None:
    """Does `_check_changes` for a user who follows the subjects with `prefix`."""
    if first > rights.known_from or not prefix.startswith("kv/"):
        return
    start = prefix.removeprefix("kv/").encode()
    if b"\\x" in place_of(start)[0]:  # an escape can stand for several directories
        raise errors.Compacted(rights.known_from + 1)
    await _check_changes(rights, partial(UserAccess, rights, user, (start, types.prefix_end(start))), first)


async def _check_changes(rights: KeyRights, access: Callable[[], UserAccess], first: int) -> None:
    """Raises Compacted if a watch from revision `first` covers a part of a directory, and would raise it for
    the whole one. The first change decides, because a directory that is known stays so.
    """
    if first > rights.known_from:
        return
    for prefix in list(access().unknown_directories(first - 1)):
        base = KEYS + prefix
        batch = None
        changes = rights.space.store.watch(base, types.prefix_end(base), from_revision=first)
        async with aclosing(changes):
            last = min(rights.known_from, await rights.space.store.committed(0))
            while changes.next_revision <= last and (batch := changes.poll()) is None:
                await trio.lowlevel.checkpoint()
        if not batch:
            continue
        # An event with a previous version also shows the state just before its revision.
        has_previous = any(event.previous for event in batch.events)
        if not rights.is_known(prefix, batch.revision - 1 if has_previous else batch.revision):
            raise errors.Compacted(rights.known_from + 1)


class _Enough(Exception):
    """A listing has found a readable key beyond its limit."""


class _UserKeys:
    def __init__(self, rights: KeyRights) -> None:
        self._rights = rights
        self._store = rights.space.store
        self._keys = rpc.KeyMethods(self._store, rights.space.clock)

    async def _open_range(self, call: Call) -> Callable[[], UserAccess]:
        """Checks the directory or key that a request names. Returns what makes the judge of its keys."""
        start, end = rpc.key_range(call.params)
        if max(len(start), len(end)) > STORE_KEY_BYTES_MAX:
            raise errors.NameTooLong(
                f"the start or end of the range is too long: "
                f"the limit is {STORE_KEY_BYTES_MAX - len(KEYS)} bytes"
            )
        keys = start[len(KEYS) :], call.params.get("end", b"")
        access = partial(UserAccess, self._rights, call.user, keys)
        await self._store.barrier(REVISION)
        access().require_range(keys[0])
        return access

    async def _check_past(self, judge: UserAccess, revision: int) -> None:
        """Raises Compacted if a range covers a part of a directory, and would raise it for the whole one."""
        for prefix in list(judge.unknown_directories(revision)):
            if await had_keys(self._store, prefix, revision):
                raise errors.Compacted(self._rights.known_from + 1)

    async def range(self, call: Call) -> Any:
        access = await self._open_range(call)
        limit = rpc.int_param(call.params, "limit", 0)
        result = {"revision": 0, "count": 0, "more": True, "snapshot": True}

        async def send(item: Any) -> None:
            revision = item["revision"]
            await self._check_past(access(), revision)
            judge = access()  # a new one, since modes may have changed during that wait
            shown = [
                wire
                for wire in item["records"]
                if judge.may_read_value(
                    wire[WIRE_KEY], wire[WIRE_ATTRIBUTES], max(revision, wire[WIRE_MOD_REVISION])
                )
            ]
            page = shown[: limit - result["count"]] if limit else shown
            result.update(revision=revision, count=result["count"] + len(page))
            if page:
                await call.item({"revision": revision, "records": page})
            if len(page) < len(shown):
                raise _Enough

        with suppress(_Enough):
            whole = await self._keys.range(call.changed({**call.params, "limit": 0}, send))
            await self._check_past(access(), whole["revision"])
            return whole | {"count": result["count"]}
        return result

    async def txn(self, call: Call) -> Any:
        compares, then, else_ = self._keys.transaction(call.params)
        result = await self._run(call, compares, then, else_)
        return await self._keys.answer(call, result, then if result.succeeded else else_)

    async def _run(
        self, call: Call, compares: Sequence[Compare], then: Sequence[Operation], else_: Sequence[Operation]
    ) -> TxnResult:
        """Checks both branches, and runs one. A transaction that only reads does not reach the log."""
        store = self._store
        retry = Retry()
        # The id includes the uid, so that nobody gets the remembered result of another user.
        client = hashlib.blake2b(call.uid.to_bytes(4) + call.client, digest_size=CLIENT_ID_BYTES).digest()
        dedup = rpc.dedup_of(call.params, client)
        while retry.attempt():
            await store.barrier(REVISION)
            await call.wait_room()
            checked = UserTransaction(self._rights, call.user, rpc.umask_of(call.params))
            holds = checked.holds(compares)
            checked_else = checked.branch(else_)
            checked_then = checked.branch(then)
            branch = checked_then if holds else checked_else
            if all(operation[0] == types.GET for operation in (*then, *else_)):
                return TxnResult(store.revision, holds, [store.get(operation[1]) for operation in branch])
            proposal = [_THEN if holds else _ELSE, *branch]
            try:
                result = await store.txn(list(checked.guards), proposal, [_ABORT], dedup=dedup)
            except errors.LeaseNotFound:
                continue  # if it was the user's lease, the next check reports that
            if not result.succeeded:
                raise errors.Conflict(f"cannot run the transaction: a lease has the reserved id {NO_LEASE}")
            holds = result.responses[0] is None  # a repeated request gets the first attempt's branch
            ran = then if holds else else_
            responses = result.responses[1 : 1 + len(ran)]
            if len(responses) != len(ran) or not all(map(_answers, ran, responses, strict=False)):
                raise errors.InvalidArgument("this sequence number was already used by another transaction")
            return TxnResult(result.revision, holds, responses)
        raise AssertionError("Retry raises Conflict")

    async def delete_range(self, call: Call) -> Any:
        """Deletes the first keys of a range that the user can find. Raises AccessDenied at one that the user
        may not delete.
        """
        access = await self._open_range(call)
        position, end = rpc.key_range(call.params)
        following = position
        began = self._store.revision
        size = 0
        keys: list[bytes] = []
        more = True
        while more and not keys:
            await call.wait_room()
            page = self._store.range(position, end, limit=CONTROL_PAGE_KEYS, keys_only=True)
            judge = access()
            more = bool(page)
            for key, _ in page:
                position = key + b"\0"
                if judge.may_find(key[len(KEYS) :]) and (record := self._store.get(key)):
                    keys.append(key)
                    size += len(record.value)
                    if len(keys) == _DELETE_KEYS or size > READ_BYTES_MAX // 2:
                        break
        if not keys:
            return {"revision": began, "deleted": 0, "more": False, "next": following[len(KEYS) :]}
        result = await self._run(call, [], [types.delete(key) for key in keys], [])
        call.accepted()
        await self._store.committed(result.revision)
        if result.revision > began:  # else it is the remembered result of a repetition
            following = keys[-1] + b"\0"
        deleted = sum(result.responses)
        return {"revision": result.revision, "deleted": deleted, "more": True, "next": following[len(KEYS) :]}

    async def watch(self, call: Call) -> Any:
        begin = rpc.int_param(call.params, "from_revision", 0)
        reports = rpc.param(call.params, "progress", bool, False)
        tracks_rights = rpc.param(call.params, "tracks_rights", bool, False)
        if reports and tracks_rights:
            raise errors.InvalidArgument("progress and tracks_rights are mutually exclusive")
        access = await self._open_range(call)
        begin = begin or await self._store.committed(self._store.revision) + 1
        await call.item({"revision": begin - 1, "events": [], "last": True})
        changes = _ReadableChanges(self._rights, call, access, reports=reports, tracks_rights=tracks_rights)
        return ItemSubscription(changes, (begin, 0))


def _answers(operation: Operation, response: object) -> bool:
    """Whether a response can be that of an operation."""
    if operation[0] == types.DELETE:
        return type(response) is int
    return response is None or (operation[0] == types.GET and isinstance(response, types.Record))


class _ReadableChanges:
    """Produces the items of one user's `kv.watch`. A position counts the hidden events of a revision too.

    With `tracks_rights` it raises Compacted when the user gains or loses sight of keys without an event, so
    that the client lists them again.
    """

    def __init__(
        self,
        rights: KeyRights,
        call: Call,
        access: Callable[[], UserAccess],
        *,
        reports: bool,
        tracks_rights: bool,
    ) -> None:
        self._store = rights.space.store
        self._range = rpc.key_range(call.params)
        self._access = access
        self._reports = reports
        self._wait_turn = call.wait_room
        self._rights = rights
        self._tracks_rights = tracks_rights
        self.selection: Hashable = (call.user, *self._range, reports, tracks_rights)

    def _check_directories(self, first: int) -> None:
        if not self._tracks_rights:
            return
        judge = self._access()
        start, end = self._range
        for revision, prefix in self._rights.changes_from(first):
            overlaps = KEYS + prefix < end and start < types.prefix_end(KEYS + prefix)
            if overlaps and judge.is_affected(prefix, revision):
                raise errors.Compacted(revision + 1)

    def _shows(self, judge: UserAccess, event: types.Event, revision: int) -> bool:
        if judge.may_see_event(event, revision):
            return True
        if self._tracks_rights and judge.could_read_replaced(event, revision):
            raise errors.Compacted(revision + 1)
        return False

    async def wait(self, position: Cursor) -> Cursor:
        await _check_changes(self._rights, self._access, position[0])
        if position[1]:
            return position
        unchecked = position[0]
        listening = self._rights.listening if self._tracks_rights else nullcontext
        async with aclosing(self._store.watch(*self._range, from_revision=position[0])) as batches:
            while True:
                # Progress is reported by the clock, so that it does not tell of hidden changes.
                due_s = trio.current_time() + (CONTROL_PROGRESS_SECONDS if self._reports else float("inf"))
                while trio.current_time() < due_s:
                    self._check_directories(unchecked)
                    unchecked = self._store.revision + 1
                    batch = None
                    with trio.move_on_at(due_s) as scope, listening(scope.cancel):
                        batch = await batches.next_or_compaction()
                    if batch is None:
                        break
                    if (first := await self._first_shown(batch)) is not None:
                        return batch.revision, first
                if self._reports and batches.next_revision > position[0]:
                    return batches.next_revision, 0

    async def _first_shown(self, batch: Batch) -> int | None:
        for first in range(0, len(batch.events), _EVENTS_PER_TURN):
            await self._wait_turn()
            judge = self._access()
            for number, event in enumerate(batch.events[first : first + _EVENTS_PER_TURN], first):
                if self._shows(judge, event, batch.revision):
                    return number
        return None

    async def read(self, position: Cursor) -> Iterator[tuple[object, Cursor]]:
        await _check_changes(self._rights, self._access, position[0])
        return self._items(*position)

    def _items(self, first: int, passed: int) -> Iterator[tuple[object, Cursor]]:
        """Yields the items that are ready, from revision `first` on, of which `passed` events are done.

        Each comes with the cursor that follows it. It judges only so many events, and the caller comes again.
        """
        self._check_directories(first)
        batches = self._store.watch(*self._range, from_revision=first)  # dropping it ends it
        judge = self._access()
        is_quiet = True
        judged = 0
        while judged < _EVENTS_PER_TURN and (batch := batches.poll()) is not None:
            revision, events = batch
            part = list(islice(enumerate(events), passed, passed + _EVENTS_PER_TURN))
            shown = [(number, event) for number, event in part if self._shows(judge, event, revision)]
            judged += len(part)
            reaches_end = passed + len(part) == len(events)
            sent = 0
            pages: Iterable[list[Any]] = []
            if shown:
                pages = rpc.pages((event.key, event.record) for _, event in shown)
            elif passed:  # a revision that was begun must end, also if the rest of it is hidden
                pages = [[]]
            for page in pages:
                sent += len(page)
                is_last = reaches_end and sent == len(shown)
                following = shown[sent][0] if sent < len(shown) else passed + len(part)
                item = {"revision": revision, "events": page, "last": is_last}
                cursor = (revision + 1, 0) if is_last else (revision, following)
                yield item, cursor
                is_quiet = False
            passed = 0
        if is_quiet and self._reports:
            yield {"revision": first - 1, "events": [], "last": True}, (first, 0)
