"""The ledger: what a daemon's successor must know in order to go on serving the same mount.

After a crash the kernel goes on with a READ of handle 5, and the successor must know which file that is.
It is a log in memory that outlives the daemon (docs/dev/design/takeover.md). It holds the kernel's lookup
counts, and named *tables*: dictionaries that log each change, and that a successor finds as they were left.
Record a change before the reply that depends on it. Never record a secret. `records.py` has the schema.

The memory has four words, the tables of `kernel/answers.py`, and then two halves. One half has the log, a
sequence of msgpack arrays. When the log has grown, its content is written to the other half, and a single
store to the word END switches over. A large ledger is written in steps, a little with each new record.
"""

from array import array
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, Final, Protocol, override

import msgpack

from aspenfs.vfs.records import HandleRecord, decode, decode_items

FORMAT: Final = 1  # this version covers the ledger with all its tables, the slots, and the keeper's messages
HANDLES: Final = "handles"  # the table of open files, whose new keys count only with their reply
# The table of refused threads, whose new keys also count only with their reply.
REFUSED: Final = "paths.refused"
WORDS_BYTES: Final = 1 << 16  # this is a multiple of every page size
_ANSWERS_AT: Final = 4096
GROWTH_BYTES_MIN: Final = 1 << 18  # the log grows by at least this much between two compactions
_FIRST_STEP_BYTES: Final = 1 << 16  # a compaction begins with this much, so most need no second step
_COPIED_PER_BYTE: Final = 8  # a compaction copies this many bytes for each that is appended meanwhile
_PIECE_ITEMS: Final = 256
_WARM_BYTES: Final = 1 << 20  # this much of each half stays in memory, which saves page faults

# These are the four words at the start of the memory. `fuse/tap.c` writes all but the first.
_END = 0  # the log ends here
_REPLIED = 1  # it ended here at the last reply that was sent
_REPLYING = 2  # it ended here at the reply that is being sent
_REQUEST = 3  # that reply answers this request
# These are the kinds of records. Each comment has the items that follow the kind.
_LOOKUP = 0  # inode
_FORGET = 1  # inode, count
_PUT = 2  # table, key, value
_DELETE = 3  # table, key
_ALL_COUNTS = 4  # an array of inodes, an array of their counts
_ALL_ITEMS = 5  # table, all its items
_put = dict.__setitem__
_pop = dict.pop


class Tables(Protocol):
    def __call__(self, name: str, decode: Callable[[Any], Any] | None = None) -> dict[Any, Any]:
        """Returns the table `name`, with the items that the previous daemon left in it.

        Keys and values are numbers, bytes, text, None, and tuples of those. A NamedTuple that is not in
        `records.py` comes back as a plain one, which `decode` converts. A change in place is not recorded.
        """


def plain_table(name: str, decode: Callable[[Any], Any] | None = None) -> dict[Any, Any]:
    """Implements `Tables` for a mount without a keeper."""
    return {}


class LoggedTable(dict[Any, Any]):
    """A dictionary that logs its changes. Reading it costs nothing extra.

    The record of an item has its kind, the table's name, the key, and the value unless it was deleted.
    """

    __slots__ = ("_append", "_name")

    def __init__(self, name: str, append: Callable[[tuple[Any, ...]], None], items: Any = ()) -> None:
        super().__init__(items)
        self._name = name
        self._append = append

    @override
    def __setitem__(self, key: Any, value: Any) -> None:
        dict.__setitem__(self, key, value)
        self._append((_PUT, self._name, key, value))

    @override
    def __delitem__(self, key: Any) -> None:
        dict.__delitem__(self, key)
        self._append((_DELETE, self._name, key))

    @override
    def pop(self, key: Any, *default: Any) -> Any:
        if key not in self:
            return dict.pop(self, key, *default)
        value = dict.pop(self, key)
        self._append((_DELETE, self._name, key))
        return value

    @override
    def popitem(self) -> tuple[Any, Any]:
        key, value = dict.popitem(self)
        self._append((_DELETE, self._name, key))
        return key, value

    @override
    def setdefault(self, key: Any, default: Any = None) -> Any:
        if key not in self:
            self[key] = default
        return self[key]

    @override
    def update(self, items: Mapping[Any, Any] | Iterable[tuple[Any, Any]]) -> None:  # type: ignore[override]
        for key, value in dict(items).items():
            self[key] = value

    @override
    def clear(self) -> None:
        dict.clear(self)
        self._append((_ALL_ITEMS, self._name, {}))


def _pieces(known: dict[int, int], tables: dict[str, dict[Any, Any]]) -> Iterator[bytes]:
    """Yields a log that has these counts and tables, in pieces of a few items."""
    packer = msgpack.Packer(unicode_errors="surrogateescape")
    inodes = iter(known)
    counts = iter(known.values())
    while piece := array("Q", islice(inodes, _PIECE_ITEMS)):
        yield packer.pack((_ALL_COUNTS, piece.tobytes(), array("Q", islice(counts, len(piece))).tobytes()))
    for name, table in tables.items():
        head = packer.pack_array_header(3) + packer.pack(_ALL_ITEMS) + packer.pack(name)
        yield head + packer.pack_map_header(len(table))
        items = iter(table.items())
        while part := dict(islice(items, _PIECE_ITEMS)):
            yield packer.pack(part).removeprefix(packer.pack_map_header(len(part)))


class Ledger:
    """The ledger of one mount. It belongs to the thread that serves the mount.

    `known` has the lookup counts. Its owner changes it, and then calls `looked_up` or `forgot`.
    """

    def __init__(
        self, memory: memoryview, is_waiting: Callable[[int], bool], discard: Callable[[int, int], None]
    ) -> None:
        """Reads what is in `memory`, which is all zeros for a mount's first daemon.

        `is_waiting(request)` returns whether the kernel still waits for a reply. `discard(start, length)`
        gives a part of the memory back to the system.
        """
        self._memory = memory
        self._discard = discard
        self.is_waiting = is_waiting
        self.answers = memory[_ANSWERS_AT:WORDS_BYTES]
        self._words = memory[: 8 * 6].cast("Q")
        self._second = WORDS_BYTES + (len(memory) - WORDS_BYTES) // 2  # the second half begins here
        self._pack = msgpack.Packer(unicode_errors="surrogateescape").pack
        self._end = self._words[_END] or WORDS_BYTES
        self._limit = 0  # a compaction begins when the log grows beyond this offset
        self._compaction: Iterator[int] | None = None
        self._due_bytes = 0  # the compaction is behind by this much
        self.known: dict[int, int] = {}  # this is `MountInodes.known`
        # Maps a name to its table, which is inherited or made at its first use. None is ever removed.
        self._tables: dict[str, LoggedTable] = {}
        # Maps each handle that `_read` has dropped for lack of a reply to its record, until `keep_handles`.
        self._unreplied: dict[int, Any] = {}
        # If the kernel still waits for the reply that was being sent, that has not arrived.
        self._read(self._words[_REPLIED if is_waiting(self._words[_REQUEST]) else _REPLYING])
        self._handles = self.table(HANDLES)
        self.compact()  # the new log lacks the records that `_read` has dropped

    def table(self, name: str, decode: Callable[[Any], Any] | None = None) -> dict[Any, Any]:
        """Implements `Tables`. Only the first call for a name may have `decode`."""
        table = self._tables.get(name)
        if table is None:
            table = self._tables[name] = LoggedTable(name, self._append)
        elif decode is not None:
            dict.update(table, {key: decode(value) for key, value in table.items()})
        return table

    def mark_replied(self) -> None:
        """Makes all records count as after a reply. It is for those whose reply the tap has sent already."""
        self._words[_REPLYING] = self._words[_REPLIED] = self._end

    def looked_up(self, inode: int) -> None:
        self._append((_LOOKUP, inode))

    def forgot(self, inode: int, count: int) -> None:
        self._append((_FORGET, inode, count))

    # `opened` and `released` do what any table does, with fewer calls: every open and close passes here.

    def opened(self, handle: int, record: HandleRecord) -> None:
        """Puts a new item into the table HANDLES."""
        _put(self._handles, handle, record)
        self._append((_PUT, HANDLES, handle, record))

    def keep_handles(self, handles: Iterable[int]) -> None:
        """Keeps inherited handles that no reply to the kernel had followed, because they are a client's."""
        for handle in self._unreplied.keys() & handles:
            self.opened(handle, decode(HandleRecord, self._unreplied[handle]))
        self._unreplied.clear()

    def released(self, handle: int) -> None:
        _pop(self._handles, handle, None)
        self._append((_DELETE, HANDLES, handle))

    def _append(self, record: tuple[Any, ...]) -> None:
        data = self._pack(record)
        start = self._end
        end = start + len(data)
        self._memory[start:end] = data
        self._words[_END] = self._end = end
        if end > self._limit:
            self._continue_compaction(len(data) * _COPIED_PER_BYTE)

    def compact(self) -> None:
        """Replaces the log by the present counts and tables, all of which then count as replied."""
        self._compaction = None
        self._continue_compaction(len(self._memory))

    def _continue_compaction(self, due_bytes: int) -> None:
        if self._compaction is None:
            self._compaction = self._compact_in_steps()
            self._due_bytes = _FIRST_STEP_BYTES
        self._due_bytes += due_bytes
        while self._due_bytes > 0:
            if (size := next(self._compaction, None)) is None:
                self._compaction = None
                return
            self._due_bytes -= size

    def _compact_in_steps(self) -> Iterator[int]:
        """Writes the present counts and tables to the other half, and yields the size of each piece. Then it
        adds the records that have come meanwhile, and switches over.
        """
        old = self._start()
        words = self._words
        copied_at = self._end
        end = start = WORDS_BYTES if old == self._second else self._second
        for piece in _pieces(self.known.copy(), {name: table.copy() for name, table in self._tables.items()}):
            self._memory[end : end + len(piece)] = piece
            end += len(piece)
            yield len(piece)
        later = self._memory[copied_at : self._end]
        self._memory[end : end + len(later)] = later
        end += len(later)
        words[_END] = end  # the marks now point outside the log, which `_read` takes for its end
        words[_REPLIED] = words[_REPLYING] = end
        if self._end > old + _WARM_BYTES:
            self._discard(old + _WARM_BYTES, self._end - old - _WARM_BYTES)
        self._end = end
        self._limit = end + max(GROWTH_BYTES_MIN, end - start)

    def _start(self) -> int:
        return self._second if self._end >= self._second else WORDS_BYTES

    def _read(self, replied: int) -> None:
        """Reads the log. Behind `replied`, lookups, new handles and refusals have not reached the kernel."""
        start = self._start()
        middle = replied if start <= replied <= self._end else self._end
        known = self.known
        tables = dict[str, dict[Any, Any]]()
        for part, is_replied in ((slice(start, middle), True), (slice(middle, self._end), False)):
            records = msgpack.Unpacker(
                use_list=False, strict_map_key=False, max_buffer_size=0, unicode_errors="surrogateescape"
            )
            records.feed(self._memory[part])
            for kind, subject, *rest in records:
                if kind == _LOOKUP:
                    if is_replied:
                        known[subject] = known.get(subject, 0) + 1
                elif kind == _FORGET:
                    if (left := known.pop(subject, 0) - rest[0]) > 0:
                        known[subject] = left
                elif kind == _PUT:
                    key, value, *_ = rest
                    table = tables.setdefault(subject, {})
                    needs_reply = subject in (HANDLES, REFUSED) and key not in table
                    if is_replied or not needs_reply:
                        table[key] = value
                    elif subject == HANDLES:
                        self._unreplied[key] = value
                elif kind == _DELETE:
                    if subject == HANDLES:
                        self._unreplied.pop(rest[0], None)
                    tables.get(subject, {}).pop(rest[0], None)
                elif kind == _ALL_COUNTS:
                    known.update(zip(array("Q", subject), array("Q", rest[0]), strict=True))
                else:
                    tables[subject] = rest[0]
        self._tables = {
            name: LoggedTable(name, self._append, decode_items(name, items)) for name, items in tables.items()
        }
