"""What a command of the control socket is to the daemon: a handler, called with one `Call`.

Belongs here: the port between the connection (`control/server.py`) and the handlers (`methods/kv.py`,
and whatever the daemon adds).
"""

from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol

Cursor = tuple[int, int]  # a position in a source: a revision, and a number of its events


class Source(Protocol):
    """An endless series of items that can be read again from any position."""

    @property
    def selection(self) -> Hashable:
        """Equal for sources that give the same items."""

    async def wait(self, position: Cursor) -> Cursor:
        """Where to read next, once there is something. No item lies between the two positions."""

    async def read(self, position: Cursor) -> Iterable[tuple[object, Cursor]]:
        """Some of the next items, each with the position after it; does not wait for changes.

        The caller takes as many as it needs before its next await, and drops an item that does not advance.
        """


class Follower(NamedTuple):
    """Returned by a handler in place of a result: the request goes on, and receives the items of `source`.

    `ended` is called once, when the request is cancelled, the source fails or the connection ends."""

    source: Source
    position: Cursor
    ended: Callable[[], object] = lambda: None


class Room(Protocol):
    """The memory for answers that a client has not read yet."""

    async def wait_to_produce(self) -> None: ...

    def holding(self, size: int) -> AbstractContextManager[None]: ...


class Call:
    """One request under way, as its handler sees it."""

    __slots__ = ("_accepted", "_room", "_send_item", "client", "gid", "params", "pid", "uid")

    def __init__(self, params: Mapping[str, Any], client: bytes, uid: int,
                 send_item: Callable[[Any], Awaitable[None]], accepted: Callable[[], None],
                 gid: int = 0, pid: int = 0, room: Room | None = None) -> None:
        self.params, self.client, self.uid, self.gid, self.pid = params, client, uid, gid, pid
        self._send_item, self._accepted, self._room = send_item, accepted, room

    async def item(self, value: Any) -> None:
        """Sends one item ahead of the result; waits while the client does not read."""
        await self._send_item(value)

    async def wait_room(self) -> None:
        """Waits until an item could be sent at once. A handler calls it before it reads a large page."""
        if self._room is not None:
            await self._room.wait_to_produce()

    def holding(self, size: int) -> AbstractContextManager[None]:
        """Counts `size` bytes as unread answers while the block sends them. No `wait_room` inside it."""
        return nullcontext() if self._room is None else self._room.holding(size)

    def accepted(self) -> None:
        """Of an `ordered` command: its place is taken, the connection's next request may start."""
        self._accepted()


Handler = Callable[[Call], Awaitable[Any]]

# (params, client id, done) -> whether it has started the request; if not, the handler runs. It does not
# raise. If it has, it calls `done` once, with an exception or a small result.
Shortcut = Callable[[Mapping[str, Any], bytes, Callable[[Any], None]], bool]


class Command(NamedTuple):
    """`ordered`: no later request of the connection starts before the handler calls `accepted` or ends.
    `lasting`: it goes on until it is cancelled, so a connection that is kept for short requests refuses it.
    `small`: its answer is so small that it never waits for the node's budget of unread answers.
    `shortcut_keeps_order`: later requests may start before the shortcut's answer is written.

    The handler's return value is the result: whatever msgpack carries. An AspenError that it raises
    goes to the client; anything else is logged as a bug.
    """

    handler: Handler
    ordered: bool = False
    lasting: bool = False
    shortcut: Shortcut | None = None
    shortcut_keeps_order: bool = False
    small: bool = False
