"""The log and the state database of a node, opened from its state directory.

Belongs here: the order in which they are opened, completing an interrupted swap, and salvage at a start. Not
here: replaying the log (`pipeline.py`), damage inside either of them (`cluster/wal/recovery.py`,
`cluster/state/check.py`).
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from aspenfs.cluster.state import quarantine, scrubber
from aspenfs.cluster.state.check import StateCheckSummary
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.quarantine import StateQuarantine
from aspenfs.cluster.store import salvage
from aspenfs.cluster.transfer.client import reset_log
from aspenfs.cluster.wal.log import Wal
from aspenfs.errors import Corrupt
from aspenfs.host import presence
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import identity, state_swap
from aspenfs.host.state_directory.identity import NodeIdentity
from aspenfs.host.state_directory.state_swap import STATE_DIRECTORY, WAL_DIRECTORY
from aspenfs.limits import START_CHECK_S
from aspenfs.seams import Disk, Entropy

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class NodeStorage:
    directory: Path
    identity: NodeIdentity
    disk: Disk  # holds the log
    wal: Wal
    state: StateDb
    check_at_start: StateCheckSummary | None  # None: the state was not checked before it was opened
    quarantine_at_start: StateQuarantine | None

    def close(self, *, sync: bool = True) -> None:
        self.state.close()
        self.wal.close(sync=sync)


def open_storage(
    directory: Path,
    entropy: Entropy,
    *,
    name: str,
    disk: Disk | None,
    segment_bytes: int,
    background: bool,
    map_bytes: int,
    free_bytes: Callable[[], int] | None,
    salvages: bool,
    check_s: float = START_CHECK_S,
) -> NodeStorage:
    """Opens the log and the state database of a node. Blocks. `NodeStore.open` describes arguments and
    errors.
    """
    reset_to = state_swap.recover(RealDisk(directory)) if presence.exists(directory) else None
    marker = quarantine.read(directory)
    node = identity.read(directory) or identity.create(directory, name, entropy)
    disk = RealDisk(directory) if disk is None else disk
    wal = Wal.open(
        disk,
        WAL_DIRECTORY,
        node.cluster_id,
        segment_bytes=segment_bytes,
        background=background,
        mark_synced=False,
    )
    try:
        if reset_to is not None:
            reset_log(directory, wal, reset_to)
        if not wal.last_index:
            salvage.discard_if_unfinished(directory)
        try:
            summary = scrubber.before_start(directory / STATE_DIRECTORY, check_s)
        except Corrupt as error:
            if not salvages:
                raise
            marker = salvage.quarantined(directory, node.node_id, error)
            summary = None
            logger.error("the state is damaged, and a new copy will be fetched: %s", error)
        state = StateDb(directory / STATE_DIRECTORY, map_bytes=map_bytes, free_bytes=free_bytes)
    except BaseException:
        wal.close()
        raise
    return NodeStorage(directory, node, disk, wal, state, summary, marker)
