"""Salvage: a new state database of the rows that are left of a damaged one, whose file is kept.

    data.mdb.damaged.N   in the state directory: the file that the Nth salvage replaced. Only people delete it

A node alone continues with the salvaged state. A member of a cluster starts with it in quarantine, reads the
other members' addresses from it, and fetches a sound state.

Belongs here: making the new database and putting it in place. Not here: finding the rows
(`state/remains.py`), what files do without a lost row (`filesystem/damaged.py`), the steps of
`aspen check --offline --repair` (`daemon/repair.py`). Blocks. """

import os
from collections.abc import Callable, Mapping
from itertools import count
from pathlib import Path
from typing import Final

from aspenfs.errors import Corrupt
from aspenfs.kv import keys, levels, records
from aspenfs.kv.state import internal
from aspenfs.runtime.consensus.driver import decode_configuration
from aspenfs.runtime.log.segments import storage_error
from aspenfs.runtime.machine import swap
from aspenfs.runtime.machine.disk import RealDisk
from aspenfs.runtime.machine.swap import STATE_DIRECTORY
from aspenfs.runtime.state import quarantine
from aspenfs.runtime.state.check import is_unfinished
from aspenfs.runtime.state.database import StateDb
from aspenfs.runtime.state.quarantine import Quarantine
from aspenfs.runtime.state.readers import CONFIGURATION
from aspenfs.runtime.state.remains import Remains, collect

_KEPT: Final = "data.mdb.damaged."
_BLOCK_ROWS: Final = 10_000


def file_of(directory: Path) -> Path:
    """The file of the state database in a state directory."""
    return directory / STATE_DIRECTORY / "data.mdb"


def kept_files(directory: Path) -> list[Path]:
    return sorted(directory.glob(_KEPT + "*"))


def discard_if_unfinished(directory: Path) -> None:
    """Removes a database whose creation was interrupted. Only for a node whose log never had an entry."""
    file = file_of(directory)
    if file.exists() and is_unfinished(str(file)):
        swap.remove_tree(RealDisk(directory), STATE_DIRECTORY)


def quarantined(directory: Path, node: int, damage: Corrupt) -> Quarantine:
    """Salvages the state and marks it as quarantined, so that a member can start.

    Raises `damage` if the node is alone, or if its members and its place in the log are not certain."""
    found = collect(file_of(directory))
    if not found.has_meta:
        raise damage
    others = sorted(decode_configuration(found.meta[CONFIGURATION]).members - {node})
    if not others:
        raise damage
    marker = Quarantine(found.index, b"", b"", tuple(others))
    quarantine.write(directory, marker)
    rebuild(directory, found, found.index, found.meta)
    return marker


def rebuild(directory: Path, found: Remains, index: int, meta: Mapping[str, bytes],
            complete: Callable[[StateDb], object] = lambda _: None) -> Path:  # fmt: skip
    """Puts a state of these rows, as of entry `index`, in the place of the damaged one, all at once. Returns
    where the damaged file is kept. `complete` may first change the new state. NoSpace, StorageError."""
    disk, new = RealDisk(directory), STATE_DIRECTORY + swap.NEW
    swap.remove_tree(disk, new)
    try:
        _write(directory / new, found, index, meta, complete)
        swap.sync_tree(disk, new)
        kept = _keep(directory)
    except BaseException as error:
        swap.remove_tree(disk, new)
        if isinstance(error, OSError):
            raise storage_error(error, f"making a new state in {directory}") from error
        raise
    swap.commit(disk, swap.Swap((STATE_DIRECTORY,)))  # its first sync makes the kept name durable
    swap.carry_out(disk)
    swap.finish(disk)
    return kept


def _write(path: Path, found: Remains, index: int, meta: Mapping[str, bytes],
           complete: Callable[[StateDb], object]) -> None:  # fmt: skip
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
    """Gives the damaged file a second name, which takes no room."""
    file = file_of(directory)
    names = (directory / f"{_KEPT}{number}" for number in count(1))
    kept = next(name for name in names if not name.exists() or name.samefile(file))
    if not kept.exists():  # else an interrupted salvage has made it
        os.link(file, kept)
    return kept
