"""Builds a new state database from the intact rows of a damaged one, and keeps the damaged file.

    data.mdb.damaged.N   in the state directory: the file that the Nth salvage replaced. Only users delete it

A single node continues with the salvaged state. A cluster member starts with it in quarantine, reads the
other members' addresses from it, and fetches an intact state. All functions block.

`cluster/state/row_salvage.py` finds the rows, `features/files/core/damage.py` repairs the affected files, and
`daemon/check/repair.py` has the steps of `aspen check --offline --repair`.
"""

import os
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Final

from aspenfs.cluster.consensus.driver import decode_configuration
from aspenfs.cluster.state import quarantine
from aspenfs.cluster.state.check import is_unfinished
from aspenfs.cluster.state.database import StateDb
from aspenfs.cluster.state.quarantine import StateQuarantine
from aspenfs.cluster.state.read_view import CONFIGURATION
from aspenfs.cluster.state.row_salvage import SalvagedRows, collect
from aspenfs.cluster.wal.segments import storage_error
from aspenfs.errors import Corrupt
from aspenfs.host.disk import RealDisk
from aspenfs.host.state_directory import state_swap
from aspenfs.host.state_directory.state_swap import STATE_DIRECTORY
from aspenfs.state_machine import keys, levels, records
from aspenfs.state_machine.state import internal

_KEPT: Final = "data.mdb.damaged."
_BLOCK_ROWS: Final = 10_000


def file_of(directory: Path) -> Path:
    """Returns the path of the state database's file in a state directory."""
    return directory / STATE_DIRECTORY / "data.mdb"


def kept_files(directory: Path) -> list[Path]:
    return sorted(directory.glob(_KEPT + "*"))


def discard_if_unfinished(directory: Path) -> None:
    """Removes a database whose creation was interrupted. Only for a node whose log never had an entry."""
    file = file_of(directory)
    if file.exists() and is_unfinished(str(file)):
        state_swap.remove_tree(RealDisk(directory), STATE_DIRECTORY)


def quarantined(directory: Path, node: int, damage: Corrupt) -> StateQuarantine:
    """Salvages the state and marks it as quarantined, so that a cluster member can start.

    Raises `damage` if the node is the only member, or if its configuration and applied index are uncertain.
    """
    salvaged = collect(file_of(directory))
    if not salvaged.has_meta:
        raise damage
    others = sorted(decode_configuration(salvaged.meta[CONFIGURATION]).members - {node})
    if not others:
        raise damage
    marker = StateQuarantine(salvaged.index, b"", b"", tuple(others))
    quarantine.write(directory, marker)
    rebuild(directory, salvaged, salvaged.index, salvaged.meta)
    return marker


def rebuild(
    directory: Path,
    found: SalvagedRows,
    index: int,
    meta: Mapping[str, bytes],
    complete: Callable[[StateDb], object] = lambda _: None,
) -> Path:
    """Atomically replaces the damaged state by one with the salvaged rows, as of entry `index`.

    `complete` may change the new state first. Returns the path of the kept damaged file. Raises NoSpace or
    StorageError.
    """
    disk = RealDisk(directory)
    new = STATE_DIRECTORY + state_swap.NEW
    state_swap.remove_tree(disk, new)
    try:
        _write(directory / new, found, index, meta, complete)
        state_swap.sync_tree(disk, new)
        damaged_file = _keep(directory)
    except BaseException as error:
        state_swap.remove_tree(disk, new)
        if isinstance(error, OSError):
            raise storage_error(error, f"creating a new state in {directory}") from error
        raise
    state_swap.commit(disk, state_swap.Swap((STATE_DIRECTORY,)))  # its first sync makes the kept name durable
    state_swap.carry_out(disk)
    state_swap.finish(disk)
    return damaged_file


def _write(
    path: Path,
    found: SalvagedRows,
    index: int,
    meta: Mapping[str, bytes],
    complete: Callable[[StateDb], object],
) -> None:
    level = records.pack(internal(index, keys.pack_u64(found.level)))
    rows = sorted((({keys.LEVEL: level} if found.level > levels.FIRST else {}) | found.rows).items())
    state = StateDb(path, syncing=False)
    try:
        for at in range(0, len(rows), _BLOCK_ROWS):
            state.load(rows[at : at + _BLOCK_ROWS])
        state.apply([], index, meta)
        state.refresh()
        complete(state)
        state.sync()
    finally:
        state.close()


def _keep(directory: Path) -> Path:
    """Hard-links the damaged file to an unused backup name, and returns that path."""
    file = file_of(directory)
    names = (directory / f"{_KEPT}{number}" for number in count(1))
    backup = next(name for name in names if not name.exists() or name.samefile(file))
    if not backup.exists():  # else an interrupted salvage has made it
        os.link(file, backup)
    return backup
