"""The messages between the daemon and its child process for continuous backups: msgpack, after its length.

    to the child     ["run", job]                                  starts a run
                     ["answer", value] or ["error", error]         for its last request
    to the daemon    [method, arguments, progress, CPU seconds]    a request to `WorkingMember`
                     ["ended", [error or nil], nil, 0]             the run is over

The child makes one request at a time.
"""

from typing import Any, Final, NamedTuple

import msgpack
import trio

from aspenfs.host.processes import children

_LENGTH_BYTES: Final = 4


class RunProgress(NamedTuple):
    stored_bytes: int = 0
    chunks_done: int = 0
    chunks_total: int = 0  # 0 while the rows are read


async def send(stream: trio.abc.SendStream, *message: Any) -> None:
    """Sends one message. Raises BrokenResourceError if the other process has gone."""
    packed = msgpack.packb(message)
    await stream.send_all(len(packed).to_bytes(_LENGTH_BYTES) + packed)


async def receive(stream: trio.abc.ReceiveStream) -> Any:
    """Returns the next message. Raises EOFError or BrokenResourceError if the other process has gone."""
    length = int.from_bytes(await children.receive(stream, _LENGTH_BYTES))
    return msgpack.unpackb(await children.receive(stream, length))
