"""The stream of events in a daemon: its making, its upkeep, and `events.watch` on the control socket."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.events.stream import entries, notices
from aspenfs.events.stream.envelope import Position
from aspenfs.events.stream.selection import Selection
from aspenfs.events.stream.stream import Stream
from aspenfs.events.stream.upkeep import Upkeep
from aspenfs.runtime.control.command import Call, Command, Follower
from aspenfs.runtime.events.idle_watchers import IdleWatchers
from aspenfs.runtime.events.source import EventSource, item
from aspenfs.runtime.machine.repeating import repeat
from aspenfs.trees import records
from aspenfs.views import Resources

_TURN_S: Final = 0.5
_HURRIED_TURN_S: Final = 0.05
_NUMBER_MAX: Final = 2**63 - 1


def make(resources: Resources) -> Stream:
    """With the decoders of the trees that were made before cluster/."""
    decoders = [one.events(resources, resources.trees[one.name]) for one in records() if one.events]
    return Stream(resources.store, resources.clock, resources.cluster, [*decoders, notices.DECODER],
                  trio.lowlevel.checkpoint, resources.view)  # fmt: skip


async def run(stream: Stream) -> None:
    upkeep = Upkeep(stream)

    async def turn() -> float | None:
        return _HURRIED_TURN_S if await upkeep.take_turn() else None

    await repeat(_TURN_S, turn)


def figures(stream: Stream) -> Mapping[str, int]:
    try:
        return {"journal_bytes": entries.size_bytes(stream.store), "watchers": stream.guest_count}
    except errors.AspenError:  # the status is needed most when the state cannot be read
        return {}


def commands(stream: Stream) -> Mapping[str, Command]:
    idle = IdleWatchers(stream)

    async def watch(call: Call) -> Follower:
        selection, start = _selection(call.params), _position(call.params.get("position"))
        now = await stream.join()
        try:
            position = start or now
            if position.revision < (oldest := entries.oldest(stream.store)):
                raise errors.Compacted(oldest)
            if position.revision > now.revision:
                raise errors.FutureRevision(f"revision {position.revision}; the newest is {now.revision - 1}")
            await call.item(item(position))
        except BaseException:
            stream.leave()
            raise
        return Follower(EventSource(stream, idle, selection, now.revision - 1), position, stream.leave)

    return {"events.watch": Command(watch, lasting=True)}


def _selection(params: Mapping[str, Any]) -> Selection:
    types, prefix = params.get("types", []), params.get("prefix", "")
    if not isinstance(types, list) or not all(isinstance(text, str) for text in (prefix, *types)):
        raise errors.InvalidArgument("types must be a list of texts, and prefix a text")
    return Selection(types, prefix)


def _position(given: Sequence[Any] | None) -> Position | None:
    match given:
        case None:
            return None
        case [int(revision), int(ordinal)] if min(given) >= 0 and max(given) <= _NUMBER_MAX:
            return Position(revision, ordinal)
    raise errors.InvalidArgument(f"position must be [revision, ordinal], each 0 to {_NUMBER_MAX}")
