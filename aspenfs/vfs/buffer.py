"""Buffers for files that are written in memory and stored as a whole, at close(2) or rename(2).

If the second of three writes exceeds the limit, storing the other two would pass for the whole text.
A refused write leaves a gap, so a buffer is never stored after one, and refuses further writes until it is
emptied. The exception is a change that begins beyond the size limit while existing content is edited in
place: it leaves the buffer intact. Each tree decides when and where the bytes are stored.
"""

from collections.abc import Callable
from typing import override

from aspenfs import errors
from aspenfs.vfs.tree import OpenFile


class Buffer:
    """The in-memory content of a file, limited to `bytes_max`.

    `too_large` is the error message for exceeding the limit. `reserve(growth)` is called before each change
    of the size, and may raise to refuse it; the growth can be negative.
    """

    def __init__(
        self,
        content: bytes,
        bytes_max: int,
        too_large: str = "",
        reserve: Callable[[int], None] | None = None,
    ) -> None:
        self._content = bytearray(content)
        self._bytes_max = bytes_max
        self._reserve = reserve
        self._too_large = too_large or f"this file can have at most {bytes_max} bytes"
        self._refusal: errors.AspenError | None = None
        self._is_edited_in_place = bool(content)

    def __len__(self) -> int:
        return len(self._content)

    @property
    def is_whole(self) -> bool:
        """Whether the content is complete: no change has been refused since the buffer was last emptied."""
        return self._refusal is None

    def check(self) -> None:
        """Raises the error of the refused change, if there was one."""
        if self._refusal is not None:
            raise self._refusal.with_traceback(None)

    def whole(self) -> bytes:
        """Returns the content to be stored. Raises the error of a refused change, if there was one."""
        self.check()
        return bytes(self._content)

    def whole_for_rename(self) -> bytes:
        """Returns the content to be stored by a rename. Raises NotPermitted after a refused write, whose
        error the renaming process has not seen.
        """
        if not self.is_whole:
            raise errors.NotPermitted("a write to this file has failed: write the file again")
        return self.whole()

    def read(self, offset: int, size: int) -> bytes:
        return bytes(self._content[offset : offset + size])

    def write(self, offset: int, data: bytes) -> None:
        self.check()
        self._set_size(max(len(self), offset + len(data)), offset)
        self._content[offset : offset + len(data)] = data

    def append(self, data: bytes) -> None:
        self.write(len(self), data)

    def resize(self, size: int) -> None:
        """Truncates the content or extends it with zeros. Size 0 also clears an earlier refusal."""
        if size:
            self.check()
        else:
            self._refusal = None
            self._is_edited_in_place = False
        self._set_size(size, size)

    def refuse(self, error: errors.AspenError) -> None:
        """Records that the caller has refused a write for a reason of its own."""
        self._refusal = error

    def _set_size(self, size: int, start: int) -> None:
        """Resizes the content for a change that begins at offset `start`, and records a refusal."""
        growth = size - len(self)
        try:
            if size > self._bytes_max:
                raise errors.TooLarge(self._too_large)
            if self._reserve is not None:
                self._reserve(growth)
        except errors.AspenError as error:
            if start <= self._bytes_max or not self._is_edited_in_place:
                self._refusal = error
            raise
        self._content[size:] = bytes(max(0, growth))


class BufferedFile(OpenFile):
    """An open file over a buffer. A subclass implements `store`, and calls `commit` when it is time."""

    direct_io = True
    keep_cache = False
    needs_flush = True

    def __init__(self, buffer: Buffer, *, is_changed: bool = False) -> None:
        self.buffer = buffer
        self._is_changed = is_changed

    @override
    async def read(self, offset: int, size: int) -> bytes:
        return self.buffer.read(offset, size)

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if self.appends:
            self.buffer.append(data)
        else:
            self.buffer.write(offset, data)
        self._is_changed = True
        if self.appends:
            try:
                await self.check_appended()
            except errors.AspenError as error:
                self.buffer.refuse(error)
                raise
        return len(data)

    async def check_appended(self) -> None:
        """Raises the error of `store` already after an append, if nothing that follows could prevent it. A
        shell reports the error of write(2), but not that of close(2).
        """

    def resize(self, size: int) -> None:
        self.buffer.resize(size)
        self._is_changed = True

    async def store(self, content: bytes) -> None:
        """Makes the bytes permanent. By default they stay in the buffer, where a rename finds them."""

    async def commit(self) -> None:
        """Stores the changes. After a refused write it does nothing: write(2) has reported the error."""
        if self._is_changed and self.buffer.is_whole:
            self._is_changed = False
            await self.store(self.buffer.whole())

    @override
    async def sync(self, data_only: bool) -> None:
        self.buffer.check()
        await self.commit()
