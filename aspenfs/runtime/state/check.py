"""Verifying a state database, row by row and page by page, without LMDB: what is damaged, and how far.

Two kinds of damage. A changed value affects one row: reading it gives EIO, and all other rows remain
usable. Anything that may hide a row, or lead a write astray, is damage of the whole: a key that
changed, a link, a page (`pages.py`), a meta value. Such a database must not be used.

Belongs here: telling these apart. Not here: ordinary reads (`database.py`, `longkeys.py`).
"""

import errno
import os
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from crc32c import crc32c

from aspenfs.errors import Corrupt, StorageError
from aspenfs.kv import records
from aspenfs.runtime.state import format as stateformat
from aspenfs.runtime.state.checksums import HEAD, RESIDUE, TAIL, Seals, has_its_key, is_sealed
from aspenfs.runtime.state.format import Format
from aspenfs.runtime.state.longkeys import CHUNK, LAST_NODE, NODE_ID_BYTES
from aspenfs.runtime.state.pages import DamagedPage, Pages, page_bytes_of

APPLIED_KEY: Final = b"applied"  # index of the last log entry that is in the state
ADVICE: Final = (
    "nothing was changed. aspen check --offline --repair saves what is left and keeps the old file; or "
    "restore a backup. A member of a cluster can also be removed on another node and join again (aspen "
    "member remove, aspen join)"
)
# These say nothing about the file. It has no name for a moment while another state takes its place.
_PASSING: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOENT)


class Summary(NamedTuple):
    """The result of a verification."""

    applied_index: int
    keys: int
    value_bytes: int  # records as in `kv/records.py`
    nodes: int  # of the trie of long keys
    unsealed: int  # values of a release without seals: damage of these does not show
    damaged: tuple[bytes, ...]  # keys of the store


def verify_file(path: str, transaction: int | None = None,
              pause: Callable[[], object] = lambda: None) -> Summary:  # fmt: skip
    """Walks over the database in the file `path`; `transaction` and `pause` as for `Pages`. Corrupt: damage
    of the whole, or another format. StorageError: it can not be opened just now. LookupError."""
    try:
        with open(path, "rb") as file:
            pages = Pages(file.fileno(), transaction, pause)
            about: dict[bytes, bytes] = {}
            pages.entries("meta", about.update)
            found = _Verifier(path, stateformat.unpack(path, about.get(stateformat.KEY)))
            for key, stored in about.items():
                found.meta(key, stored)
            pages.entries("root", found.root)
            pages.entries("nodes", found.nodes)
            pages.check_free()
    except DamagedPage as error:
        raise Corrupt(path, error.offset, str(error), ADVICE) from error
    except OSError as error:
        if error.errno in _PASSING:
            raise StorageError(f"{path} can not be checked now: {error.strerror}; try again") from error
        raise Corrupt(path, 0, f"it can not be read: {os.strerror(error.errno or 0)}", ADVICE) from error
    return found.summary()


def may_be_cut_off(path: str) -> bool:
    """Whether the file may lack a page that is in use. Reading such a page through LMDB is SIGBUS."""
    try:
        with open(path, "rb") as file:
            return Pages(file.fileno()).may_be_cut_off()
    except (DamagedPage, OSError):
        return True


def is_unfinished(path: str) -> bool:
    """Whether the file is what a process leaves that is killed while it creates the database."""
    with open(path, "rb") as file:
        if os.fstat(file.fileno()).st_size < 2 * page_bytes_of(file.fileno()):
            return True
        try:
            return Pages(file.fileno()).is_empty()
        except DamagedPage:
            return False


class _Verifier:
    def __init__(self, path: str, known: Format) -> None:
        self._path, self._seals = path, Seals(path, known.seals, known.complete)
        self._keys = self._value_bytes = self._unsealed = 0
        self._damaged: list[bytes] = []
        self._above: dict[bytes, bytes] = {}  # the key prefix of each linked node of the trie
        self._entered: set[bytes] = set()  # nodes with entries
        self._last_node = self._applied_index = 0

    def summary(self) -> Summary:
        if unlinked := self._above.keys() - self._entered:
            raise self._corrupt(min(unlinked), "a link without its node")
        if self._above and int.from_bytes(max(self._above), "big") > self._last_node:
            raise self._corrupt(max(self._above), "a node newer than the newest one")
        return Summary(self._applied_index, self._keys, self._value_bytes, len(self._above), self._unsealed,
                       tuple(self._damaged))  # fmt: skip

    def root(self, entries: Sequence[tuple[bytes, bytes]]) -> None:
        for key, stored in entries:
            if crc32c(key + stored) == RESIDUE and len(key) != CHUNK:  # nearly always
                self._keys += 1
                self._value_bytes += len(stored) - HEAD + TAIL
            else:
                self._entry(key, key, stored, len(key) == CHUNK)

    def nodes(self, entries: Sequence[tuple[bytes, bytes]]) -> None:
        for key, stored in entries:
            node, is_link = key[:NODE_ID_BYTES], len(key) == CHUNK + NODE_ID_BYTES
            self._entered.add(node)
            if node not in self._above:  # ids ascend from a link to what is below it
                raise self._corrupt(node, "a node without a link")
            self._entry(self._above[node] + key[NODE_ID_BYTES:], key, stored, is_link)

    def meta(self, key: bytes, stored: bytes) -> None:
        if key != stateformat.KEY:
            value = self._value(key, stored)
            if value is None:
                raise self._corrupt(key, "what the database keeps about itself is not what was written")
            if key == LAST_NODE:
                self._last_node = int.from_bytes(value, "big")
            elif key == APPLIED_KEY:
                self._applied_index = int.from_bytes(value, "big")

    def _entry(self, name: bytes, key: bytes, stored: bytes, is_link: bool) -> None:
        value = self._value(key, stored)
        if is_link:
            if value is None or len(value) != NODE_ID_BYTES or value in self._above:
                raise self._corrupt(key, "a link to a node that is not one's own")
            self._above[value] = name
            return
        self._keys += 1
        if value is None or (not is_sealed(stored) and not decodes(value)):
            self._damaged.append(name)
        else:
            self._value_bytes += len(value)

    def _value(self, key: bytes, stored: bytes) -> bytes | None:
        """None: it is damaged, and its key is right."""
        try:
            value = self._seals.opened(key, stored)
        except Corrupt:
            # An unsealed value has no checksum of its key; a sealed one that lost its mark still has.
            if (is_sealed(stored) or self._seals.complete) and not has_its_key(key, stored):
                raise self._corrupt(key, "a row under a key that is not its own") from None
            return None
        if not is_sealed(stored):
            self._unsealed += 1
        return value

    def _corrupt(self, key: bytes, cause: str) -> Corrupt:
        return Corrupt(self._path, 0, f"{cause} ({key[:80].hex()})", ADVICE)


def decodes(value: bytes) -> bool:
    """Whether a record without a seal is one at all."""
    try:
        records.unpack(value)
    except Corrupt:
        return False
    return True
