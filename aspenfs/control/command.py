"""The interface between the control server and its methods: a `Command` has a handler, which gets a `Call`.

Not here: connections (`server.py`), the handlers (such as `features/kv/service/rpc.py`).
"""

from collections.abc import Awaitable, Callable, Hashable, Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, Protocol

from aspenfs.host.local_user import LocalUser

Cursor = tuple[int, int]  # a position in a source: a revision, and a number of its events


class ItemSource(Protocol):
    """An endless series of items that can be read again from any position."""

    @property
    def selection(self) -> Hashable:
        """A key that is equal for sources that give the same items."""

    async def wait(self, position: Cursor) -> Cursor:
        """Waits for an item after `position`, and returns where to read next; no item is skipped."""

    async def read(self, position: Cursor) -> Iterable[tuple[object, Cursor]]:
        """Returns some of the next items, each with the position after it. Does not wait for changes.

        The caller takes as many as it needs before its next await, and drops an item that does not advance.
        """


class ItemSubscription(NamedTuple):
    """A handler's result that keeps the request open, and streams the items of `source` to the client.

    `ended` is called once, when the request is cancelled, the source fails or the connection ends.
    """

    source: ItemSource
    position: Cursor
    ended: Callable[[], object] = lambda: None


class AnswerMemory(Protocol):
    """Accounts for the memory of answers that a client has not read yet; `ControlOutbox` implements it."""

    async def wait_to_produce(self) -> None: ...

    def holding(self, size: int) -> AbstractContextManager[None]: ...


class CallProgress(NamedTuple):
    """What a slow request is doing, and how far it is if it can count that."""

    phase: str
    done: int = 0
    total: int | None = None


class Call:
    """A running request as its handler sees it: parameters, the client's credentials, and sending items."""

    __slots__ = (
        "_accepted",
        "_room",
        "_send_item",
        "client",
        "gid",
        "groups",
        "params",
        "pid",
        "progress",
        "uid",
    )

    def __init__(
        self,
        params: Mapping[str, Any],
        client: bytes,
        uid: int,
        send_item: Callable[[Any], Awaitable[None]],
        accepted: Callable[[], None],
        gid: int = 0,
        pid: int = 0,
        room: AnswerMemory | None = None,
        groups: frozenset[int] = frozenset(),
    ) -> None:
        self.groups = groups  # known only on the users' socket
        self.params = params
        self.client = client
        self.uid = uid
        self.gid = gid
        self.pid = pid
        self._send_item = send_item
        self._accepted = accepted
        self._room = room
        self.progress: CallProgress | None = None

    @property
    def user(self) -> LocalUser:
        return LocalUser(self.uid, self.gid, self.groups)

    def changed(self, params: Mapping[str, Any], send_item: Callable[[Any], Awaitable[None]]) -> Call:
        """Returns this call with other parameters and another receiver of items, for a wrapped handler."""
        return Call(
            params,
            self.client,
            self.uid,
            send_item,
            self._accepted,
            self.gid,
            self.pid,
            self._room,
            self.groups,
        )

    async def item(self, value: Any) -> None:
        """Sends one item ahead of the result; waits while the client does not read."""
        await self._send_item(value)

    def report(self, phase: str, done: int = 0, total: int | None = None) -> None:
        """Sets the progress that the next keepalive carries (`keepalive.py`)."""
        self.progress = CallProgress(phase, done, total)

    async def wait_room(self) -> None:
        """Waits until an item could be sent at once. A handler calls it before it reads a large page."""
        if self._room is not None:
            await self._room.wait_to_produce()

    def holding(self, size: int) -> AbstractContextManager[None]:
        """Counts `size` bytes as unread answers while the block sends them. No `wait_room` inside it."""
        return nullcontext() if self._room is None else self._room.holding(size)

    def accepted(self) -> None:
        """Lets the connection's next request start. The handler of an `ordered` command calls it."""
        self._accepted()


Handler = Callable[[Call], Awaitable[Any]]

# A fast path takes (params, client id, done), and never raises. If it returns True, it has started the
# request and calls `done` once, with an exception or a small result. If it returns False, the handler runs.
FastPath = Callable[[Mapping[str, Any], bytes, Callable[[Any], None]], bool]

# A property that all calls of a method have or lack, or a function that decides it from a call's
# parameters. The function gets them before they are validated.
PerCall = bool | Callable[[Mapping[str, object]], bool]


def holds(property_: PerCall, params: Mapping[str, object]) -> bool:
    """Whether a call with these parameters has the property."""
    return property_ if isinstance(property_, bool) else property_(params)


def when_given(name: str) -> PerCall:
    """Returns a property that holds for the calls with the parameter `name`, as when only those write."""
    return lambda params: params.get(name) is not None


class Command(NamedTuple):
    """A method of the control socket: its handler, and its properties.

    - `ordered`: no later request of the connection starts before the handler calls `accepted` or ends.
    - `lasting`: it runs until it is cancelled, so a connection that is reserved for short requests refuses
      it.
    - `small`: its answer is so small that it never waits for the node's budget of unread answers.
    - `fast_path`: a fast path that may serve a request without a task.
    - `fast_path_keeps_order`: later requests may start before the fast path's answer is written.
    - `for_users`: the handler on the users' socket, which checks the rights of `Call.user`. A method without
      one is refused there.
    - `internal`: only the daemon's own processes call it, so it is not counted as a request.
    - `slow`: its time grows with the data, so its client gets keepalives (`keepalive.py`).
    - `drained`: a takeover waits for its end, since a repetition would act again, or be refused although the
      caller lacks the result.
    - `audited`: it is an act of administration, so the calls of `handler` are recorded. `for_users` must
      record its own.
    - `periodic`: an internal process calls it on a timer, so it makes no busy caller give way.

    The handler returns the result, any value that msgpack carries. An AspenError that it raises goes to the
    client; any other exception is logged as a bug.
    """

    handler: Handler
    ordered: bool = False
    lasting: bool = False
    fast_path: FastPath | None = None
    fast_path_keeps_order: bool = False
    small: bool = False
    for_users: Handler | None = None
    internal: bool = False
    slow: PerCall = False
    drained: bool = False
    audited: PerCall = False
    periodic: bool = False
