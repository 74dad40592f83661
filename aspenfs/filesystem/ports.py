"""The ports of the file system: local and remote chunks, tasks, and a volume as its parts see it."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol

from aspenfs.kv.store import Store
from aspenfs.kv.watch import Signal


class Blobs(Protocol):
    """What the file system needs of the chunk store."""

    def put(self, data: bytes) -> bytes: ...
    def get(self, digest: bytes, offset: int = 0, size: int | None = None) -> bytes | memoryview: ...
    def has(self, digest: bytes) -> bool: ...
    def delete(self, digests: Sequence[bytes]) -> None: ...


class ObjectTier(Protocol):
    """The object stores of a cluster, as writers see them (docs/design/objects.md)."""

    @property
    def writes_through(self) -> bool:
        """Whether a file counts as written only when its chunks are in the object store."""

    async def wait_for_room(self) -> None:
        """Waits while the cache is full of chunks that are not uploaded; else does not suspend. NoSpace."""

    def track(self, ino: int, digests: Iterable[bytes]) -> None:
        """Notes for `flush` that a file names these chunks now."""

    async def flush(self, ino: int) -> None:
        """Waits until the tracked chunks of a file are in the object store. BucketError."""

    async def secure(self, digests: Sequence[bytes]) -> bool:
        """The same for chunks that are about to get a name. False if the cluster uploads nothing."""


class Replicas(Protocol):
    """The same chunks on other nodes, and what they mean here (docs/design/chunk-replication.md)."""

    @property
    def is_clustered(self) -> bool:
        """Whether other nodes collect chunks too. A transaction must then compare a count that it needs."""

    @property
    def objects(self) -> ObjectTier | None:
        """None unless the cluster has had an object store."""

    @property
    def may_collect(self) -> bool:
        """Nothing may be deleted at the moment if not."""

    @property
    def removes_rows(self) -> bool:
        """Is it this node that takes away the rows of collected blobs?"""

    def poll_room(self) -> bool:
        """Whether a majority has lately reported room for more chunks. Requests new reports when due."""

    def room_bytes(self) -> int:
        """The free space on this node's disk; 0 while the node refuses writes."""

    def is_pinned(self, digest: bytes) -> bool:
        """A node was promised that this chunk stays. Losing that makes it a candidate again."""

    async def fetch(self, digest: bytes, ahead: Sequence[bytes] = ()) -> bytes:
        """A chunk that can not be read here, from another node; it is kept here if there is room.
        Those `ahead` are fetched meanwhile, as far as they are not here. Unavailable."""


class Tasks(Protocol):
    """Background tasks and timers. Without them (None) everything is done before a call returns."""

    def event(self) -> Signal:
        """A new one-shot event of the caller's loop."""

    async def pause(self) -> None:
        """Returns after a moment: about as long as the kernel takes from an answer to the next request."""

    async def wait(self, signal: Signal, timeout_s: float) -> None:
        """Returns when the signal is set or the time is over."""

    def spawn(self, work: Callable[[], Awaitable[None]]) -> None:
        """Starts `work` in a task of its own. It must handle its own errors."""


class VolumePort(Protocol):
    """What delegations need of the `Volume` that contains them."""

    store: Store
    blobs: Blobs
    replicas: Replicas
    tasks: Tasks | None
    fences: dict[int, int]
    monotonic_ns: Callable[[], int]
    is_member: Callable[[int], bool]

    async def new_id(self) -> int: ...
