"""The Bucket port over S3: runs the requests of `s3.py` in threads, with retries and deadlines.

Retries are not left to botocore, which ignores Retry-After, does not repeat a download that breaks off, and
sleeps where it cannot be cancelled.
"""

import math
import random
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, TypeVar

import trio

from aspenfs import errors
from aspenfs.limits import (
    BUCKET_BYTES_PER_S_MIN,
    BUCKET_PATIENCE_S,
    BUCKET_PUTS_MAX,
    BUCKET_REQUESTS_MAX,
    BUCKET_RETRY_AFTER_S_MAX,
)
from aspenfs.runtime.bucket.logins import Login
from aspenfs.runtime.bucket.port import Address, Listed, Read

if TYPE_CHECKING:
    from aspenfs.runtime.bucket.s3 import S3

T = TypeVar("T")

_FIRST_PAUSE_S: Final = 0.1
_PAUSE_S_MAX: Final = 4.0


class S3Bucket:
    """Does nothing until the first request, which also imports botocore, in its thread.

    Times are those of the system and not trio's, because a command may use a bucket in several runs of trio.
    """

    def __init__(
        self, address: Address, login: Callable[[], Login], *, patience_s: float = BUCKET_PATIENCE_S
    ) -> None:
        """`login` is called in a thread whenever a client is made."""
        self.url = address.url
        self._address, self._login, self._patience_s = address, login, patience_s
        self._client: S3 | None = None
        self._client_made_at = 0.0
        self._making = threading.Lock()
        # Two limits, so that reads never queue behind uploads.
        self._puts = trio.CapacityLimiter(BUCKET_PUTS_MAX)
        self._others = trio.CapacityLimiter(BUCKET_REQUESTS_MAX)
        self._quiet_until = -math.inf  # Retry-After applies to all requests

    async def put(self, name: str, data: bytes | bytearray, *, exclusive: bool = False) -> None:
        check = trio.from_thread.check_cancelled
        held = [data]  # the frames of a failed attempt keep the closure, even when they are cleared
        del data
        try:
            await self._request(lambda s3: s3.put(name, held[0], exclusive, check), self._puts, len(held[0]))
        finally:
            held.clear()

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        return await self._request(lambda s3: s3.get(name, offset, length), self._others, length or 0)

    async def stream(self, name: str, offset: int, length: int, consume: Callable[[Read], T]) -> T:
        return await self._request(lambda s3: s3.stream(name, offset, length, consume), self._others, length)

    async def delete(self, name: str) -> None:
        with suppress(errors.NotFound):
            await self._request(lambda s3: s3.delete(name), self._others)

    async def list(self, prefix: str = "", after: str = "") -> list[Listed]:
        check = trio.from_thread.check_cancelled
        return await self._request(lambda s3: s3.list(prefix, after, check), self._others)

    def close(self) -> None:
        """A later request makes a new client, which reads the credentials again."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    async def _request(self, send: Callable[["S3"], T], limiter: trio.CapacityLimiter, size: int = 0) -> T:
        """No attempt starts after the patience has ended, but one under way gets time for `size` bytes."""
        end, pause_s = time.monotonic() + self._patience_s, _FIRST_PAUSE_S
        cause = "asks for a pause (Retry-After)" if self._quiet_until >= end else "does not answer in time"
        failure = errors.BucketUnavailable(f"{self._address} {cause}; check the store's load and the network")
        start = self._quiet_until
        with trio.move_on_after(self._patience_s + size / BUCKET_BYTES_PER_S_MIN):
            while start < end:
                if (wait_s := start - time.monotonic()) > 0:
                    await trio.sleep(wait_s)
                try:
                    return await trio.to_thread.run_sync(
                        self._attempt, send, limiter=limiter, abandon_on_cancel=True
                    )
                except errors.BucketUnavailable as error:
                    failure = error
                except errors.BucketRefused:
                    # The credentials may have been replaced. A client costs too much CPU for every refusal.
                    if time.monotonic() - self._client_made_at > self._patience_s / 3:
                        self.close()
                    raise
                asked_s = min(failure.retry_after_s, BUCKET_RETRY_AFTER_S_MAX)
                self._quiet_until = max(self._quiet_until, time.monotonic() + asked_s)
                start = self._quiet_until + random.uniform(pause_s / 2, pause_s)
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        raise failure

    def _attempt(self, send: Callable[["S3"], T]) -> T:
        """Runs in a thread."""
        try:
            return send(self._connected())
        except BaseException as error:
            _clear_frames(error)
            raise

    def _connected(self) -> "S3":
        """Runs in a thread."""
        with self._making:
            client = self._client
            if client is None:
                from aspenfs.runtime.bucket.s3 import S3

                client = self._client = S3(self._address, self._login(), self._patience_s / 2)
                self._client_made_at = time.monotonic()
        trio.from_thread.check_cancelled()  # the caller may have given up while the client was made
        return client


def _clear_frames(error: BaseException | None) -> None:
    """The client's errors form cycles with their frames, which would keep the data of every failed upload."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__
