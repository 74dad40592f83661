"""Salvage: a new state database of the rows that are left of a damaged one.

Every value has a checksum over its key. So rows are recognised on whatever page they are found, also where
the tree that led to them is torn. A lost row is reported if its key is intact.

A node alone continues with the salvaged state. A member of a cluster starts with it in quarantine, reads the
other members' addresses from it, and fetches a sound state.

Belongs here: collecting rows, making the new database and putting it in place. Not here: what files do
without a lost row (`filesystem/damaged.py`), the command (`aspen check --offline --repair`). Blocks. """

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.cluster.types import Configuration
from aspenfs.errors import Corrupt
from aspenfs.kv.types import Record
from aspenfs.runtime.consensus.driver import decode_configuration
from aspenfs.runtime.machine import swap
from aspenfs.runtime.machine.disk import RealDisk
from aspenfs.runtime.machine.swap import STATE_DIRECTORY
from aspenfs.runtime.state import format as stateformat
from aspenfs.runtime.state import quarantine
from aspenfs.runtime.state.check import APPLIED_KEY
from aspenfs.runtime.state.checksums import HEAD, TAIL, has_its_key, is_sealed, is_sound
from aspenfs.runtime.state.database import StateDb
from aspenfs.runtime.state.longkeys import CHUNK, LAST_NODE, NODE_ID_BYTES
from aspenfs.runtime.state.pages import DamagedPage, Pages
from aspenfs.runtime.state.quarantine import Quarantine
from aspenfs.runtime.state.readers import CONFIGURATION, SEALS_FROM, TERM

_META: Final = frozenset((APPLIED_KEY, TERM.encode(), CONFIGURATION.encode()))
_OWN_META: Final = frozenset((LAST_NODE, SEALS_FROM.encode()))  # not copied: the new database has its own
_BLOCK_ROWS: Final = 10_000
_ADVICE: Final = "restore a backup (aspen restore)"

Replace = Callable[[StateDb, Sequence[bytes]], Sequence[tuple[bytes, Record]]]


class Salvaged(NamedTuple):
    """The intact rows. `lost`: keys of the store whose values are damaged; others may be lost without a
    trace."""

    rows: dict[bytes, bytes]
    meta: dict[bytes, bytes]
    lost: list[bytes]


def collect(path: Path) -> Salvaged:
    """The intact rows in the file `path`. Corrupt: too little, or of a release without checksums."""
    found = _Collected()
    with path.open("rb") as file:
        try:
            pages = Pages(file.fileno())
            try:
                pages.check_free()
            except DamagedPage:  # then the trees are whole, or nothing can be known
                pages = Pages(file.fileno())
                for tree in ("root", "nodes", "meta"):
                    pages.entries(tree, found.take)
            else:
                found.take(pages.salvage())
        except DamagedPage as error:
            raise Corrupt(str(path), error.offset, str(error), _ADVICE) from error
    if not found.complete or not found.meta.keys() >= _META:
        raise Corrupt(str(path), 0, "too little is left that could be told from damage", _ADVICE)
    return found.whole()


class _Collected:
    def __init__(self) -> None:
        self.complete = False  # every value had a checksum
        self.meta: dict[bytes, bytes] = {}
        self._rows: dict[bytes, bytes] = {}
        self._nodes: dict[bytes, bytes] = {}
        self._links: dict[bytes, bytes] = {}  # LMDB key by the node to which it leads
        self._lost: list[bytes] = []

    def take(self, entries: Iterable[tuple[bytes, bytes]]) -> None:
        for key, stored in entries:
            self._take(key, stored)

    def _take(self, key: bytes, stored: bytes) -> None:
        if key == stateformat.KEY and len(stored) == 1:
            self.complete = stateformat.unpack("state", stored).complete
        elif is_sound(key, stored):
            value = stored[HEAD:TAIL]
            in_node = key.startswith(b"\0\0")  # no key of the store begins so
            if key in _META:
                self.meta[key] = value
            elif len(key) - in_node * NODE_ID_BYTES == CHUNK:
                self._links[value] = key
            elif key not in _OWN_META:
                (self._nodes if in_node else self._rows)[key] = value
        elif is_sealed(stored) and has_its_key(key, stored):
            self._lost.append(key)

    def whole(self) -> Salvaged:
        """With long keys put together again."""
        for key, value in self._nodes.items():
            if (name := self._name(key)) is not None:
                self._rows[name] = value
        names = (self._name(key) if key.startswith(b"\0\0") else key for key in self._lost)
        return Salvaged(self._rows, self.meta, sorted(name for name in names if name is not None))

    def _name(self, key: bytes) -> bytes | None:
        """Of a row in a node; None if the way to it is lost."""
        name = b""
        while key.startswith(b"\0\0"):
            name = key[NODE_ID_BYTES:] + name
            link = self._links.get(key[:NODE_ID_BYTES])
            if link is None:
                return None
            key = link
        return key + name


def is_alone(found: Salvaged, node: int) -> bool:
    """Whether no other node has the state, which would be the better source."""
    return decode_configuration(found.meta[CONFIGURATION.encode()]) == Configuration((node,))


def quarantined(directory: Path, node: int, damage: Corrupt) -> Quarantine:
    """Salvages the state and marks it as quarantined, so that a member can start.

    Raises `damage` if too little is left, or if the node is alone."""
    try:
        found = collect(directory / STATE_DIRECTORY / "data.mdb")
    except Corrupt:
        raise damage from None
    configuration = decode_configuration(found.meta[CONFIGURATION.encode()])
    others = sorted(set().union(*configuration[:4]) - {node})
    if not others:
        raise damage
    marker = Quarantine(int.from_bytes(found.meta[APPLIED_KEY], "big"), b"", b"", tuple(others))
    quarantine.write(directory, marker)
    rebuild(directory, found, lambda *_: ())
    return marker


def rebuild(directory: Path, found: Salvaged, replace: Replace) -> None:
    """Puts a state of these rows in the place of the damaged one in the state directory, all at once.
    `replace` gives rows for those that are lost. NoSpace, StorageError."""
    disk = RealDisk(directory)
    swap.remove_tree(disk, STATE_DIRECTORY + swap.NEW)
    state = StateDb(directory / (STATE_DIRECTORY + swap.NEW), syncing=False)
    try:
        rows = sorted(found.rows.items())
        for at in range(0, len(rows), _BLOCK_ROWS):
            state.load(rows[at : at + _BLOCK_ROWS])
        state.refresh()
        meta = {name.decode(): value for name, value in found.meta.items() if name != APPLIED_KEY}
        state.apply(replace(state, found.lost), int.from_bytes(found.meta[APPLIED_KEY], "big"), meta)
        state.sync()
    finally:
        state.close()
    swap.sync_tree(disk, STATE_DIRECTORY + swap.NEW)
    swap.commit(disk, swap.Swap((STATE_DIRECTORY,)))
    swap.carry_out(disk)
    swap.finish(disk)
