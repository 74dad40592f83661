"""Decides which value an open file reads: the one that it has opened, until it begins again.

A reader has direct I/O and its own value. The reader of a key takes the newest value after a lock, and when
it reads offset 0 or its first offset again. It also goes on in a value that begins with its own. Once it has
met the end, it goes on in any *edit*, a version whose ctime equals its mtime.

A database locks one file and reads another, so it must see edits without a lock. Versions with the same
attribute `origin` have no replacement between them. A reader that has ever seeked, or is open for writing,
follows those at each read. With O_RDWR a seek takes the newest value, since another process may have emptied
and refilled the file.
"""

import zlib
from typing import Any, Final

from aspenfs.vfs.records import ReaderRecord, decode, filled
from aspenfs.vfs.values.files import Value

_RECORDED_BYTES_MAX: Final = 4096  # the ledger has only the checksum of a key's value that is larger


class Reader:
    """The value of one open file, and the progress of its present pass over that.

    `content` is None if only the previous daemon had it. `start` is the offset of the pass's first read, or
    -1, and `request` the kernel's number for that read. `is_finished` means that the last byte was read, and
    `has_met_end` that a read has returned nothing. If it `is_loose`, the next read begins a new pass.
    `origin` is that of its `Value`. `position` is where the last read has ended, or -1 after a takeover.
    """

    start = -1
    position = 0
    request = 0
    is_finished = has_met_end = is_loose = uses_pages = False
    _checksum: int | None = None

    def __init__(self, content: bytes | None, size: int, origin: int = 0) -> None:
        self.content = content
        self.size = size
        self.origin = origin

    def begins_again(self, offset: int, request: int) -> bool:
        """Whether a read begins a new pass. A successor may get the first read of a pass a second time."""
        if self.is_loose:
            return True
        is_at_start = not offset or offset == self.start < self.size
        return is_at_start and self.start >= 0 and request != self.request

    def follow(self, newest: Value, *, takes_edits: bool) -> None:
        """Goes on in the newest value of a key, if that continues this one or is an edit of it."""
        content = newest.content
        if content is self.content:
            self.origin = newest.origin
            return
        if self.content is None:
            continues = zlib.crc32(content[: self.size]) == self._checksum
        else:
            continues = content.startswith(self.content)
        is_edit = takes_edits and 0 != newest.origin == self.origin
        if continues or is_edit or (newest.is_edit and self.has_met_end):
            self.origin = newest.origin
            self.content, self.size, self._checksum = content, len(content), None

    def advance(self, offset: int, count: int, request: int) -> bool:
        """Records a read of `count` bytes. Returns whether it has begun or finished the pass."""
        self.position = offset + count
        is_news = False
        if self.start < 0:
            self.start = offset
            self.request = request
            is_news = True
        if not count:
            self.has_met_end = True
        if self.position >= self.size and not self.is_finished:
            self.is_finished = is_news = True
        return is_news

    def describe(self, *, is_key: bool, in_full: bool) -> ReaderRecord:
        """Returns the reader's record for the ledger. For a secret it has only the size of the content."""
        content = self.content if is_key else None
        if content is not None and self.size > _RECORDED_BYTES_MAX and not in_full:
            self._checksum = self._checksum or zlib.crc32(content)
            content = None
        progress = self.start, self.request, self.is_finished, self.is_loose
        return filled(ReaderRecord, (content, self.size, self._checksum, *progress, self.origin))

    @classmethod
    def adopt(cls, description: tuple[Any, ...]) -> Reader:
        left = decode(ReaderRecord, description)
        reader = cls(left.content, left.size, left.origin)
        reader.start = left.start
        reader.position = -1
        reader.request = left.request
        reader._checksum = left.checksum
        reader.is_finished = left.is_finished
        reader.is_loose = left.is_loose
        return reader
