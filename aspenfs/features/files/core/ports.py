"""The interface of the volume that delegations depend on."""

from collections.abc import Callable
from typing import Protocol

from aspenfs.chunks.core.refcounted_chunks import RefcountedChunks
from aspenfs.file_locks.fences import Fences
from aspenfs.state_machine.store import Store
from aspenfs.vfs.tasks import Tasks


class VolumePort(Protocol):
    """The part of `Volume` that the delegation code uses."""

    store: Store
    chunks: RefcountedChunks
    tasks: Tasks | None
    fences: Fences
    monotonic_ns: Callable[[], int]
    is_member: Callable[[int], bool]

    async def new_id(self) -> int: ...
