"""The interfaces through which the pure layers reach the outside world: time, entropy, a disk and the other
nodes.

The real implementations are in `host/system.py`, `host/disk.py` and `cluster/peers/`;
the simulated ones are in `tools/simulator/`.
"""

from collections.abc import Awaitable, Callable, Set
from typing import Any, Protocol


class Clock(Protocol):
    def time_ns(self) -> int:
        """Returns the wall-clock time in ns since the epoch. It may jump in either direction."""

    def monotonic_ns(self) -> int:
        """Returns CLOCK_BOOTTIME in ns. It never goes back, and includes the time spent in suspend."""


class Entropy(Protocol):
    def random_bytes(self, size: int) -> bytes:
        """Returns `size` unpredictable bytes."""


class DiskFile(Protocol):
    """An open file. Offsets and sizes in bytes. OSError (EIO, ENOSPC) passes through as it is."""

    def pread(self, size: int, offset: int) -> bytes:
        """Reads `size` bytes at `offset`. Returns fewer only at the end of the file."""

    def pwrite(self, data: bytes | bytearray | memoryview, offset: int) -> None:
        """Writes all of `data` at `offset`, or raises OSError, after which any prefix may have been
        written.
        """

    def allocate(self, size: int) -> None:
        """Extends the file to `size` bytes by actually writing zeros, so that it has no holes."""

    def truncate(self, size: int) -> None: ...

    def datasync(self) -> None:
        """Returns when all that was written before the call is durable. Callable from any thread.

        An OSError means that written data may be lost for good: never retry.
        """

    def size(self) -> int: ...

    def close(self) -> None: ...


class Disk(Protocol):
    """A directory on a disk. Paths are relative to it, with '/'."""

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        """Opens a file. A missing one is created if `create` is set, and raises FileNotFoundError
        otherwise.
        """

    def rename(self, source: str, target: str) -> None:
        """Renames a file atomically. The rename is durable only after `sync_directory` of the target's
        directory.
        """

    def unlink(self, path: str) -> None: ...

    def list(self, directory: str) -> list[str]:
        """Returns the sorted names in a directory. Raises FileNotFoundError if it does not exist."""

    def make_directory(self, path: str) -> None:
        """Creates a directory and its parents, unless they exist."""

    def sync_directory(self, path: str) -> None: ...

    def free_bytes(self) -> int:
        """Returns the number of bytes that can still be written."""


class PeerRequests(Protocol):
    """Sends requests to other nodes, by node id, and handles theirs. Bodies and answers are msgpack
    values.
    """

    async def request(self, to: int, kind: str, body: Any, *, timeout_s: float) -> Any:
        """Calls the handler of `kind` on node `to`. Returns its answer, or raises the AspenError that it
        raised.

        After PeerUnreachable, the request may or may not have been executed. A node refuses kinds that its
        release lacks.
        """

    def handle(self, kind: str, handler: Callable[[Any, Any], Awaitable[Any]]) -> None:
        """Registers the only handler of `kind`. It is called with the sender's id and the body."""

    def connected(self) -> Set[int]:
        """Returns the ids of the nodes to which this node currently has a connection."""


class PeerCallbacks(PeerRequests, Protocol):
    """Adds a callback API to `PeerRequests`, which needs no task. `done` is called once, with the answer or
    an exception.
    """

    def start_request(
        self, to: int, kind: str, body: Any, done: Callable[[Any], object], *, timeout_s: float
    ) -> bool:
        """Sends a request without blocking. Returns False, and does nothing, if it would have to wait for its
        turn.

        The timeout may fire up to a second late.
        """

    def handle_at_once(self, kind: str, handler: Callable[[Any, Any, Callable[[Any], None]], None]) -> None:
        """Registers a synchronous handler of `kind`. It gets the sender's id, the body and `done`, and cannot
        be cancelled.
        """


class Succession(Protocol):
    """Passes descriptors from a daemon that hands over to its successor. The keeper holds them meanwhile,
    reads nothing from them, and closes them when a successor is ready.
    """

    def leave(self, name: str, descriptor: int) -> None:
        """Leaves a copy of `descriptor` to the successor. Call it in `Feature.hand_over`."""

    def take(self, name: str) -> int | None:
        """Returns what the previous daemon has left, for the caller to close. Call it before the mount is
        ready. If this daemon fails to start, the next one gets the same.
        """


class LateWrites(Protocol):
    """The values that the mount stores after their close(2) has returned, which no command may overtake."""

    def may_be_late(self) -> bool: ...
    async def wait_for_closed(self) -> None: ...


class DeletedKeys(Protocol):
    """The deleted keys that the mount still shows. No answer may report such a key's deletion yet."""

    def are_cached(self) -> bool: ...
    async def wait_dropped(self) -> None: ...
