"""Runs the maintenance of the event stream, and serves `events.watch` on the control socket."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.control.command import Call, Command, ItemSubscription
from aspenfs.features.events.core import journal_reader
from aspenfs.features.events.core.envelope import StreamPosition
from aspenfs.features.events.core.maintenance import JournalMaintenance
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.events.core.stream import EventStream
from aspenfs.features.events.service.idle_watchers import IdleWatchers
from aspenfs.features.events.service.watch_source import EventSource, UserEventSource, item
from aspenfs.host.loop import recurring
from aspenfs.limits import KEY_BYTES_MAX

_TURN_S: Final = 0.5
_HURRIED_TURN_S: Final = 0.05
_USER_TYPES_CHARS_MAX: Final = 512  # each pattern is compiled
_NUMBER_MAX: Final = 2**63 - 1


async def run(stream: EventStream) -> None:
    maintenance = JournalMaintenance(stream)

    async def turn() -> float | None:
        return _HURRIED_TURN_S if await maintenance.take_turn() else None

    await recurring.JOURNAL.repeat(_TURN_S, turn)


def figures(stream: EventStream) -> Mapping[str, int]:
    try:
        return {"journal_bytes": journal_reader.size_bytes(stream.store), "watchers": stream.guest_count}
    except errors.AspenError:  # the status is needed most when the state cannot be read
        return {}


def commands(stream: EventStream) -> Mapping[str, Command]:
    idle = IdleWatchers(stream)

    async def watch(call: Call) -> ItemSubscription:
        selection = _selection(call.params)
        start = _position(call.params.get("position"))
        present = await stream.join()
        try:
            position = start or present
            stream.check_start(position, present)
            await call.item(item(position))
        except BaseException:
            stream.leave()
            raise
        return ItemSubscription(
            EventSource(stream, idle, selection, present.revision - 1), position, stream.leave
        )

    async def watch_as_user(call: Call) -> ItemSubscription:
        types = call.params.get("types")
        if isinstance(types, list) and len(str(types)) > _USER_TYPES_CHARS_MAX:
            raise errors.InvalidArgument(
                f"the event types must have at most {_USER_TYPES_CHARS_MAX} characters in total"
            )
        selection = _selection(call.params)
        if len(selection.prefix) > 4 * KEY_BYTES_MAX:  # an escaped byte has four characters
            raise errors.NameTooLong(f"the prefix is too long: the limit for a key is {KEY_BYTES_MAX} bytes")
        if not stream.has_events_for_users(selection):
            raise errors.AccessDenied("only root and the daemon's user can watch events outside kv/")
        source, position, ended = await watch(call)
        assert isinstance(source, EventSource)
        return ItemSubscription(UserEventSource(source, stream, selection, call), position, ended)

    return {"events.watch": Command(watch, lasting=True, for_users=watch_as_user)}


def _selection(params: Mapping[str, Any]) -> EventSelection:
    types = params.get("types", [])
    prefix = params.get("prefix", "")
    if not isinstance(types, list) or not all(isinstance(text, str) for text in (prefix, *types)):
        raise errors.InvalidArgument("types must be a list of strings, and prefix a string")
    return EventSelection(types, prefix)


def _position(given: Sequence[Any] | None) -> StreamPosition | None:
    match given:
        case None:
            return None
        case [int(revision), int(ordinal)] if min(given) >= 0 and max(given) <= _NUMBER_MAX:
            return StreamPosition(revision, ordinal)
    raise errors.InvalidArgument(f"position must be [revision, ordinal], each 0 to {_NUMBER_MAX}")
