"""Verifies a state database, row by row and page by page, without using LMDB.

It distinguishes two kinds of damage. A changed value affects one row: reading it gives EIO, and all other
rows remain usable. A changed key, link, page (`pages.py`) or meta value may hide rows or misdirect a write.
That is structural damage, and such a database must not be used.
"""

import errno
import os
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from crc32c import crc32c

from aspenfs.cluster.state import format as stateformat
from aspenfs.cluster.state.checksums import HEAD, RESIDUE, TAIL, Checksums, has_its_key, is_sealed
from aspenfs.cluster.state.format import StateFormat
from aspenfs.cluster.state.longkeys import KEY_PART_BYTES, LAST_NODE, NODE_ID_BYTES
from aspenfs.cluster.state.pages import DamagedPage, PageWalker, page_bytes_of
from aspenfs.errors import Corrupt, StorageError
from aspenfs.state_machine import records

APPLIED_KEY: Final = b"applied"  # index of the last log entry that is in the state
ADVICE: Final = (
    "nothing was changed. aspen check --offline --repair saves what is left and keeps the old file; or "
    "restore a backup. A member of a cluster can also be removed on another node and join again (aspen "
    "member remove, aspen join)"
)
# Errors that do not indicate damage. The file is briefly absent while another state replaces it.
_PASSING: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOENT)


class StateCheckSummary(NamedTuple):
    """The result of a verification."""

    applied_index: int
    keys: int
    value_bytes: int  # records as in `state_machine/records.py`
    nodes: int  # of the trie of long keys
    unsealed: int  # values from a release without checksums, whose damage is undetectable
    damaged: tuple[bytes, ...]  # keys of the store


def verify_file(
    path: str, transaction: int | None = None, pause: Callable[[], object] = lambda: None
) -> StateCheckSummary:
    """Verifies the database in the file `path`. `transaction` and `pause` are as for `PageWalker`.

    Raises Corrupt for structural damage or an unknown format, StorageError if the file cannot be opened right
    now, and LookupError if `transaction` is too old.
    """
    try:
        with open(path, "rb") as file:
            pages = PageWalker(file.fileno(), transaction, pause)
            about: dict[bytes, bytes] = {}
            pages.entries("meta", about.update)
            verifier = _Verifier(path, stateformat.unpack(path, about.get(stateformat.KEY)))
            for key, stored in about.items():
                verifier.meta(key, stored)
            pages.entries("root", verifier.root)
            pages.entries("nodes", verifier.nodes)
            pages.check_free()
    except DamagedPage as error:
        raise Corrupt(path, error.offset, str(error), ADVICE) from error
    except OSError as error:
        if error.errno in _PASSING:
            raise StorageError(f"{path} cannot be checked now: {error.strerror}; try again") from error
        raise Corrupt(path, 0, f"the file cannot be read: {os.strerror(error.errno or 0)}", ADVICE) from error
    return verifier.summary()


def may_be_cut_off(path: str) -> bool:
    """Whether the file may lack a page that is in use. Reading such a page through LMDB is SIGBUS."""
    try:
        with open(path, "rb") as file:
            return PageWalker(file.fileno()).may_be_cut_off()
    except DamagedPage, OSError:
        return True


def entry_count(path: str) -> int:
    """Returns about how many rows the database has, without a walk. It is 0 if damage hides that."""
    try:
        with open(path, "rb") as file:
            return PageWalker(file.fileno()).entry_count()
    except DamagedPage, OSError:
        return 0


def is_unfinished(path: str) -> bool:
    """Whether the file was left by a process that was killed while creating the database."""
    with open(path, "rb") as file:
        if os.fstat(file.fileno()).st_size < 2 * page_bytes_of(file.fileno()):
            return True
        try:
            return PageWalker(file.fileno()).is_empty()
        except DamagedPage:
            return False


class _Verifier:
    """Checks and counts the entries of the LMDB databases `meta`, `root` and `nodes`, in that order."""

    def __init__(self, path: str, known: StateFormat) -> None:
        self._path = path
        self._seals = Checksums(path, known.seals, known.complete)
        self._keys = self._value_bytes = self._unsealed = 0
        self._damaged: list[bytes] = []
        self._above: dict[bytes, bytes] = {}  # the key prefix of each linked node of the trie
        self._entered: set[bytes] = set()  # nodes with entries
        self._last_node = self._applied_index = 0

    def summary(self) -> StateCheckSummary:
        if unlinked := self._above.keys() - self._entered:
            raise self._corrupt(min(unlinked), "a link refers to a missing node")
        if self._above and int.from_bytes(max(self._above), "big") > self._last_node:
            raise self._corrupt(max(self._above), "a node's id is higher than the last one allocated")
        return StateCheckSummary(
            self._applied_index,
            self._keys,
            self._value_bytes,
            len(self._above),
            self._unsealed,
            tuple(self._damaged),
        )

    def root(self, entries: Sequence[tuple[bytes, bytes]]) -> None:
        for key, stored in entries:
            # A shortcut for an intact row. A key of exactly KEY_PART_BYTES is a link (`longkeys.py`).
            if crc32c(key + stored) == RESIDUE and len(key) != KEY_PART_BYTES:  # nearly always
                self._keys += 1
                # The length of stored[HEAD:TAIL]; TAIL is negative.
                self._value_bytes += len(stored) - HEAD + TAIL
            else:
                self._entry(key, key, stored, len(key) == KEY_PART_BYTES)

    def nodes(self, entries: Sequence[tuple[bytes, bytes]]) -> None:
        for key, stored in entries:
            node = key[:NODE_ID_BYTES]
            is_link = len(key) == KEY_PART_BYTES + NODE_ID_BYTES
            self._entered.add(node)
            if node not in self._above:  # ids ascend from a link to what is below it
                raise self._corrupt(node, "no link refers to this node")
            self._entry(self._above[node] + key[NODE_ID_BYTES:], key, stored, is_link)

    def meta(self, key: bytes, stored: bytes) -> None:
        if key != stateformat.KEY:
            value = self._value(key, stored)
            if value is None:
                raise self._corrupt(key, "the database's metadata does not match its checksum")
            if key == LAST_NODE:
                self._last_node = int.from_bytes(value, "big")
            elif key == APPLIED_KEY:
                self._applied_index = int.from_bytes(value, "big")

    def _entry(self, name: bytes, key: bytes, stored: bytes, is_link: bool) -> None:
        """Checks one row or link. `key` is its LMDB key, and `name` the store's key that leads to it."""
        value = self._value(key, stored)
        if is_link:
            if value is None or len(value) != NODE_ID_BYTES or value in self._above:
                raise self._corrupt(key, "invalid or duplicate link to a node")
            self._above[value] = name
            return
        self._keys += 1
        if value is None or (not is_sealed(stored) and not decodes(value)):
            self._damaged.append(name)
        else:
            self._value_bytes += len(value)

    def _value(self, key: bytes, stored: bytes) -> bytes | None:
        """Returns the verified value, or None if only the value is damaged. Raises Corrupt if the key is
        damaged.
        """
        try:
            value = self._seals.opened(key, stored)
        except Corrupt:
            # A value of an older release has no checksum of its key; one whose tag byte is damaged still has.
            if (is_sealed(stored) or self._seals.complete) and not has_its_key(key, stored):
                raise self._corrupt(key, "a row is stored under the wrong key") from None
            return None
        if not is_sealed(stored):
            self._unsealed += 1
        return value

    def _corrupt(self, key: bytes, cause: str) -> Corrupt:
        return Corrupt(self._path, 0, f"{cause} ({key[:80].hex()})", ADVICE)


def decodes(value: bytes) -> bool:
    """Whether `value` decodes as a record, the only possible test for a value without a checksum."""
    try:
        records.unpack(value)
    except Corrupt:
        return False
    return True
