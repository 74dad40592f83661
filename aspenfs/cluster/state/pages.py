"""Parses the file of the state database page by page, and verifies the structure of LMDB's trees.

LMDB 0.9 trusts its file. A changed byte in a page can hide rows, bring old ones back, or make LMDB overwrite
rows that are in use, and row checksums detect none of that. This module reads the file directly, and checks:

- each page is used once, no page in use is listed as free, and none lies beyond the end of the file;
- the nodes of a page fill it without a gap, and their keys ascend within the range that the parent page
  gives;
- each tree has as many levels, pages and entries as LMDB has counted.

An intact file may end before the last page that its meta page (*head*) names: LMDB does not write pages that
a transaction allocates at the end and frees again. A large value may have more pages than it needs: LMDB
overwrites it in place with a shorter one in the same transaction, as it does with its lists of free pages.

The format is that of LMDB's mdb.c (data version 1, 64 bits, little-endian). `check.py` interprets the
entries.
"""

import errno
import mmap
import os
import sys
from collections.abc import Callable, Iterator, Sequence
from struct import Struct
from typing import Final, NamedTuple

# Whether this module can parse the file. On other platforms LMDB uses other integer sizes or byte orders.
READABLE: Final = sys.maxsize > 1 << 32 and sys.byteorder == "little"

_PAGE: Final = Struct("<QHHHH")  # number, pad, flags, lower, upper
_OVERFLOW_PAGES: Final = Struct("<12xI")  # the same head, of a large value: how many pages it has
_NODE: Final = Struct("<HHHH")  # bytes of the value, upper half of that, flags, bytes of the key
_TREE: Final = Struct("<IHHQQQQQ")
_META: Final = Struct("<II16x")  # magic, version
_LAST: Final = Struct("<QQ")  # last page, transaction
_NUMBER: Final = Struct("<Q")
_TREES_AT: Final = _PAGE.size + _META.size
_MAGIC = 0xBEEFC0DE
_VERSION = 1
# These four are the flags of a page.
_BRANCH = 1
_LEAF = 2
_OVERFLOW = 4
_HEAD = 8
_BIG = 1  # flag of a node: its value has pages of its own
_SUBTREE = 2  # flag of a node: it is a tree
_NUMBERS: Final = 8  # flag of a tree: its keys are numbers
_NO_ROOT: Final = (1 << 64) - 1
_PAGE_BYTES_MIN = 512
_PAGE_BYTES_MAX = 65_536
_FILE_BYTES_MAX: Final = 1 << 40  # no larger map is ever asked for

_Entry = tuple[bytes, bytes]
PageVisitor = Callable[[Sequence[_Entry]], object]  # gets the entries of a page: key and value


class DamagedPage(Exception):
    """A page of the file is damaged. `offset` is its byte position in the file."""

    def __init__(self, offset: int, cause: str) -> None:
        super().__init__(cause)
        self.offset = offset


class PageGap(NamedTuple):
    """A damaged or missing page of a tree. Its keys were in [low, high)."""

    page: int  # 0: not even the root is known
    low: bytes
    high: bytes | None


class _Tree(NamedTuple):
    """The description of a tree: LMDB's MDB_db. In the file's first one, `pad` is the page size."""

    pad: int
    flags: int
    depth: int
    branch_pages: int
    leaf_pages: int
    overflow_pages: int
    entries: int
    root: int


class _Head(NamedTuple):
    """A meta page: LMDB's MDB_meta. The file has two, which are written alternately."""

    transaction: int
    last_page: int
    free: _Tree
    main: _Tree


class _Walk:
    """The settings and counters of a walk over one tree."""

    def __init__(self, tree: _Tree, look: PageVisitor, *, numbers: bool) -> None:
        self.tree = tree
        self.look = look
        self.numbers = numbers  # whether the keys are little-endian u64
        self.branch_pages = self.leaf_pages = self.overflow_pages = self.entries = 0


class PageWalker:
    """Walks and verifies the trees of an LMDB file as of one transaction.

    Its methods raise DamagedPage at the first inconsistency, or OSError.
    """

    def __init__(
        self,
        file: int,
        transaction: int | None = None,
        pause: Callable[[], object] = lambda: None,
        *,
        head: int | None = None,
        gaps: list[PageGap] | None = None,
    ) -> None:
        """Reads the meta pages from the descriptor `file`. `pause` is called for each page of a walk.

        `transaction` must be pinned by a reader; LookupError is raised if it is too old. The default is the
        newest one, and then nothing may write. For a damaged file, `head` (0 or 1) forces a meta page, and
        with `gaps` a walk appends each damaged page to that list and continues.
        """
        self._file = file
        self._pause = pause
        self._gaps = gaps
        self._page_bytes = 4096 if head is None else page_bytes_of(file)
        self._head = self._head_of(transaction) if head is None else self._unpack_head(head, self._read(head))
        self._page_bytes = self._head.free.pad
        self._used = bytearray(self._head.last_page + 1)  # by page: 1 if it has been seen
        self._used[:2] = b"\1\1"  # the meta pages
        self._parent = 0  # the page that names the next one, and is blamed if that name is wrong
        self._trees: dict[bytes, _Tree] = {}

    @property
    def transaction(self) -> int:
        return self._head.transaction

    def named(self) -> set[int]:
        """Returns the numbers of the pages found so far, in trees or in the list of free pages."""
        return {number for number, is_used in enumerate(self._used) if is_used} - {0, 1}

    def check_free(self) -> None:
        """Verifies the list of free pages. Call it once."""
        self._walk(_Walk(self._head.free, self._note_free, numbers=True))

    def may_be_cut_off(self) -> bool:
        """Whether the file lacks a page that is not listed as free. Call it in place of `check_free`."""
        present = os.fstat(self._file).st_size // self._page_bytes
        if present > self._head.last_page:
            return False
        self.check_free()
        return 0 in self._used[present:]

    def is_empty(self) -> bool:
        """Whether no tree has an entry. Call it first."""
        return self.entry_count() == 0

    def entry_count(self) -> int:
        """Returns the number of entries in all trees, as LMDB has counted them. Call it first."""
        self._walk(_Walk(self._head.main, self._note_tree, numbers=False))
        return sum(tree.entries for tree in self._trees.values())

    def entries(self, tree: str, look: PageVisitor) -> None:
        """Walks the named tree in order, and passes the entries of each leaf to `look`. Once per tree."""
        if not self._trees:
            self._walk(_Walk(self._head.main, self._note_tree, numbers=False))
        root = self._trees.get(tree.encode())
        if root is None:
            raise DamagedPage(0, f"the tree {tree!r} is missing")
        self._walk(_Walk(root, look, numbers=False))

    def freed_up_to(self, transaction: int) -> list[int]:
        """Returns the sorted free pages that no read view from `transaction` on uses.

        Call it instead of `check_free`.
        """

        def note(entries: Sequence[_Entry]) -> None:
            self._note_free(entries)
            for key, value in entries:
                if int.from_bytes(key, "little") <= transaction:
                    (count,) = _NUMBER.unpack_from(value)
                    free_pages.extend(Struct(f"<{count}Q").unpack_from(value, _NUMBER.size))

        free_pages: list[int] = []
        self._walk(_Walk(self._head.free, note, numbers=True))
        return sorted(free_pages)

    # --- the head of the file ---

    def _head_of(self, transaction: int | None) -> _Head:
        heads = self._heads()
        while (again := self._heads()) != heads:  # one was being written
            heads = again
        candidates = [self._unpack_head(number, page) for number, page in enumerate(heads)]
        if transaction is not None:
            candidates = [head for head in candidates if head.transaction == transaction]
            if not candidates:
                raise LookupError(transaction)
        return max(candidates, key=lambda head: head.transaction)

    def _heads(self) -> list[bytes]:
        first = self._read(0)
        size = _TREE.unpack_from(first, _TREES_AT)[0]
        is_power_of_two = not size & (size - 1)
        if not is_power_of_two or not _PAGE_BYTES_MIN <= size <= _PAGE_BYTES_MAX:
            raise DamagedPage(0, f"invalid page size of {size} bytes")
        self._page_bytes = size
        return [first[:_PAGE_BYTES_MIN], self._read(1)[:_PAGE_BYTES_MIN]]

    def _unpack_head(self, number: int, page: bytes) -> _Head:
        stored_number, _, flags, _, _ = _PAGE.unpack_from(page)
        magic, version = _META.unpack_from(page, _PAGE.size)
        free = _Tree(*_TREE.unpack_from(page, _TREES_AT))
        main = _Tree(*_TREE.unpack_from(page, _TREES_AT + _TREE.size))
        last, transaction = _LAST.unpack_from(page, _TREES_AT + 2 * _TREE.size)
        at = number * self._page_bytes
        expected = number, _HEAD, _MAGIC, _VERSION, self._page_bytes
        if (stored_number, flags, magic, version, free.pad) != expected:
            raise DamagedPage(at, "invalid LMDB file header")
        if (free.flags, main.flags, main.pad) != (_NUMBERS, 0, 0):
            raise DamagedPage(at, "the header has invalid LMDB root trees")
        if not 0 < last < _FILE_BYTES_MAX // self._page_bytes:
            raise DamagedPage(at, f"the header has an invalid last page number {last}")
        return _Head(transaction, last, free, main)

    def _note_tree(self, entries: Sequence[_Entry]) -> None:
        for name, value in entries:
            tree = _Tree(*_TREE.unpack(value)) if len(value) == _TREE.size else None
            if tree is None or tree.pad or tree.flags:
                raise DamagedPage(self._parent * self._page_bytes, "invalid entry in the list of trees")
            self._trees[name] = tree

    def _note_free(self, entries: Sequence[_Entry]) -> None:
        """Marks the pages in entries of the free list as seen. Each value is a count, then page numbers."""
        for _, value in entries:
            count = _NUMBER.unpack_from(value)[0] if len(value) >= _NUMBER.size else len(value)
            if (count + 1) * _NUMBER.size > len(value):
                raise DamagedPage(self._parent * self._page_bytes, "a list of free pages is too short")
            for page in Struct(f"<{count}Q").unpack_from(value, _NUMBER.size):
                self._use(page)

    # --- pages ---

    def _read(self, number: int, count: int = 1) -> bytes:
        size = count * self._page_bytes
        read = os.pread if self._gaps is None else _read_what_is_left
        pages = read(self._file, size, number * self._page_bytes)
        if len(pages) < size:
            raise DamagedPage(number * self._page_bytes, "the file ends within this page")
        return pages

    def _use(self, number: int, count: int = 1) -> None:
        """Marks `count` pages from `number` as used. Raises DamagedPage if one is in use or out of range."""
        used = self._used
        if number + count > len(used):
            raise DamagedPage(
                self._parent * self._page_bytes,
                f"the page refers to page {number}, beyond the end of the file",
            )
        if any(used[number : number + count]):
            raise DamagedPage(
                self._parent * self._page_bytes, f"the page refers to page {number}, which is already in use"
            )
        used[number : number + count] = b"\1" * count

    def _walk(self, walk: _Walk) -> None:
        """Verifies a whole tree, and compares its size with what LMDB has recorded."""
        tree = walk.tree
        gaps_before = len(self._gaps or ())
        if tree.root != _NO_ROOT:
            self._descend(walk, 0, tree.root, 1, b"", None)
        if len(self._gaps or ()) > gaps_before:
            return  # a tree with gaps cannot have its size
        counted = (walk.branch_pages, walk.leaf_pages, walk.overflow_pages, walk.entries)
        recorded = (tree.branch_pages, tree.leaf_pages, tree.overflow_pages, tree.entries)
        if counted != recorded or (tree.root == _NO_ROOT) != (tree.depth == 0):
            raise DamagedPage(0, f"a tree has {counted} pages and entries, but should have {recorded}")

    def _descend(
        self, walk: _Walk, parent: int, number: int, level: int, low: bytes, high: bytes | None
    ) -> None:
        try:
            self._parent = parent
            self._use(number)
            self._page(walk, number, level, low, high)
        except DamagedPage:
            if self._gaps is None:
                raise
            self._gaps.append(PageGap(number, low, high))

    def _page(self, walk: _Walk, number: int, level: int, low: bytes, high: bytes | None) -> None:
        """Verifies a page of a tree and all pages below it. Its keys must lie in [low, high).

        Each step relies on the one before: it checks the header, the places of the nodes, that the nodes fill
        the page, and the order of their keys. Then a leaf goes to the walk's visitor, and each child of a
        branch is verified for the range up to the next key. Raises DamagedPage.
        """
        self._pause()
        page = self._read(number)
        stored_number, _, flags, lower, upper = _PAGE.unpack_from(page)
        is_leaf = level == walk.tree.depth
        at = number * self._page_bytes
        if (stored_number, flags) != (number, _LEAF if is_leaf else _BRANCH):
            raise DamagedPage(at, f"unexpected page: number {stored_number}, flags {flags}")
        # The places, of two bytes each, end at `lower`. The nodes begin at `upper`.
        if lower & 1 or not _PAGE.size < lower <= upper <= self._page_bytes:
            raise DamagedPage(
                at, f"invalid page header: the nodes begin at {upper}, and their offsets end at {lower}"
            )
        places = Struct(f"<{(lower - _PAGE.size) // 2}H").unpack_from(page, _PAGE.size)
        if min(places) < upper or max(places) + _NODE.size > self._page_bytes:
            raise DamagedPage(at, "a node lies outside the page")
        self._parent = number
        read = self._leaf if is_leaf else self._branch
        entries, node_bytes = read(walk, page, places)
        if node_bytes != self._page_bytes - upper:
            raise DamagedPage(at, "the nodes do not fill the page")
        # Little-endian numbers sort as bytes once they are reversed.
        keys = [key[::-1] for key, _ in entries] if walk.numbers else [key for key, _ in entries]
        if not is_leaf:
            keys[0] = low  # LMDB ignores a branch's first key: that child has all keys below the second
        is_ascending = keys == sorted(keys) and len(set(keys)) == len(keys)
        is_in_range = keys[0] >= low and (high is None or keys[-1] < high)
        if not is_ascending or not is_in_range:
            raise DamagedPage(at, "the page's keys are out of order")
        if is_leaf:
            walk.leaf_pages += 1
            walk.entries += len(entries)
            walk.look(entries)
            return
        walk.branch_pages += 1
        for (_, child), start, end in zip(entries, keys, [*keys[1:], high], strict=True):
            self._descend(walk, number, int.from_bytes(child, "little"), level + 1, start, end)

    def _branch(self, walk: _Walk, page: bytes, places: tuple[int, ...]) -> tuple[list[_Entry], int]:
        """Parses a branch page. Returns (key, child page number) of each node, and the size of all nodes.

        A node has six bytes for the child's number, two for the key's size, and the key, padded to be even.
        """
        entries = []
        node_bytes = 0
        for place in places:
            start = place + _NODE.size
            size = int.from_bytes(page[place + 6 : start], "little")
            entries.append((page[start : start + size], page[place : place + 6]))
            node_bytes += _NODE.size + size + (size & 1)
        return entries, node_bytes

    def _leaf(self, walk: _Walk, page: bytes, places: tuple[int, ...]) -> tuple[list[_Entry], int]:
        """Parses a leaf page. Returns (key, value) of each node, and the bytes that the nodes take."""
        entries = []
        node_bytes = 0
        unpack = _NODE.unpack_from
        size = self._page_bytes
        for place in places:
            length, length_high, flags, key_bytes = unpack(page, place)
            key_end = place + 8 + key_bytes  # the node's header has 8 bytes
            end = key_end + length
            if flags == _BIG and key_end + _NUMBER.size <= size:
                end = key_end + _NUMBER.size  # in place of the value stands the number of its first page
                value = self._large(walk, page, key_end, length | length_high << 16)
            elif length_high or end > size or flags & ~_SUBTREE:
                raise DamagedPage(self._parent * self._page_bytes, "malformed node in the page")
            else:
                value = page[key_end:end]
            node_bytes += (end - place + 1) & ~1  # nodes are padded to an even size
            entries.append((page[place + 8 : key_end], value))
        return entries, node_bytes

    def _large(self, walk: _Walk, page: bytes, at: int, length: int) -> bytes:
        """Reads a value that is stored in overflow pages."""
        (first,) = _NUMBER.unpack_from(page, at)
        needed = (_PAGE.size + length - 1) // self._page_bytes + 1
        self._use(first, needed)
        pages = self._read(first, needed)
        stored_number, _, flags, _, _ = _PAGE.unpack_from(pages)
        (count,) = _OVERFLOW_PAGES.unpack_from(pages)
        if (stored_number, flags) != (first, _OVERFLOW) or not needed <= count <= len(self._used) - first:
            raise DamagedPage(first * self._page_bytes, "invalid overflow pages of a large value")
        self._use(first + needed, count - needed)
        walk.overflow_pages += count
        return pages[_PAGE.size : _PAGE.size + length]


class RawPages:
    """Reads single pages of a damaged file, regardless of their tree and without verifying them.

    An entry whose overflow pages are missing gets an empty value.
    """

    def __init__(self, file: int) -> None:
        self._file = file
        self.page_bytes = page_bytes_of(file)
        self.count = os.fstat(file).st_size // self.page_bytes

    def leaf(self, number: int) -> tuple[list[_Entry], bool]:
        """Returns the readable entries of a leaf page, and whether they are complete.

        A page whose header is wrong has none.
        """
        page = self._read(number)
        stored_number, _, flags, lower, _ = _PAGE.unpack_from(page)
        if (stored_number, flags) != (number, _LEAF):
            return [], False
        slots = range(_PAGE.size, min(lower, self.page_bytes) - 1, 2)
        nodes = [self._node(page, int.from_bytes(page[at : at + 2], "little")) for at in slots]
        entries = {node[0] for node in nodes if node is not None}
        return sorted(entries), len(entries) == len(slots)

    def search(self, number: int, is_sound: Callable[[bytes, bytes], bool]) -> Iterator[_Entry]:
        """Scans a page for entries that pass `is_sound`, ignoring its slots. It may find deleted ones too."""
        page = self._read(number)
        _, _, _, lower, upper = _PAGE.unpack_from(page)
        is_header_plausible = _PAGE.size < lower <= upper < self.page_bytes and not upper & 1
        place = upper if is_header_plausible else _PAGE.size
        while place < self.page_bytes:
            node = self._node(page, place)
            if node is not None and is_sound(*node[0]):
                entry, end = node
                yield entry
                place = (end + 1) & ~1
            else:
                place += 2

    def _node(self, page: bytes, place: int) -> tuple[_Entry, int] | None:
        """Parses the node at offset `place`. Returns its entry and its end, or None if it is implausible."""
        if not _PAGE.size < place <= self.page_bytes - _NODE.size:
            return None
        length, length_high, flags, key_bytes = _NODE.unpack_from(page, place)
        key_end = place + _NODE.size + key_bytes
        end = key_end + (_NUMBER.size if flags == _BIG else length)
        if not key_bytes or end > self.page_bytes:
            return None
        value = page[key_end:end]
        if flags == _BIG:
            (first_page,) = _NUMBER.unpack(value)
            length |= length_high << 16
            start = first_page * self.page_bytes + _PAGE.size
            is_there = start + length <= self.count * self.page_bytes
            value = _read_what_is_left(self._file, length, start) if is_there else b""
        return (page[place + _NODE.size : key_end], value), end

    def _read(self, number: int) -> bytes:
        at = number * self.page_bytes
        page = _read_what_is_left(self._file, self.page_bytes, at) if number <= self.count else b""
        return page.ljust(self.page_bytes, b"\0")


def page_bytes_of(file: int) -> int:
    """Returns the file's page size from its second or first meta page, or else the page size of this host."""
    sizes = [1 << bits for bits in range(_PAGE_BYTES_MIN.bit_length() - 1, _PAGE_BYTES_MAX.bit_length())]
    for at in (*sizes, 0):  # the second meta page lies at the page size, the first at 0
        head = _read_what_is_left(file, _PAGE_BYTES_MIN, at).ljust(_PAGE_BYTES_MIN, b"\0")
        size: int = _TREE.unpack_from(head, _TREES_AT)[0]
        if _META.unpack_from(head, _PAGE.size) == (_MAGIC, _VERSION) and size in sizes and at in (0, size):
            return size
    return min(mmap.PAGESIZE, _PAGE_BYTES_MAX // 2)


def _read_what_is_left(file: int, size: int, offset: int) -> bytes:
    """Reads like pread, but returns no bytes instead of raising EIO for a bad sector."""
    try:
        return os.pread(file, size, offset)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return b""
