"""The child process of the working member: it compresses, encrypts, uploads, lists and deletes.

Its standard input is a socket to the daemon (`pipe.py`). It serves one target and one set of recipients, and
exits as soon as that socket closes, also after a crash of the daemon.
"""

import os
import socket
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.backup.continuous import pipe
from aspenfs.backup.continuous.pipe import RunProgress
from aspenfs.backup.continuous.rows import RunRecord, settings_from
from aspenfs.backup.continuous.run import BegunRun, ContinuousRuns
from aspenfs.backup.format import BackupHeader
from aspenfs.chunks.bucket import logins
from aspenfs.chunks.bucket.port import BucketAddress
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.control.protocol import decode_error, encode_error

_NICENESS: Final = 10  # the mount's users come first


class _Daemon:
    """The `WorkingMember` at the other end of the socket."""

    def __init__(self, stream: trio.SocketStream, inbox: trio.MemoryReceiveChannel[Any]) -> None:
        self._stream = stream
        self._inbox = inbox
        self.runs: ContinuousRuns | None = None

    async def _request(self, method: str, *arguments: Any) -> Any:
        writer = self.runs.writer if self.runs else None
        progress = writer and RunProgress(writer.stored_bytes, writer.chunks_done, writer.chunks_total)
        # A failed upload cancels its siblings. This answer must not be left over for the next request.
        with trio.CancelScope(shield=True):
            await pipe.send(self._stream, method, arguments, progress, time.process_time())
            kind, value = await self._inbox.receive()
        if kind == "error":
            raise decode_error(value)
        return value

    async def begin(self, stored_generation: int) -> BegunRun:
        header, *others = await self._request("begin", stored_generation)
        return BegunRun(BackupHeader(*header), *others)

    async def block(self, start: bytes) -> tuple[bytes, bytes]:
        content, end = await self._request("block", start)
        return content, end

    async def end_rows(self) -> None:
        await self._request("end_rows")

    async def chunk(self, digest: bytes, ahead: Sequence[bytes]) -> bytes | None:
        content: bytes | None = await self._request("chunk", digest, ahead)
        return content

    async def record(self, changes: dict[str, Any]) -> RunRecord:
        return RunRecord(*await self._request("record", changes))


async def _listen(stream: trio.SocketStream, inbox: trio.MemorySendChannel[Any]) -> None:
    with suppress(EOFError, trio.BrokenResourceError):
        while True:
            await inbox.send(await pipe.receive(stream))
    os._exit(0)  # without waiting for the requests under way: another process may be about to take over


async def _serve(directory: Path) -> None:
    stream = trio.SocketStream(trio.socket.from_stdlib_socket(socket.socket(fileno=sys.stdin.fileno())))
    sender, inbox = trio.open_memory_channel[Any](1)
    daemon = _Daemon(stream, inbox)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_listen, stream, sender)
        async for _, job in inbox:
            if daemon.runs is None:
                settings = settings_from(job["settings"])
                bucket = _open_bucket(directory, settings.address)
                daemon.runs = ContinuousRuns(bucket, settings, job["recipients"])
            failure = None
            try:
                await daemon.runs.run(daemon, RunRecord(*job["last"]), is_requested=job["is_requested"])
            except errors.AspenError as error:
                failure = encode_error(error)
                bucket.close()  # the next run reads the credentials again
            await pipe.send(stream, "ended", [failure], None, 0)


def _open_bucket(directory: Path, address: BucketAddress) -> S3Bucket:
    return S3Bucket(address, lambda: logins.find(directory, address))


if __name__ == "__main__":
    os.nice(_NICENESS)
    with suppress(trio.BrokenResourceError):
        trio.run(_serve, Path(sys.argv[1]))
