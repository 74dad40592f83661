"""Salvages the intact rows from a damaged file of the state database, and reports what is lost.

Every value has a checksum over its key, so a row can be recognized on any page. But free pages hold outdated
rows that verify too. So the sources are, in this order:

1. the pages that the trees still lead to;
2. where a tree has a gap, all other leaves that are not free;
3. if the list of free pages or a page header is lost too, any rows found for the key ranges of the gaps. Such
   rows are *doubtful*: the newest version is taken, but it may have been changed or deleted since.

Values of release 0.1.0 have no checksum; they count if they decode. A value with checksums is *sealed*.

The file has three trees: `meta`, and the `root` and `nodes` of `longkeys.py`, which cuts a long key into
parts. So a row has an *LMDB key*, and a *name*: its whole key in the store. A *head* is one of LMDB's two
meta pages, 0 and 1. A *gap* is the range of keys below a page that cannot be read.

All rows are held in memory, and the calls block. `cluster/store/salvage.py` builds a new database from the
rows.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from aspenfs.cluster.state import format as stateformat
from aspenfs.cluster.state.check import APPLIED_KEY, decodes
from aspenfs.cluster.state.checksums import Checksums, has_its_key, is_sealed, is_sound
from aspenfs.cluster.state.longkeys import KEY_PART_BYTES, LAST_NODE, NODE_ID_BYTES
from aspenfs.cluster.state.pages import DamagedPage, PageGap, PageWalker, RawPages
from aspenfs.cluster.state.read_view import CONFIGURATION, SEALS_FROM, TERM
from aspenfs.errors import Corrupt
from aspenfs.state_machine import keys, levels, records
from aspenfs.state_machine.history import snapshots
from aspenfs.state_machine.types import prefix_end

_ROOT = "root"
_NODES = "nodes"
_META = "meta"
_NEEDED: Final = frozenset((APPLIED_KEY, TERM.encode(), CONFIGURATION.encode()))
_META_KEYS: Final = _NEEDED | {stateformat.KEY, LAST_NODE, SEALS_FROM.encode()}
_IN_NODE: Final = b"\0\0"  # a key in `nodes` begins with the high bytes of an id; no key of the store does
_EVERYTHING: Final = PageGap(0, b"", None)  # the gap of a tree whose root page is unknown: all keys

_Entry = tuple[bytes, bytes]  # an LMDB key, and the stored value with its checksums


class _DatedLeaf(NamedTuple):
    """The sound entries of a leaf that may be an outdated copy."""

    revision: int  # the newest among its rows
    values: dict[bytes, bytes]


class _Version(NamedTuple):
    """A row as one leaf has it. Of two versions, the greater one is the newer."""

    revision: int
    leaf_revision: int
    value: bytes


class SalvagedRows(NamedTuple):
    """The rows salvaged from a damaged file, and what was lost. Keys are the store's, not LMDB's."""

    rows: dict[bytes, bytes]  # packed records
    index: int = 0  # type: ignore[assignment]  # the applied one, or the least that it can have been
    meta: dict[str, bytes] = {}  # noqa: RUF012 – never changed; term and configuration, as far as found
    has_meta: bool = False  # `index` and `meta` are complete, and not doubtful
    level: int = levels.FIRST
    lost: Sequence[bytes] = ()  # rows whose value is damaged
    nameless: int = 0  # rows whose key is damaged
    gaps: Sequence[tuple[bytes, bytes | None]] = ()  # ranges in which rows may be lost without a trace
    doubtful: Sequence[bytes] = ()

    @property
    def is_whole(self) -> bool:
        has_losses = self.lost or self.nameless or self.gaps or self.doubtful
        return self.has_meta and not has_losses


def collect(path: Path, *, previous: bool = False, uses_heads: bool = True) -> SalvagedRows:
    """Salvages all usable rows from the file `path`. Raises UpgradeNeeded or OSError.

    With `previous`, it reads the second newest transaction, whose trees LMDB keeps intact. Without
    `uses_heads`, it ignores the meta pages and searches all pages, which finds the newest transaction if its
    meta page is lost.
    """
    with path.open("rb") as file:
        heads = _heads(file.fileno()) if uses_heads else []
        if previous and len(heads) < 2:
            return SalvagedRows({})
        position = 1 if previous else 0
        collector = _Collector(file.fileno(), heads[position] if heads else None)
        if not previous:
            collector.fill_gaps()
        return collector.remains()


def _heads(file: int) -> list[int]:
    """Returns the numbers of the readable meta pages, newest first."""
    readable = []
    for head in (0, 1):
        with suppress(DamagedPage):
            readable.append((PageWalker(file, head=head, gaps=[]).transaction, head))
    return [head for _, head in sorted(readable, reverse=True)]


def _tree_of(key: bytes) -> str:
    if key in _META_KEYS:
        return _META
    return _NODES if key.startswith(_IN_NODE) else _ROOT


def _is_link(key: bytes) -> bool:
    """Whether an entry leads to a node with the further parts of long keys (`longkeys.py`)."""
    node_bytes = NODE_ID_BYTES if key.startswith(_IN_NODE) else 0
    return len(key) == node_bytes + KEY_PART_BYTES


class _Collector:
    """Collects the rows of a damaged file under LMDB's keys, which `remains` converts to the store's."""

    def __init__(self, file: int, head: int | None) -> None:
        """Collects the rows that are reachable from the meta page `head`, if one is given."""
        self._file = file
        self._head = head
        self._loose = RawPages(file)  # reads any page by its number, whether or not a tree leads to it
        # Verifies values. Until `_note_format` has found the format's row, checksums count as neither `used`
        # nor `complete`, so a value may lack them. The path is empty since no error is passed on.
        self._seals = Checksums("", False, False)
        self._level = levels.FIRST
        self._values: dict[bytes, bytes] = {}  # the salvaged values by LMDB key, without their checksums
        self._lost: set[bytes] = set()  # the keys whose values are damaged
        self._doubtful: set[bytes] = set()  # the keys in `_values` whose values may be outdated
        self._nameless = 0  # the number of entries whose keys are damaged
        # Maps a tree to its gaps, in order. All of a tree is missing until `_walk` has read it.
        self._gaps: dict[str, list[PageGap]] = {tree: [_EVERYTHING] for tree in (_META, _ROOT, _NODES)}
        self._mended: set[int] = set()  # pages of gaps whose entries could all be listed
        self._read: set[int] = set()  # pages that the trees led to, and that were sound
        if head is not None:
            self._walk(head)

    def _walk(self, head: int) -> None:
        """Takes the rows that the trees of the meta page `head` lead to, and notes the gaps of each tree."""
        gaps: list[PageGap] = []
        pages = PageWalker(self._file, head=head, gaps=gaps)
        for tree in self._gaps:
            gaps.clear()
            try:
                pages.entries(tree, self._take)
                self._gaps[tree] = list(gaps)
            except DamagedPage:
                continue  # its root is unknown, or it has not the size that it should have
        self._read = pages.named() - {gap.page for gaps in self._gaps.values() for gap in gaps}

    # --- rows that are current ---

    def _take(self, entries: Sequence[_Entry]) -> None:
        """Keeps the sound entries of a current leaf, and counts each damaged one as lost or as nameless."""
        self._note_format(entries)
        for key, stored in entries:
            value = self._value(key, stored)
            if value is not None:
                self._values[key] = value
            elif key == stateformat.KEY:
                continue  # it is no row, and `_note_format` has read it
            elif not stored or has_its_key(key, stored) or not (self._seals.used or is_sealed(stored)):
                # The key can be reported in three cases: only the overflow pages are missing, which leaves
                # the value empty; the checksum of the key matches; or neither the file nor this value has
                # checksums, so that nothing speaks against the key.
                self._lost.add(key)
            else:
                self._nameless += 1

    def _note_format(self, entries: Iterable[_Entry]) -> None:
        """Adopts the feature level and the use of checksums from the format's row, if `entries` have it.

        Outdated pages may hold older copies of that row, so the most advanced one counts.
        """
        for key, stored in entries:
            if key == stateformat.KEY:
                with suppress(Corrupt):
                    file_format = stateformat.unpack("state", stored)
                    if (file_format.level, file_format.complete) >= (self._level, self._seals.complete):
                        self._seals = Checksums("", file_format.seals, file_format.complete)
                        self._level = file_format.level

    def _value(self, key: bytes, stored: bytes) -> bytes | None:
        """Returns the value of an entry, or None if it fails its checksum or, lacking one, is implausible."""
        try:
            value = self._seals.opened(key, stored)
        except Corrupt:
            return None
        if is_sealed(stored):
            return value
        if key in _META_KEYS:
            # A meta value is a number of 8 bytes, or the configuration: a msgpack array of five.
            is_plausible = len(value) == 8 or (key == CONFIGURATION.encode() and value[:1] == b"\x95")
        else:
            is_plausible = len(value) == NODE_ID_BYTES if _is_link(key) else decodes(value)
        return value if is_plausible else None

    # --- gaps ---

    def fill_gaps(self) -> None:
        """Searches for the rows of the gaps in all pages that are neither read nor known to be free.

        Rows of a leaf that is certainly current are taken at once. The other leaves are collected, and
        `_take_newest` chooses among their rows at the end.
        """
        if not any(self._gaps.values()):
            return
        free, knows_all_free = self._free_pages()
        # The damaged pages that a tree leads to. Pages 0 and 1 are the heads, and never hold rows.
        gap_pages = {gap.page for gaps in self._gaps.values() for gap in gaps} - free - {0, 1}
        doubtful_leaves: list[list[_Entry]] = []
        # Every page after the heads is a candidate. The `+ 1` includes a last page that is cut short.
        for number in sorted({*range(2, self._loose.count + 1)} - free - self._read):
            entries, is_complete = self._loose.leaf(number)
            if entries and not _is_of_lmdb(entries):
                # A page is current if it is certainly not free, or if a tree leads to it.
                if knows_all_free or number in gap_pages:
                    self._take(entries)
                    if is_complete:
                        self._mended.add(number)
                else:
                    self._note_format(entries)
                    doubtful_leaves.append(entries)
            if number in gap_pages:
                # Its list of entries may be damaged, so look for entries that the list misses.
                sound_entries = sorted(self._loose.search(number, is_sound))
                if not {*sound_entries} <= {*entries}:  # the search has found more
                    self._mended.discard(number)
                    doubtful_leaves.append(sound_entries)
        self._take_newest(doubtful_leaves)

    def _free_pages(self) -> tuple[set[int], bool]:
        """Returns the pages known to be free or to hold the free list, and whether these are all such."""
        if self._head is None:
            return set(), False
        gaps: list[PageGap] = []
        pages = PageWalker(self._file, head=self._head, gaps=gaps)
        try:
            pages.check_free()
        except DamagedPage:
            return set(), False
        free = pages.named() - {gap.page for gap in gaps}
        if free & self._read:
            return set(), False  # the list names pages that are in use, so it cannot be trusted
        return free, not gaps

    def _take_newest(self, leaves: Iterable[Sequence[_Entry]]) -> None:
        """Takes the newest version of each missing row, unless a newer leaf shows that it was deleted.

        The leaves may be outdated copies, so the rows are marked as doubtful.
        """
        dated = self._dated(leaves)
        newest: dict[bytes, _Version] = {}
        for leaf in dated:
            for key, value in leaf.values.items():
                is_missing = key not in self._values and key not in self._lost
                if is_missing and self._is_in_gap(key):
                    version = _Version(_revision(key, value), leaf.revision, value)
                    newest[key] = max(version, newest.get(key, version))
        _drop_deleted(newest, dated)
        self._doubtful.update(newest)
        self._values.update((key, version.value) for key, version in newest.items())

    def _dated(self, leaves: Iterable[Sequence[_Entry]]) -> list[_DatedLeaf]:
        """Returns the leaves that have sound entries, the oldest first."""
        dated = []
        for entries in leaves:
            values = {}
            for key, stored in entries:
                value = self._value(key, stored)
                if value is not None:
                    values[key] = value
            if values:
                revision = max(_revision(key, value) for key, value in values.items())
                dated.append(_DatedLeaf(revision, values))
        dated.sort(key=lambda leaf: leaf.revision)
        return dated

    def _is_in_gap(self, key: bytes) -> bool:
        gaps = self._gaps[_tree_of(key)]  # in order
        # Only the last gap that begins at or before the key can contain it.
        at = bisect_right(gaps, key, key=lambda gap: gap.low) - 1
        if at < 0:
            return False
        high = gaps[at].high
        return high is None or key < high

    # --- the result ---

    def remains(self) -> SalvagedRows:
        """Returns the collected rows and losses, under the store's keys."""
        values = self._values
        links = {value: key for key, value in values.items() if _is_link(key)}  # by the id of their node

        def names(lmdb_keys: Iterable[bytes]) -> dict[bytes, bytes | None]:
            """Maps the LMDB key of each row to the store's key, or to None if that cannot be rebuilt."""
            row_keys = [key for key in lmdb_keys if key not in _META_KEYS and not _is_link(key)]
            return {key: _name(key, links) for key in row_keys}

        # A name is None if the row has a long key, and a link to one of its parts is lost.
        salvaged_names = names(values)
        lost_names = names(self._lost)
        doubtful_names = names(self._doubtful)
        rows = {name: values[key] for key, name in salvaged_names.items() if name is not None}
        meta = {field: values[field.encode()] for field in (TERM, CONFIGURATION) if field.encode() in values}
        has_meta = values.keys() >= _NEEDED and not self._doubtful & _NEEDED
        index = _revision(APPLIED_KEY, values.get(APPLIED_KEY, b""))
        if not has_meta:
            # The applied index is missing or may be outdated, but it was at least that of the newest row.
            newest_revision = max((records.unpack(row).mod_revision for row in rows.values()), default=0)
            index = max(index, newest_revision)
        return SalvagedRows(
            rows=rows,
            index=index,
            meta=meta,
            has_meta=has_meta,
            level=self._level,
            lost=sorted(name for name in lost_names.values() if name is not None),
            nameless=self._nameless + [*salvaged_names.values(), *lost_names.values()].count(None),
            gaps=self._open_gaps(links),
            doubtful=sorted(name for name in doubtful_names.values() if name is not None),
        )

    def _open_gaps(self, links: dict[bytes, bytes]) -> list[tuple[bytes, bytes | None]]:
        """Returns the key ranges in which rows may still be missing, also below the links of long keys."""
        spans: list[tuple[bytes, bytes | None]] = []
        for gap in self._gaps[_ROOT]:
            if gap.page in self._mended:
                continue
            low = gap.low
            if spans and spans[-1][1] == low:  # adjacent gaps make one range
                low, _ = spans.pop()
            spans.append((low, gap.high))
        node_gaps = [gap for gap in self._gaps[_NODES] if gap.page not in self._mended]
        for node_id, link_key in sorted(links.items()):
            # The LMDB keys of a node all begin with its id. A gap may begin among them, so only the id in its
            # lower bound is compared.
            overlaps_gap = any(
                gap.low[:NODE_ID_BYTES] <= node_id and (gap.high is None or node_id < gap.high)
                for gap in node_gaps
            )
            if overlaps_gap and (name := _name(link_key, links)) is not None:
                # The rows of this node all have names that begin with `name`.
                spans.append((name, prefix_end(name) or None))
        return spans


def _drop_deleted(newest: dict[bytes, _Version], leaves: Iterable[_DatedLeaf]) -> None:
    """Removes from `newest` each key that a newer leaf spans but lacks.

    A leaf held all keys between its first and its last, so such a key had been deleted by then.
    """
    # A row of the store's own, or of a snapshot, may be written long after the revision that it carries.
    undatable = {key for key in newest if key < keys.USER_START or key.startswith(snapshots.KEPT)}
    ordered = sorted(key for key in newest.keys() - undatable if _tree_of(key) == _ROOT)
    for leaf in leaves:
        first_key = min(leaf.values)
        if _tree_of(first_key) != _ROOT:
            continue
        spanned = ordered[bisect_left(ordered, first_key) : bisect_right(ordered, max(leaf.values))]
        for key in spanned:
            if key in newest and newest[key].leaf_revision < leaf.revision and key not in leaf.values:
                del newest[key]


def _is_of_lmdb(entries: Iterable[_Entry]) -> bool:
    """Whether a leaf lists the trees or the free pages, in which case none of its entries is a row."""

    def lists_pages(key: bytes, value: bytes) -> bool:
        # In the free list, a key is a little-endian transaction id, whose high bytes are zero. Its value is a
        # list of numbers of 8 bytes.
        return len(key) == 8 and key.endswith(b"\0\0") and not is_sealed(value) and not len(value) % 8

    return all(key in (b"root", b"nodes", b"meta") or lists_pages(key, value) for key, value in entries)


def _revision(key: bytes, value: bytes) -> int:
    """Returns the revision at which an entry was written, or 0 if its value does not record that."""
    if key == APPLIED_KEY:
        return int.from_bytes(value, "big")
    return 0 if key in _META_KEYS or _is_link(key) else records.unpack(value).mod_revision


def _name(key: bytes, links: dict[bytes, bytes]) -> bytes | None:
    """Rebuilds the store's key from an LMDB key. Returns None if a link on its path is lost."""
    name = b""
    while key.startswith(_IN_NODE):
        name = key[NODE_ID_BYTES:] + name
        link = links.get(key[:NODE_ID_BYTES])
        if link is None or (link.startswith(_IN_NODE) and link >= key):  # ids ascend below a link
            return None
        key = link
    return key + name
