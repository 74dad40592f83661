"""Keeps all replicas of audit trails on a host within one bound, and out of the space that the node needs.

The replicas of reachable members go first, since those still have their records. Among equals, the largest
trail loses its oldest file, so that a flood in one trail displaces no other. The functions block, and raise
OSError.
"""

import logging
import shutil
from collections import deque
from collections.abc import Collection
from pathlib import Path
from typing import Final

from aspenfs.features.access.core.audit.names import TRAILS
from aspenfs.features.access.service.audit import replica_files
from aspenfs.features.access.service.audit.condensed import counted_bytes
from aspenfs.features.access.service.audit.directories import directory_of
from aspenfs.features.access.service.audit.pages import searched_files
from aspenfs.limits import AUDIT_FILE_BYTES, FREE_SHARE_MIN, GIB, TRANSFER_FREE_BYTES_MIN

log = logging.getLogger(__name__)

STEP_BYTES: Final = AUDIT_FILE_BYTES  # that may be copied before the files are counted again
FREE_BYTES_MIN: Final = 1 * GIB  # that copying leaves, beyond the share of a disk that is not nearly full
LAST_FREE_BYTES_MIN: Final = 2 * TRANSFER_FREE_BYTES_MIN  # below which even irreplaceable copies go
# Of irreplaceable copies. All members' disks fill together, and less would not even hold a file of a trail.
KEPT_BYTES: Final = AUDIT_FILE_BYTES


class _CopiedTrail:
    """The files of one trail in a replica with their sizes, in the order in which they are deleted."""

    def __init__(self, replica: Path, trail: str) -> None:
        self._replica = replica
        directory = directory_of(replica, trail)
        newest_first = searched_files(directory)
        newest_first[1:1] = replica_files.diverged_files(directory)
        self.files = deque((file, counted_bytes(file)) for file in reversed(newest_first))
        self.size = sum(size for _, size in self.files)

    def delete_oldest(self) -> int:
        file, size = self.files.popleft()
        log.info("audit: deleting the copy %s to make room", file)
        replica_files.delete(self._replica, file)
        self.size -= size
        return size


def spare_bytes(top: Path) -> int:
    """Returns how much of the disk further copies may take; a negative number if they must give some back."""
    disk = shutil.disk_usage(top if top.exists() else top.parent)
    return disk.free - int(disk.total * FREE_SHARE_MIN) - FREE_BYTES_MIN


def make_room(top: Path, bytes_max: int, reachable: Collection[int]) -> int:
    """Trims the replicas, and returns how many bytes may be added: STEP_BYTES if that is possible."""
    replaceable: list[_CopiedTrail] = []
    irreplaceable: list[_CopiedTrail] = []
    for node, replica in replica_files.replicas(top).items():
        kind = replaceable if node in reachable else irreplaceable
        kind.extend(_CopiedTrail(replica, trail) for trail in TRAILS)

    def unused_bytes() -> int:
        return bytes_max - sum(copied.size for copied in (*replaceable, *irreplaceable))

    # The newest file is the cursor. Without it, each round would pull the whole trail again.
    _trim(replaceable, STEP_BYTES - min(unused_bytes(), spare_bytes(top)), kept_files=1)
    _trim(replaceable, -spare_bytes(top))
    if irreplaceable:
        lacking_bytes = LAST_FREE_BYTES_MIN - shutil.disk_usage(top).free
        step_bytes = STEP_BYTES if reachable else 0  # a member that is cut off has nothing to pull
        wanted_bytes = max(step_bytes - unused_bytes(), lacking_bytes)
        deletable_bytes = sum(copied.size for copied in irreplaceable) - KEPT_BYTES
        _trim(irreplaceable, min(wanted_bytes, deletable_bytes))
    _trim(replaceable, -unused_bytes())  # the bound was lowered
    return min(STEP_BYTES, unused_bytes(), spare_bytes(top))


def _trim(trails: list[_CopiedTrail], wanted_bytes: int, *, kept_files: int = 0) -> None:
    """Frees `wanted_bytes`, by deleting the oldest file of the largest trail again and again."""
    while wanted_bytes > 0:
        trimmable = [trail for trail in trails if len(trail.files) > kept_files]
        if not trimmable:
            return
        largest = max(trimmable, key=lambda trail: trail.size)
        wanted_bytes -= largest.delete_oldest()
