"""Open files that take a request. A `SubmissionFile` executes it on close; an `ExchangeFile` returns the
response on read.

    exec 3<>encrypt; printf hello >&3; cat <&3

Writing the request advances the file position, so the response starts at the offset where the request ended;
for pread(2) it starts at 0. A write after a response starts the next request. After a refused write, the open
file gives no response.

Both outlast a restart: the successor opens the path again for the same user when it executes the request.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final, override

from aspenfs import errors
from aspenfs.vfs.buffer import Buffer
from aspenfs.vfs.tree import OpenFile
from aspenfs.vfs.values.files import DraftFile

REQUEST_BYTES_MAX: Final = 1 << 20


def _new_request() -> Buffer:
    return Buffer(b"", REQUEST_BYTES_MAX, f"the request is too large: the limit is {REQUEST_BYTES_MAX} bytes")


class RequestFile(OpenFile):
    execute: Callable[[bytes], Awaitable[Any]]
    opener: tuple[Any, ...] = ()  # what the tree needs to open it again


class SubmissionFile(DraftFile, RequestFile):
    """An open file that passes the written bytes to `submit` at the last close(2), which gets any error.

    `check_start` gets the bytes so far after each append, and may refuse them.
    """

    is_request = True

    def __init__(
        self,
        submit: Callable[[bytes], Awaitable[None]],
        check_start: Callable[[bytes], None] = lambda _: None,
    ) -> None:
        super().__init__(_new_request())
        self.execute = submit
        self._check_start = check_start

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        return await super().write(len(self.buffer), data)

    @override
    async def check_appended(self) -> None:
        self._check_start(self.buffer.whole())

    @override
    async def store(self, content: bytes) -> None:
        self.buffer.resize(0)
        await self.execute(content)

    @override
    async def truncate(self, size: int) -> None:
        self.buffer.resize(min(size, len(self.buffer)))
        self._is_changed = bool(self.buffer)

    @override
    async def sync(self, data_only: bool) -> None:
        """Only reports an earlier refused write. It does not submit, since more of the request may follow."""
        self.buffer.check()

    @override
    def describe_privately(self) -> dict[str, Any] | None:
        if not self.buffer.is_whole or self._is_changed != bool(self.buffer):  # refused, dropped or cancelled
            return None
        return {"opener": self.opener, "request": self.buffer.whole()}

    def resume(self, description: dict[str, Any]) -> None:
        self.buffer.append(description["request"])
        self._is_changed = bool(self.buffer)


class ExchangeFile(RequestFile):
    """An open file that passes the written request to `answer` at the first read(2), which returns the result
    or the error.
    """

    direct_io = is_generated = True
    keep_cache = False
    needs_flush = True  # so that close(2) reports a request that a takeover has lost

    def __init__(self, answer: Callable[[bytes], Awaitable[bytes]]) -> None:
        self.execute = answer
        self._request = _new_request()
        self._ends = 0  # where the request ended in the file
        self._answer: bytes | None = None

    @override
    async def write(
        self, offset: int, data: bytes, mapped: bool | None = None, unprivileged: bool | None = None
    ) -> int:
        if self._answer is not None:
            self._request.resize(0)
            self._answer = None
        self._request.append(data)
        self._ends = offset + len(data)
        return len(data)

    @override
    async def read(self, offset: int, size: int) -> bytes:
        if self._answer is None:
            self._answer = await self.execute(self._request.whole())
        start = offset - self._ends if offset >= self._ends else offset
        return self._answer[start : start + size]

    @override
    def describe_privately(self) -> dict[str, Any] | None:
        if not self._request.is_whole:
            return None
        return {"opener": self.opener, "request": self._request.whole(), "answer": (self._ends, self._answer)}

    def resume(self, description: dict[str, Any]) -> None:
        self._request.append(description["request"])
        self._ends, self._answer = description["answer"]


def adopt_request(description: dict[str, Any], reopen: Callable[[], Awaitable[OpenFile]]) -> RequestFile:
    """Returns the open file for a private description by the previous daemon."""

    async def execute(request: bytes) -> Any:
        if not isinstance(opened := await reopen(), RequestFile) or type(opened) is not type(file):
            await opened.release()
            raise errors.Lost("another engine is mounted at the path of this open file now")
        return await opened.execute(request)

    file = ExchangeFile(execute) if "answer" in description else SubmissionFile(execute)
    file.opener = description["opener"]
    file.resume(description)
    return file
