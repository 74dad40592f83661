"""Open files that take a request. A `SubmissionFile` executes it on close; an `ExchangeFile` returns the
response on read.

    exec 3<>encrypt; printf hello >&3; cat <&3

Writing the request advances the file position, so the response starts at the offset where the request ended;
for pread(2) it starts at 0. A write after a response starts the next request. After a refused write, the open
file gives no response.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from aspenfs.vfs.buffer import Buffer
from aspenfs.vfs.tree import OpenFile
from aspenfs.vfs.values.files import DraftFile

REQUEST_BYTES_MAX: Final = 1 << 20


def _new_request() -> Buffer:
    return Buffer(b"", REQUEST_BYTES_MAX, f"a request has {REQUEST_BYTES_MAX} bytes at most")


class SubmissionFile(DraftFile):
    """An open file that passes the written bytes to `submit` at the last close(2), which gets any error."""

    is_request = True

    def __init__(self, submit: Callable[[bytes], Awaitable[None]]) -> None:
        super().__init__(_new_request())
        self._submit = submit

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        return await super().write(len(self.buffer), data)

    async def store(self, content: bytes) -> None:
        self.buffer.resize(0)
        await self._submit(content)

    async def truncate(self, size: int) -> None:
        self.buffer.resize(min(size, len(self.buffer)))
        self._is_changed = bool(self.buffer)

    async def sync(self, data_only: bool) -> None:
        """Only reports an earlier refused write. It does not submit, since more of the request may follow."""
        self.buffer.check()


class ExchangeFile(OpenFile):
    """An open file that passes the written request to `answer` at the first read(2), which returns the result
    or the error.
    """

    direct_io = True
    keep_cache = False
    needs_flush = True  # so that close(2) reports a request that a takeover has lost

    def __init__(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        self._make = answer
        self._request = _new_request()
        self._ends = 0  # where the request ended in the file
        self._answer: bytes | None = None

    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if self._answer is not None:
            self._request.resize(0)
            self._answer = None
        self._request.append(data)
        self._ends = offset + len(data)
        return len(data)

    async def read(self, offset: int, size: int) -> bytes:
        if self._answer is None:
            self._answer = await self._make(self._request.whole())
        start = offset - self._ends if offset >= self._ends else offset
        return self._answer[start : start + size]
