"""Reports that files, pushes and messages are running out of space on this member, and what takes it."""

import shutil
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from aspenfs import errors
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.daemon.storage.chunk_parts import ChunkParts
from aspenfs.host.loop import recurring
from aspenfs.limits import MIB, WAL_SEGMENT_BYTES
from aspenfs.monitoring import conditions

_PERIOD_S: Final = 2.0
_REST_FACTOR: Final = 200  # a count is followed by a pause so many times as long, since a disk may stay tight
_LOG_BYTES: Final = 2 * WAL_SEGMENT_BYTES  # its current segment and the next one


class DiskUsage:
    """A check of the status. `count_trees` returns the size of each tree's bulk data, except for files/."""

    def __init__(
        self,
        directory: Path,
        store: NodeStore,
        chunks: ChunkParts,
        count_trees: Callable[[], Awaitable[Mapping[str, int]]],
    ) -> None:
        self._directory = directory
        self._store = store
        self._chunks = chunks
        self._headroom = chunks.headroom
        self._count_trees = count_trees
        self._largest_user = ""  # a clause from the latest count, while the disk is short of space

    async def run(self) -> None:
        """Finds what takes the space whenever the disk is short of it, until cancelled."""
        await recurring.DISK_USAGE.repeat(_PERIOD_S, self._count)

    def findings(self) -> list[conditions.Finding]:
        headroom = self._headroom
        if not self._is_short():
            return []
        if self._store.space.is_full:
            return []  # `HealthChecks` reports that
        disk = f"the disk of the state directory {self._directory}"
        kept = f"the last {_mebibytes(headroom.size_bytes)}, which are kept for keys and secrets"
        remedy = f"{self._largest_user}delete some data, or enlarge the disk"
        if headroom.is_reached():
            advice = f"{remedy}; until then those writes get ENOSPC, to protect {kept}"
            return [conditions.DISK_FULL(f"{disk} is full for files, pushes and messages", advice)]
        if not headroom.is_enforced:
            advice = f"{remedy}; until then files can even use up {kept}"
            return [conditions.DISK_SPACE_LOW(f"{disk} has less free space than its headroom", advice)]
        available = _mebibytes(headroom.available_bytes())
        advice = f"{remedy}; files, pushes and messages get ENOSPC after {available}"
        return [conditions.DISK_SPACE_LOW(f"{disk} is running out of space", advice)]

    def _is_short(self) -> bool:
        return self._headroom.is_near() or not self._headroom.is_enforced

    async def _count(self) -> float | None:
        """Returns the pause before the next count, or None for the usual one."""
        if not self._is_short():
            self._largest_user = ""
            return None
        began_s = trio.current_time()
        with suppress(errors.Corrupt, errors.Diverged):  # these are conditions of their own
            self._largest_user = self._describe(self._sizes(await self._count_trees()))
        return max(_PERIOD_S, _REST_FACTOR * (trio.current_time() - began_s))

    def _sizes(self, trees: Mapping[str, int]) -> dict[str, int]:
        """Divides the chunks and the state among their users. Files have no count, so they get the rest."""
        chunk_bytes = self._chunks.local.total_bytes
        state_bytes = self._store.state.size_bytes()
        # Small messages are in the state, and large ones in chunks. No figure tells them apart.
        small_messages_bytes = min(trees.get("topics", 0), state_bytes)
        sizes = {"the database of keys, secrets and small files": state_bytes - small_messages_bytes}
        if self._chunks.buckets.settings.target:
            return sizes | {"topics/": small_messages_bytes, "the cache of the object store": chunk_bytes}
        sizes |= {f"{name}/": size_bytes for name, size_bytes in trees.items()}
        files_bytes = chunk_bytes + small_messages_bytes - sum(trees.values())
        return sizes | {"files/ with its trash and snapshots": max(0, files_bytes)}

    def _describe(self, sizes: Mapping[str, int]) -> str:
        """Names the largest of `sizes`, and the rest of the disk if that is larger still."""
        name = max(sizes, key=sizes.__getitem__)
        clause = f"{name} takes about {_mebibytes(sizes[name])}"
        own_bytes = sum(sizes.values()) + self._store.space.reserve_bytes + _LOG_BYTES
        other_bytes = shutil.disk_usage(self._directory).used - own_bytes
        if other_bytes > sizes[name]:
            clause += f", and other data on that disk {_mebibytes(other_bytes)}"
        return f"{clause}: "


def _mebibytes(size_bytes: int) -> str:
    return f"{size_bytes // MIB:,} MiB"
