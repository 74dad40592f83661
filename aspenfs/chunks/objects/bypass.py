"""With upload=through, large chunks go directly to the object store instead of to the other nodes.

This only saves work. Like any other chunk, such a chunk must be in the object store or on a majority before
it is referenced (`ChunkReplicator.before_propose`).

While such a chunk waits for its upload, later changes of this node wait behind it. So after 0.5 s it goes to
all members after all, and so does the chunk of any write that is not speculative.
"""

import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.chunks.objects.uploader import ObjectUploader

PATIENCE_S: Final = 0.5  # later changes of this node wait behind a chunk that is being uploaded
REST_S: Final = 10.0  # after a timeout, chunks go to the other nodes for this long


class ReplicationBypass:
    """Decides whether chunks may skip replication: only while uploads are fast enough for commits to wait
    for.
    """

    def __init__(self, uploader: ObjectUploader) -> None:
        self._uploader = uploader
        self._opens_at = -math.inf

    @property
    def is_open(self) -> bool:
        return self._uploader.failure is None and trio.current_time() >= self._opens_at

    async def wait(self, digests: Sequence[bytes]) -> None:
        """Uploads the queued ones of these chunks at once, and waits up to PATIENCE_S. A failure closes the
        bypass.
        """
        with trio.move_on_after(PATIENCE_S), suppress(errors.BucketError):
            if self.is_open:
                await self._uploader.wait_while(self._uploader.__contains__, digests)
            return
        self._opens_at = trio.current_time() + REST_S
