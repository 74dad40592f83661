"""Prepares a log directory for appends, by making durable everything that recovery found.

Belongs here: the writes and syncs that `Wal.open` needs before its first frame. Not here: deciding which
frames count (`recovery.py`).
"""

import logging
from typing import Final

from aspenfs.cluster.wal.format import FIRST_FRAME
from aspenfs.cluster.wal.recovery import RecoveredLog, WalSegment, recover
from aspenfs.cluster.wal.segments import SegmentPool, storage_error
from aspenfs.errors import SyncFailed
from aspenfs.limits import MIB
from aspenfs.seams import Disk

logger = logging.getLogger(__name__)

_REWRITE_BYTES: Final = 1 * MIB  # at a time


def open_directory(disk: Disk, directory: str, cluster_id: bytes) -> RecoveredLog:
    """Reads the log in `directory`, which is created if it is missing. Raises the errors of `Wal.open`."""
    try:
        _make_durable_directory(disk, directory)
        return recover(disk, directory, cluster_id)
    except OSError as error:
        raise storage_error(error, f"opening the log {directory}") from error


def make_durable(found: RecoveredLog, pool: SegmentPool, directory: str) -> None:
    """Syncs the recovered segments and closes all but the last one. Raises OSError if a write or sync fails.

    After the end of a process the log may be in the page cache only, and replayed entries must not be lost
    any more. After a failed sync the kernel has marked unwritten pages clean, so frames that may be unsynced
    are written again first. Files after the end of the log lose their names before anything is appended, so
    that no later recovery takes them for a continuation.
    """
    number, offset = found.synced
    for segment in found.segments:
        if segment.number >= number:
            _write_again(segment, offset if segment.number == number else FIRST_FRAME)
        segment.file.datasync()
        if segment is not found.segments[-1]:
            segment.file.close()
    for segment in found.dropped:
        segment.file.close()
    pool.retire_now([segment.name for segment in found.dropped])
    if found.torn_bytes:
        logger.warning(
            "wal torn tail dropped directory=%s bytes=%d: what no sync had covered; expected after loss "
            "of power, damage after anything less",
            directory,
            found.torn_bytes,
        )


def _write_again(segment: WalSegment, offset: int) -> None:
    """Rewrites the frames of a segment from `offset` on, unchanged."""
    while offset < segment.end:
        data = segment.file.pread(min(_REWRITE_BYTES, segment.end - offset), offset)
        segment.file.pwrite(data, offset)
        offset += len(data)


def _make_durable_directory(disk: Disk, directory: str) -> None:
    disk.make_directory(directory)
    try:
        disk.sync_directory(directory)  # an earlier process may have failed to
        while directory:
            directory = directory.rpartition("/")[0]
            disk.sync_directory(directory)
    except OSError as error:
        raise SyncFailed(f"fsync of the directory of the log failed: {error}") from error
