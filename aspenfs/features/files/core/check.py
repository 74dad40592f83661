"""The consistency check of files/: verifies its invariants row by row (docs/dev/design/files.md, Invariants).

It scans a State or Store that does not change meanwhile and yields problems, each with the operations that
repair it if that needs no guessing. It changes nothing itself. A serving daemon runs it too, so it keeps only
40 bytes per inode, in arrays that the garbage collector does not walk, and about 200 per chunk; rows are read
again instead of being kept.
"""

import stat
import struct
from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from aspenfs.chunks.core.extents import Extent
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.features.files.core import layout
from aspenfs.features.files.core.delegations import grants, ids
from aspenfs.features.files.core.layout import Inode, dirent_key, inode_key, orphan_key
from aspenfs.features.files.core.quotas import check
from aspenfs.features.files.core.trash import rows as trash_rows
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.speculative import writers
from aspenfs.state_machine.state import Scannable
from aspenfs.state_machine.types import Operation, Record, add, delete, merge, patch, prefix_end, put
from aspenfs.stored.check import ChunksOf, Problem

LOST_AND_FOUND = b"lost+found"
DIRECTORY: Final = stat.S_IFDIR >> 12
NAMES_KEPT: Final = 16  # directories whose names are kept for paths
# Where an inode's chain of parents ends: not known yet, at the root, in a loop, or at an inode without name.
UNKNOWN, ROOTED, UNROOTED, DETACHED = range(4)


NO_OTHERS: Final[Mapping[bytes, ChunksOf]] = {}


class _InodeColumns:
    """What the scan has counted for each inode: one array per property, ordered by inode number."""

    def __init__(self) -> None:
        self.ids = array("Q")
        self.kinds = bytearray()  # type bits of the mode, shifted right by 12
        self.names = array("I")  # the number of entries that name it
        self.parents = array("Q")  # the directory of the last of those
        self.entries = array("I")  # the number of a directory's entries
        self.directories = array("I")  # the number of its subdirectories
        self.bytes = array("Q")  # the total length of a file's extents

    def add(self, ino: int, kind: int) -> None:
        self.ids.append(ino)
        self.kinds.append(kind)
        for column in (self.names, self.parents, self.entries, self.directories, self.bytes):
            column.append(0)

    def find(self, ino: int) -> int:
        """Returns the index of an inode in the arrays, or -1 if it is absent."""
        at = bisect_left(self.ids, ino)
        return at if at < len(self.ids) and self.ids[at] == ino else -1


class FilesystemCheck:
    """One run of the consistency check. `problems()` performs it and may be interrupted between problems."""

    def __init__(
        self,
        state: Scannable,
        has_chunk: Callable[[bytes], bool] | None,
        named: Mapping[bytes, ChunksOf] = NO_OTHERS,
    ) -> None:
        """`named` maps the key prefixes of other trees to functions that list the chunks a row references."""
        self.state = state
        self.has_chunk = has_chunk
        self.named = named
        self.table = _InodeColumns()
        self.references: dict[bytes, int] = {}  # digest -> extents that name it
        self._home = 0  # the id of lost+found, once an inode needs it
        # For the last directories that `path` has read: the name of each child, by its inode number.
        self._names: dict[int, dict[int, bytes]] = {}

    @property
    def inodes(self) -> int:
        return len(self.table.ids)

    def problems(self) -> Iterator[Problem]:
        has_unknown = False
        last_id = self._stored_integer(layout.COUNTER_KEY)
        for key, record in self._rows(layout.INODE_PREFIX):
            if len(record.value) < layout.INODE.size or record.value[80] != layout.FORMAT:
                yield Problem(repr(key), "the inode has an unknown format", None)
                has_unknown = True
                continue
            ino = int.from_bytes(key[3:11], "big")
            self.table.add(ino, layout.unpack_inode(record.value).mode >> 12)
            if layout.delegation_id_of(record.value) > max(last_id, 0):
                yield Problem(f"inode {ino}", "is marked for a future delegation", [ids.write(ino, 0)])
        if has_unknown:
            return  # the names and extents of such an inode would look stray, and a repair would delete them
        if not self.inodes and not any(True for _ in self._rows(layout.DIRENT_PREFIX)):
            return  # a store without a file system
        if self.table.find(layout.ROOT) < 0:
            yield Problem("/", "the root directory is missing", None)
            return
        yield from self._entries()
        yield from self._reachable()
        yield from self._extents()
        yield from self._counts()
        yield from self._attributes()
        yield from self._others()
        yield from self._chunks()
        yield from self._grants()
        yield from self._totals()
        for ino, text, repair in check.faults(self.state, self._named_in):
            yield Problem(self.path(ino), text, repair)

    def _rows(self, prefix: bytes) -> Iterator[tuple[bytes, Record]]:
        return self.state.scan(prefix, prefix_end(prefix))

    def _inode(self, ino: int) -> Inode:
        record = self.state.get(inode_key(ino))
        assert record is not None, "the state stands still"
        return layout.unpack_inode(record.value)

    def _named_in(self, ino: int) -> int:
        return self.table.parents[self.table.find(ino)]

    def _has_item(self, ino: int) -> bool:
        """Whether the trash has an item for this inode."""
        return next(self.state.scan(*trash_rows.span(ino)), None) is not None

    # --- names ---

    def _entries(self) -> Iterator[Problem]:
        table = self.table
        parent = 0
        parent_row = -1
        for key, record in self._rows(layout.DIRENT_PREFIX):
            ino = int.from_bytes(key[3:11], "big")
            if ino != parent:
                parent = ino
                parent_row = table.find(ino)
            if parent_row < 0 or table.kinds[parent_row] != DIRECTORY:
                text = f"entry in inode {parent}, which is not a directory"
                yield Problem(self._entry(key), text, [delete(key)])
                continue
            if len(record.value) != layout.DIRENT.size:
                yield Problem(self._entry(key), "the entry has an unknown format", None)
                continue
            child, kind = layout.DIRENT.unpack(record.value)
            child_row = table.find(child)
            if child_row < 0:
                yield Problem(
                    self._entry(key), f"refers to inode {child}, which does not exist", [delete(key)]
                )
                continue
            table.entries[parent_row] += 1
            table.names[child_row] += 1
            table.parents[child_row] = parent
            inode_kind = table.kinds[child_row]
            if inode_kind != kind:
                repair = [put(key, layout.DIRENT.pack(child, inode_kind))]
                yield Problem(self._entry(key), "the entry's type differs from the inode's", repair)
            if inode_kind == DIRECTORY:
                table.directories[parent_row] += 1
                yield from self._directory(key, parent, child, child_row)

    def _directory(self, key: bytes, parent: int, child: int, child_row: int) -> Iterator[Problem]:
        if self.table.names[child_row] > 1:
            yield Problem(self._entry(key), "a directory with a second name", None)
            return
        recorded = self._inode(child).parent
        if recorded != parent:
            repair = [merge(inode_key(child), patch(layout.PARENT, pack_u64(parent)[::-1]))]
            yield Problem(self._entry(key), f"its parent is recorded as {recorded}", repair)

    def _reachable(self) -> Iterator[Problem]:
        """Checks that every inode has a name and that every chain of parents ends at the root."""
        table = self.table
        orphans = {int.from_bytes(key[3:11], "big") for key, _ in self._rows(layout.ORPHAN_PREFIX)}
        for gone in sorted(orphan for orphan in orphans if table.find(orphan) < 0):
            yield Problem(f"orphan {gone}", "its inode does not exist", [delete(orphan_key(gone))])
        ends = bytearray(self.inodes)
        ends[table.find(layout.ROOT)] = ROOTED
        for row, ino in enumerate(table.ids):
            if ino == layout.ROOT or ino in orphans:
                continue
            if not table.names[row]:
                if self._inode(ino).flags & layout.IN_TRASH and self._has_item(ino):
                    continue
                yield Problem(f"inode {ino}", "has no name", self._adopt(ino, table.kinds[row]))
            elif self._end(row, ends) == UNROOTED:
                yield Problem(f"inode {ino}", "is in a loop of directories", None)

    def _end(self, row: int, ends: bytearray) -> int:
        """Returns where an inode's chain of parents ends, and caches that in `ends` for each inode on it."""
        table = self.table
        chain = []
        while row >= 0 and ends[row] == UNKNOWN and table.names[row]:
            ends[row] = UNROOTED  # for now: if the chain comes back here, it is a loop
            chain.append(row)
            row = table.find(table.parents[row])
        end = DETACHED if row < 0 or ends[row] == UNKNOWN else ends[row]
        for at in chain:
            ends[at] = end
        return end

    def _adopt(self, ino: int, kind: int) -> list[Operation]:
        """Returns the operations that link a nameless inode into /lost+found, creating that if necessary."""
        operations: list[Operation] = []
        if not self._home:
            self._home, operations = self._lost_and_found()
        home = self._home
        edits = [add(layout.ENTRIES, 1)]
        if kind == DIRECTORY:
            edits.append(add(layout.NLINK, 1))
            operations.append(merge(inode_key(ino), patch(layout.PARENT, pack_u64(home)[::-1])))
        else:
            operations.append(merge(inode_key(ino), patch(layout.NLINK, layout.I64(1))))
        name = b"#%d" % ino
        return [
            *operations,
            put(dirent_key(home, name), layout.DIRENT.pack(ino, kind)),
            merge(inode_key(home), *edits),
        ]

    def _lost_and_found(self) -> tuple[int, list[Operation]]:
        """Returns the inode number of /lost+found, and the operations that create it if it is missing. If a
        file has that name, lost+found.1 is used, and so on.
        """
        key = dirent_key(layout.ROOT, LOST_AND_FOUND)
        tried = 0
        while (record := self.state.get(key)) is not None:
            row = self.table.find(int.from_bytes(record.value[:8], "little"))
            if row >= 0 and self.table.kinds[row] == DIRECTORY:
                return self.table.ids[row], []
            tried += 1
            key = dirent_key(layout.ROOT, b"%s.%d" % (LOST_AND_FOUND, tried))
        # A new id, because the directory of an earlier repair may exist under another name.
        home = max(self._stored_integer(layout.COUNTER_KEY), self.table.ids[-1], layout.FIRST_ID) + 1
        fields = (2, 0, 0, 0, 0, 0, 0, 0o40700, 0, 0, 0, layout.ROOT, layout.FORMAT, 0)
        return home, [
            _set(layout.COUNTER_KEY, home),
            put(key, layout.DIRENT.pack(home, DIRECTORY)),
            put(inode_key(home), layout.INODE.pack(*fields)),
            merge(inode_key(layout.ROOT), add(layout.ENTRIES, 1), add(layout.NLINK, 1)),
            merge(layout.USAGE_KEY, add(0, 1)),
        ]

    # --- bytes ---

    def _extents(self) -> Iterator[Problem]:
        table = self.table
        last_ino = 0
        row = -1
        end = 0
        size = 0
        for key, record in self._rows(layout.EXTENT_PREFIX):
            ino = int.from_bytes(key[3:11], "big")
            if ino != last_ino:
                last_ino = ino
                row = table.find(ino)
                end = 0
                size = self._inode(ino).size if row >= 0 else 0
            if row < 0:
                yield Problem(f"inode {ino}", "bytes of an inode that does not exist", [delete(key)])
                continue
            try:
                extent = layout.unpack_extent(key, record.value)
            except struct.error, IndexError:
                yield Problem(self.path(ino), f"an extent has an unknown format: {key.hex()}", None)
                continue
            if extent.offset < end:
                yield Problem(self.path(ino), f"extents overlap at {extent.offset}", None)
            end = extent.offset + extent.length
            if end > size:
                text = f"extent {extent.offset}+{extent.length} beyond size {size}"
                repair = [merge(inode_key(ino), patch(layout.SIZE, layout.I64(end)))]
                yield Problem(self.path(ino), text, repair)
            table.bytes[row] += extent.length
            if extent.data is None:
                yield from self._named(ino, extent)

    def _named(self, ino: int, extent: Extent) -> Iterator[Problem]:
        digest = extent.digest
        self.references[digest] = self.references.get(digest, 0) + 1
        if self.has_chunk is not None and not self.has_chunk(digest):
            text = f"bytes {extent.offset}+{extent.length} are lost: no blob {digest.hex()}"
            yield Problem(self.path(ino), text, None)

    def _counts(self) -> Iterator[Problem]:
        table = self.table
        for key, record in self._rows(layout.INODE_PREFIX):
            ino = int.from_bytes(key[3:11], "big")
            row = table.find(ino)
            # An inode without a name gets its counts with its new name.
            if row < 0 or (ino != layout.ROOT and not table.names[row]):
                continue
            inode = layout.unpack_inode(record.value)
            if inode.flags & layout.IN_TRASH:
                repair = [trash_rows.set_flags(ino, inode.flags & ~layout.IN_TRASH)]
                yield Problem(self.path(ino), "has a name, but is flagged as in the trash", repair)
            if table.kinds[row] == DIRECTORY:
                counts = [("nlink", inode.nlink, 2 + table.directories[row], layout.NLINK)]
                counts.append(("entries", inode.entries, table.entries[row], layout.ENTRIES))
            else:
                counts = [("allocated", inode.allocated, table.bytes[row], layout.ALLOCATED)]
                counts.append(("nlink", inode.nlink, table.names[row], layout.NLINK))
            for what, stored_count, expected, field in counts:
                if stored_count != expected:
                    repair = [merge(key, patch(field, layout.I64(expected)))]
                    yield Problem(self.path(ino), f"{what} is {stored_count}, should be {expected}", repair)

    def _attributes(self) -> Iterator[Problem]:
        last_ino = 0
        flags = 0
        for key, _ in self._rows(layout.XATTR_PREFIX):
            ino = int.from_bytes(key[3:11], "big")
            if self.table.find(ino) < 0:
                if not self._has_item(ino):  # a directory in the trash keeps them
                    text = "attribute of an inode that does not exist"
                    yield Problem(f"inode {ino}", text, [delete(key)])
                continue
            if ino != last_ino:
                last_ino = ino
                flags = self._inode(ino).flags
            if not flags & layout.HAS_XATTRS:
                repair = [merge(inode_key(ino), patch(layout.FLAGS, bytes([flags | layout.HAS_XATTRS])))]
                yield Problem(self.path(ino), "has hidden extended attributes", repair)

    def _others(self) -> Iterator[Problem]:
        """Counts the chunk references in the rows of other trees, and reports missing chunks."""
        for prefix, chunks_of in self.named.items():
            for key, record in self._rows(prefix):
                for digest in chunks_of(key, record):
                    self.references[digest] = self.references.get(digest, 0) + 1
                    if self.has_chunk is not None and not self.has_chunk(digest):
                        yield Problem(_text(key), f"bytes are lost: no blob {digest.hex()}", None)

    def _chunks(self) -> Iterator[Problem]:
        counted = 0
        for key, record in self._rows(CHUNK_PREFIX):
            stored_count = int.from_bytes(record.value[:8], "little", signed=True)
            expected = self.references.get(key[3:], 0)
            if expected > 0:
                counted += 1
            if stored_count != expected:
                text = f"counted {stored_count} times, named {expected} times"
                repair = merge(key, patch(0, layout.I64(expected)))  # the chunk's location follows the count
                yield Problem(f"blob {key[3:].hex()}", text, [repair])
        if counted == len(self.references):
            return
        for digest, expected in self.references.items():
            key = CHUNK_PREFIX + digest
            if self.state.get(key) is None:
                yield Problem(
                    f"blob {digest.hex()}", f"not counted, named {expected} times", [_set(key, expected)]
                )

    def _grants(self) -> Iterator[Problem]:
        """Checks that each grant has the lease of its holder's writer epoch, by which it is revoked."""
        for key, record in self._rows(layout.GRANT_PREFIX):
            is_whole = len(record.value) >= grants.ROW.size
            writer = writers.find(self.state, grants.unpack(key, record).holder) if is_whole else None
            if writer is None or writer.lease != record.lease:
                yield Problem(f"grant {int.from_bytes(key[3:], 'big')}", "has no holder", [delete(key)])

    def _totals(self) -> Iterator[Problem]:
        usage = self._stored_integer(layout.USAGE_KEY)
        if usage != self.inodes:
            makes_lost_and_found = self._home > self.table.ids[-1]  # an earlier repair adds that inode
            repair = [_set(layout.USAGE_KEY, self.inodes + (1 if makes_lost_and_found else 0))]
            yield Problem("usage", f"{usage} inodes counted, {self.inodes} exist", repair)
        greatest = self.table.ids[-1]
        counter = self._stored_integer(layout.COUNTER_KEY)
        if greatest > counter:
            yield Problem(
                "counter",
                f"inode {greatest} is above the last allocated number, {counter}",
                [_set(layout.COUNTER_KEY, max(greatest, self._home))],
            )

    def _stored_integer(self, key: bytes) -> int:
        record = self.state.get(key)
        return 0 if record is None else int.from_bytes(record.value[:8], "little", signed=True)

    # --- words for people ---

    def path(self, identifier: int) -> str:
        """Returns an inode's path for messages, as far up as its parents are known."""
        parts: list[str] = []
        while identifier != layout.ROOT and len(parts) < 4096:
            parent = self._parent(identifier)
            name = self._children(parent).get(identifier) if parent else None
            if name is None:
                parts.append(f"<inode {identifier}>")
                break
            parts.append(_text(name))
            identifier = parent
        return "/" + "/".join(reversed(parts))

    def _entry(self, key: bytes) -> str:
        return f"{self.path(int.from_bytes(key[3:11], 'big')).rstrip('/')}/{_text(key[11:])}"

    def _parent(self, ino: int) -> int:
        row = self.table.find(ino)
        if row < 0:
            return 0
        return self.table.parents[row] or self._inode(ino).parent

    def _children(self, parent: int) -> dict[int, bytes]:
        names = self._names.get(parent)
        if names is None:
            if len(self._names) == NAMES_KEPT:
                del self._names[next(iter(self._names))]
            names = self._names[parent] = {}
            for key, record in self._rows(layout.DIRENT_PREFIX + pack_u64(parent)):
                names[int.from_bytes(record.value[:8], "little")] = key[11:]
        return names


def unreferenced_chunks(state: Scannable, digests: Iterable[bytes]) -> Iterator[bytes]:
    """Yields the digests that have no reference count row.

    A crash between storing a chunk and referencing it leaves such chunks.
    """
    for digest in digests:
        if state.get(CHUNK_PREFIX + digest) is None:
            yield digest


def _set(key: bytes, value: int) -> Operation:
    return put(key, layout.I64(value))


def _text(name: bytes) -> str:
    return name.decode("utf-8", "backslashreplace")
