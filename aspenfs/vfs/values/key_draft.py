"""The draft of an open key. Each change of it is in the ledger, so it outlives a crash of the daemon."""

from typing import Any, Final

from aspenfs.limits import VALUE_BYTES_MAX
from aspenfs.vfs.buffer import Buffer
from aspenfs.vfs.values.files import KeyFile

_TOO_LARGE: Final = f"a value has at most {VALUE_BYTES_MAX} bytes"


class KeyDraft:
    """Implements `Draft`. Between drafts, the writes of its file are edits in place.

    `records` is a table of the ledger. By handle and position it has the changes of each draft: an offset and
    bytes, or a size and None; the kernel's request; and the key's mtime while nothing is written.
    """

    def __init__(self, file: KeyFile, records: dict[tuple[int, int], Any]) -> None:
        self._file, self._records = file, records
        self._buffer = Buffer(b"", VALUE_BYTES_MAX, _TOO_LARGE)
        self._count = self._request = 0
        self._since_ns: int | None = None
        while (change := records.get((file.handle, self._count))) is not None:
            self._apply(*change)

    @property
    def draft_size(self) -> int | None:
        return len(self._buffer) if self._count else None

    def begin(self, mtime_ns: int) -> None:
        """Begins an empty draft of a key that has this mtime."""
        self.discard()
        self._change(0, None, mtime_ns)

    async def read(self, offset: int, size: int) -> bytes:
        return self._buffer.read(offset, size)

    async def write(self, offset: int, data: bytes) -> int:
        self._change(offset, bytes(data))
        return len(data)

    async def truncate(self, size: int) -> None:
        self._change(size, None)

    async def commit(self) -> None:
        if self._count:
            self._file.request = self._request  # by which a successor recognises that it is stored
            await self._file.replace(self._buffer.whole(), self._since_ns)
            self.discard()

    def discard(self) -> None:
        for position in range(self._count):  # without the first, a successor ignores the others
            del self._records[self._file.handle, position]
        self._buffer.resize(0)
        self._count = 0

    def _change(self, offset: int, data: bytes | None, since_ns: int | None = None) -> None:
        change = offset, data, self._file.request, since_ns
        self._apply(*change)
        self._records[self._file.handle, self._count - 1] = change

    def _apply(self, offset: int, data: bytes | None, request: int, since_ns: int | None) -> None:
        if data is None:
            self._buffer.resize(offset)
        else:
            self._buffer.write(offset, data)
        self._count, self._request, self._since_ns = self._count + 1, request, since_ns
