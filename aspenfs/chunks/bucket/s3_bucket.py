"""The Bucket port over S3: runs the requests of `s3_requests.py` in threads, with retries and deadlines.

Retries are not left to botocore, which ignores Retry-After, does not repeat a download that breaks off, and
sleeps where it cannot be cancelled.

A node may evict its only copy of an uploaded chunk, and the default route of a proxy also answers 200. So an
upload needs a proof: a matching CRC32 or MD5 in the answer, or else bytes that are read back.

A deletion needs no proof: an object that stays has no row, and the search for orphan objects finds it.
"""

import math
import random
import threading
import time
import traceback
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from aspenfs import errors
from aspenfs.chunks.bucket.logins import Login
from aspenfs.chunks.bucket.port import BucketAddress, ListedObject, LockRule, ObjectVersion, Read, Rename
from aspenfs.limits import (
    BUCKET_PUTS_MAX,
    BUCKET_REQUESTS_MAX,
    BUCKET_RETRY_AFTER_S_MAX,
    BUCKET_RETRY_WINDOW_S,
    KIB,
)

if TYPE_CHECKING:
    from aspenfs.chunks.bucket.s3_requests import S3Requests

_VersionsPage = tuple[Sequence[ObjectVersion], Mapping[str, str]]

_FIRST_PAUSE_S: Final = 0.1
_PAUSE_S_MAX: Final = 4.0
_BYTES_PER_S_MIN: Final = KIB  # ends a transfer that only trickles; the connection ends one that stalls


class _Transfer:
    """The deadline of a request, which is extended when an attempt begins to transfer its `size` bytes."""

    def __init__(self, size: int, retry_window_s: float) -> None:
        self.scope = trio.move_on_after(retry_window_s)
        self.has_begun = False  # in the latest attempt
        self.failures = 0
        self._allowed_s = retry_window_s + size / _BYTES_PER_S_MIN
        self._token = trio.lowlevel.current_trio_token()

    def advance(self) -> None:
        """Reports progress from the attempt's thread. Raises there if the caller has been cancelled."""
        trio.from_thread.check_cancelled()
        if not self.has_begun:
            self.has_begun = True
            self._token.run_sync_soon(self._extend)

    def _extend(self) -> None:
        if self.has_begun:
            self.scope.deadline = trio.current_time() + self._allowed_s


class S3Bucket:
    """A Bucket on an S3 server. It connects, and imports botocore, in the thread of its first request.

    It uses the system's clock rather than trio's, because a command may use a bucket in several runs of trio.
    """

    def __init__(
        self,
        address: BucketAddress,
        login: Callable[[], Login],
        *,
        retry_window_s: float = BUCKET_RETRY_WINDOW_S,
        awaits_role: bool = False,
    ) -> None:
        """`login` is called in a thread for each new client. `S3Requests` describes `awaits_role`."""
        self.url = address.url
        self._address = address
        self._login = login
        self._retry_window_s = retry_window_s
        self._awaits_role = awaits_role
        self._uploads: set[_Transfer] = set()
        self._client: S3Requests | None = None
        self._client_made_at = 0.0
        self._making = threading.Lock()
        # Two limits, so that reads never queue behind uploads.
        self._puts = trio.CapacityLimiter(BUCKET_PUTS_MAX)
        self._others = trio.CapacityLimiter(BUCKET_REQUESTS_MAX)
        self._quiet_until = -math.inf  # Retry-After applies to all requests
        self.has_conditional_writes = True  # until the store has refused one

    @property
    def is_sending(self) -> bool:
        return any(upload.has_begun and not upload.failures for upload in self._uploads)

    async def put(
        self, name: str, data: bytes | bytearray, *, exclusive: bool = False, rename: Rename | None = None
    ) -> None:
        upload = _Transfer(len(data), self._retry_window_s)
        # The error of a failed attempt may keep `send` alive, so the data lies in a list that can be emptied.
        held = [data]
        del data
        is_retry = False

        def send(s3: S3Requests) -> None:
            nonlocal name, is_retry
            if is_retry and rename is not None:
                name, held[0] = rename(held[0])
            is_retry = True
            if exclusive and self.has_conditional_writes:
                try:
                    return s3.put(name, held[0], True, upload.advance)
                except errors.NotSupported:
                    self.has_conditional_writes = False
            if exclusive:
                s3.require_absent(name)
            return s3.put(name, held[0], False, upload.advance)

        self._uploads.add(upload)
        try:
            await self._request(send, self._puts, upload)
        finally:
            self._uploads.remove(upload)
            held.clear()

    async def get(self, name: str, offset: int = 0, length: int | None = None) -> bytes:
        download = _Transfer(length or 0, self._retry_window_s)
        return await self._request(
            lambda s3: s3.get(name, offset, length, download.advance), self._others, download
        )

    async def stream[T](self, name: str, offset: int, length: int, consume: Callable[[Read], T]) -> T:
        download = _Transfer(length, self._retry_window_s)
        return await self._request(
            lambda s3: s3.stream(name, offset, length, consume, download.advance), self._others, download
        )

    async def delete(self, name: str) -> None:
        with suppress(errors.NotFound):
            await self._request(lambda s3: s3.delete(name), self._others)

    async def list(self, prefix: str = "", after: str = "") -> list[ListedObject]:
        check = trio.from_thread.check_cancelled
        return await self._request(lambda s3: s3.list(prefix, after, check), self._others)

    async def get_version(self, name: str, version_id: str, bytes_max: int) -> bytes:
        """Reads one version of an object, or the current one for "". Raises NotFound, or TooLarge.

        Unlike `get`, it returns even an empty object or a web page, so the caller must verify the bytes.
        """
        download = _Transfer(bytes_max, self._retry_window_s)
        return await self._request(
            lambda s3: s3.get_version(name, version_id, bytes_max, download.advance), self._others, download
        )

    async def versions(
        self, prefix: str, until: Callable[[ObjectVersion], bool] = lambda version: False
    ) -> Sequence[ObjectVersion]:
        """Returns all versions and delete markers of the names that begin with `prefix`, in any order.

        It ends with the first page that has a version for which `until` holds. Raises NotSupported if the
        store has no such listing.
        """

        def page_at(marker: Mapping[str, str], s3: S3Requests) -> _VersionsPage:
            return s3.versions(prefix, marker)

        versions: list[ObjectVersion] = []
        marker: Mapping[str, str] = {}
        while True:
            page, marker = await self._request(partial(page_at, marker), self._others)
            versions += page
            if not marker or any(map(until, page)):
                return versions

    async def lock_rule(self) -> LockRule | None:
        """Returns the bucket's default retention, or None if it locks no new object.

        Raises NotSupported if the store has no Object Lock.
        """
        return await self._request(lambda s3: s3.lock_rule(), self._others)

    def close(self) -> None:
        """Closes the client. A later request creates a new one, which reads the credentials again."""
        client, self._client = self._client, None
        if client is not None:
            client.close()

    async def _request[T](
        self,
        send: Callable[[S3Requests], T],
        limiter: trio.CapacityLimiter,
        transfer: _Transfer | None = None,
    ) -> T:
        """Runs `send` in a thread, and retries transient failures with backoff.

        No attempt starts after `retry_window_s`, but one that is transferring bytes continues.
        """
        transfer = transfer or _Transfer(0, self._retry_window_s)
        end = time.monotonic() + self._retry_window_s
        pause_s = _FIRST_PAUSE_S
        cause = (
            "is throttling requests (Retry-After)" if self._quiet_until >= end else "does not answer in time"
        )
        failure = errors.BucketUnavailable(f"{self._address} {cause}; check the store's load and the network")
        start = self._quiet_until
        with transfer.scope:
            while start < end:
                if (wait_s := start - time.monotonic()) > 0:
                    await trio.sleep(wait_s)
                try:
                    return await trio.to_thread.run_sync(
                        self._attempt, send, limiter=limiter, abandon_on_cancel=True
                    )
                except errors.BucketUnavailable as error:
                    failure = error
                if transfer.has_begun and not transfer.failures:
                    # The first attempt may have transferred for longer than the window, so that begins anew.
                    end = time.monotonic() + self._retry_window_s
                transfer.has_begun = False
                transfer.failures += 1
                transfer.scope.deadline = trio.current_time() + end - time.monotonic()
                asked_s = min(failure.retry_after_s, BUCKET_RETRY_AFTER_S_MAX)
                self._quiet_until = max(self._quiet_until, time.monotonic() + asked_s)
                start = self._quiet_until + random.uniform(pause_s / 2, pause_s)
                pause_s = min(2 * pause_s, _PAUSE_S_MAX)
        raise failure

    def _attempt[T](self, send: Callable[[S3Requests], T]) -> T:
        """Makes one attempt, in a worker thread. After an error it clears the frames, which hold the data."""
        try:
            return self._send(send)
        except BaseException as error:
            _clear_frames(error)
            raise

    def _send[T](self, send: Callable[[S3Requests], T]) -> T:
        """Sends a request. If it is refused and the credentials have changed since, sends it once more."""
        client = self._connected()
        used = client.credentials()
        try:
            return send(client)
        except errors.BucketRefused:
            if time.monotonic() - self._client_made_at > self._retry_window_s / 3:  # a client costs much CPU
                client.is_spent = True
            client = self._connected()
            if client.credentials() == used:
                raise
        return send(client)

    def _connected(self) -> S3Requests:
        """Returns the client, creating a new one if needed. Runs in a worker thread."""
        with self._making:
            client = self._client
            if client is None or client.is_spent:
                from aspenfs.chunks.bucket.s3_requests import S3Requests

                trio.from_thread.check_cancelled()  # threads queue here behind a slow supplier of credentials
                self.close()
                client = S3Requests(
                    self._address, self._login(), self._retry_window_s / 2, awaits_role=self._awaits_role
                )
                self._client = client
                self._client_made_at = time.monotonic()
        trio.from_thread.check_cancelled()  # the caller may have given up while the client was made
        return client


def _clear_frames(error: BaseException | None) -> None:
    """Clears the frames of an error and its causes, whose reference cycles would keep failed uploads."""
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__
