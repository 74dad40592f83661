"""Serves /api/v1/events: the stream of events as server-sent events (HTML Living Standard §9.2).

A token gets an event if its policies allow `read` on events/SUBJECT for each subject that the event has. A
client is only a position in the journal, so a slow one holds one page. See docs/reference/events.md.

Policies name `events/SUBJECT` and not the subject itself, because `kv/` and `secrets/` are common paths of
engines.

The routes are below `/api/v1/`, because any path below `/v1/` may belong to a secrets engine.
"""

import re
from functools import partial
from typing import Final

import trio
from starlette.routing import BaseRoute, Route

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, Permit, TokenApi, check_fields, encode
from aspenfs.features.events.core.envelope import StreamEvent, StreamPosition
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventPage, EventStream
from aspenfs.features.events.service.idle_watchers import IdleWatchers
from aspenfs.features.events.service.watch_source import EventSource

HEARTBEAT_S: Final = 15.0  # proxies close a connection after 30 or 60 s of silence
_RETRY_MS: Final = 1_000  # clients wait so long before they reconnect
_SUBJECTS_PER_TURN: Final = 16  # checked against policies before other tasks run; a kv.batch may have many
_PATTERN_CHARS_MAX: Final = 64  # of a type; fnmatch compiles each pattern and keeps it
_READ: Final = SecretsOperation.READ


def route(stream: EventStream, secrets: AccessCore) -> BaseRoute:
    return Route(PREFIX + "/events", TokenApi(secrets, "GET", partial(_answer, stream, IdleWatchers(stream))))


async def _answer(stream: EventStream, idle: IdleWatchers, exchange: ApiExchange) -> None:
    check_fields(exchange.fields, ("prefix", "type", "after", "from_revision"), "the query")
    prefix = _single(exchange, "prefix") or ""
    start = _start(exchange)
    path = f"events/{prefix}"
    permit = await exchange.permit(_READ, path, lambda caller: caller.may_reach(path.rpartition("/")[0]))
    selection = EventSelection(_types(exchange), prefix)
    if not stream.areas(selection):
        raise errors.InvalidArgument("no event can match this prefix and type: use a prefix such as kv/app/")
    async with exchange.lasting(permit):
        present = await stream.join()
        try:
            stream.check_start(start or present, present)
            await _follow(
                exchange, permit, EventSource(stream, idle, selection, present.revision - 1), start or present
            )
        finally:
            stream.leave()


def _single(exchange: ApiExchange, name: str) -> str | None:
    if isinstance(value := exchange.fields.get(name), list):
        raise errors.InvalidArgument(f"{name} may be given only once")
    return value


def _types(exchange: ApiExchange) -> list[str]:
    field = exchange.fields.get("type", [])
    patterns: list[str] = [field] if isinstance(field, str) else field
    if any(len(pattern) > _PATTERN_CHARS_MAX for pattern in patterns):
        raise errors.InvalidArgument(f"a type must have at most {_PATTERN_CHARS_MAX} characters")
    return patterns


def _start(exchange: ApiExchange) -> StreamPosition | None:
    """Returns where the stream begins, or None for now. The header wins, as clients reconnect to one URL."""
    after = _single(exchange, "after")
    revision = _single(exchange, "from_revision")
    if after is not None and revision is not None:
        raise errors.InvalidArgument("after and from_revision cannot be used together")
    if (after := exchange.headers.get("last-event-id") or after) is not None:
        if (position := StreamPosition.after(after)) is None:
            raise errors.InvalidArgument("Last-Event-ID and after must be the id of an event, such as 1207.0")
        return position
    if revision is not None and not re.fullmatch("[0-9]{1,18}", revision):
        raise errors.InvalidArgument("from_revision must be a whole number")
    return None if revision is None else StreamPosition(int(revision))


async def _follow(
    exchange: ApiExchange, permit: Permit, source: EventSource, position: StreamPosition
) -> None:
    """Sends events and heartbeats until it is cancelled or fails."""
    page = await source.page(position)  # before the status, so that skipped revisions get 410 too
    await exchange.begin_event_stream()
    await exchange.write(b"retry: %d\n" % _RETRY_MS + _heartbeat(position))
    due_s = trio.current_time() + HEARTBEAT_S
    while True:
        await _write_page(exchange, permit, page)
        position = page.following
        if trio.current_time() >= due_s:
            await exchange.write(_heartbeat(position))
            due_s = trio.current_time() + HEARTBEAT_S
        await exchange.flush()
        with trio.move_on_at(due_s):
            position = StreamPosition(*await source.wait(position))
        page = await source.page(position)


def _heartbeat(position: StreamPosition) -> bytes:
    """Returns an event that moves the client's Last-Event-ID. Some clients ignore an id that has no data."""
    return b"event: heartbeat\nid: %b\ndata: {}\n\n" % position.preceding_id.encode()


async def _write_page(exchange: ApiExchange, permit: Permit, page: EventPage) -> None:
    if page.events:
        await permit.renew()  # a change that follows a revocation must not be shown
    for event in page.events:
        if await _may_read(permit.authorizer, event):
            envelope = event.envelope()
            if event.type == "kv.write" and not _may_read_value(permit.authorizer, event):
                envelope["data"].pop("value", None)
                envelope["data"].pop("value_encoding", None)
            await exchange.write(b"id: %b\ndata: %b\n\n" % (event.id.encode(), encode(envelope)))


async def _may_read(caller: Authorizer, event: StreamEvent) -> bool:
    if event.data.get("truncated") or event.data.get("mount", "") is None:
        return "root" in caller.identity.policies  # the subject is not the true path, which a rule may deny
    for number, subject in enumerate((event.subject, *event.also), 1):
        if not caller.may(_READ, f"events/{subject}"):
            return False
        if number % _SUBJECTS_PER_TURN == 0:
            await trio.lowlevel.checkpoint()
    return True


def _may_read_value(caller: Authorizer, event: StreamEvent) -> bool:
    """Returns whether the caller could read the key through the engine at keys/."""
    key = event.subject.removeprefix("kv/") if "key_encoding" in event.data else event.data["key"]
    return caller.may(_READ, f"keys/{key}")
