"""With upload=through, large chunks reach the object store without passing the other nodes.

This only saves work: like any other chunk, such a chunk needs a location or a majority to get a name
(`ChunkReplicator.before_propose`).
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.runtime.objects.uploading import Uploader

PATIENCE_S: Final = 0.5  # later changes of this node wait behind a chunk that is being uploaded
REST_S: Final = 10.0  # after a wait in vain, chunks go to the other nodes for so long


class Bypass:
    """Open while uploads are prompt enough for commits to wait for them."""

    def __init__(self, uploader: Uploader) -> None:
        self._uploader = uploader
        self._opens_at = -math.inf

    @property
    def is_open(self) -> bool:
        return self._uploader.failure is None and trio.current_time() >= self._opens_at

    async def wait(self, digests: Sequence[bytes]) -> None:
        """Has those chunks that are queued uploaded at once, and waits for that up to PATIENCE_S."""
        with trio.move_on_after(PATIENCE_S), suppress(errors.BucketError):
            if self.is_open:
                await self._uploader.wait_while(self._uploader.__contains__, digests)
            return
        self._opens_at = trio.current_time() + REST_S
