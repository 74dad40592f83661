"""Shares the reserve of a full cache of chunks among the clients that write files.

A client does not wait for its writes, so one that waited for the object store would hold up all its later
calls. Each client therefore has at most its share of the reserve on its way, and stops at the notice FULL.
The member takes what was sent before that notice, even if other writers have used the reserve up.
"""

from collections.abc import Callable
from typing import Any, Final

from aspenfs.features.client_mounts.core.protocol import CALL_BYTES_MAX, DATA_BYTES_MAX, Notice
from aspenfs.features.files.api import FilesScope
from aspenfs.limits import INLINE_WRITE_BYTES_MAX

_CREDIT_BYTES: Final = CALL_BYTES_MAX + DATA_BYTES_MAX  # no client can have more on its way
_FIRST_CREDIT_BYTES: Final = 2 * DATA_BYTES_MAX  # this covers what a new session has queued before any notice


class CacheReserve:
    """The shares of all connections of a member, each of which is named by the key of its session."""

    def __init__(self, files: FilesScope) -> None:
        self._chunks = files.tree.volume.chunks
        # Maps a session's key to the share that its client has, from its first `report` until it disconnects.
        self._shares: dict[bytes, int] = {}
        # Maps a session's key to the bytes that a full cache still takes from it. Writes use the credit up,
        # and room in the cache renews it. It goes with the connection.
        self._credits: dict[bytes, int] = {}

    def report(self, key: bytes, notify: Callable[[tuple[Any, ...]], None]) -> None:
        """Sends a writing client its share, and whether the cache is full. Call it before each answer."""
        if (objects := self._chunks.replicas.objects) is None:
            return
        former = self._shares.setdefault(key, CALL_BYTES_MAX)
        share = self._shares[key] = min(objects.reserve_bytes // len(self._shares), CALL_BYTES_MAX)
        if share != former:
            notify((Notice.SHARE, 0, share))
        if objects.must_wait():
            notify((Notice.FULL,))
        else:
            self._credits[key] = _CREDIT_BYTES

    def take(self, key: bytes, offset: int, size: int) -> bool:
        """Counts a write, and returns whether it may pass a full cache."""
        if (objects := self._chunks.replicas.objects) is None or offset + size < INLINE_WRITE_BYTES_MAX:
            return True
        self._credits[key] = self._credits.get(key, _FIRST_CREDIT_BYTES) - size
        return self._credits[key] >= 0 or objects.has_reserve

    async def wait_for_room(self, key: bytes) -> None:
        if (objects := self._chunks.replicas.objects) is not None:
            await objects.wait_for_room()
            self._credits[key] = _CREDIT_BYTES

    def forget(self, key: bytes) -> None:
        self._shares.pop(key, None)
        self._credits.pop(key, None)
