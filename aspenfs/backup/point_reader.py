"""Reads a point of continuous backups from its bucket: as an ordinary archive, or part by part.

As an archive it passes the same verification and restore as a file. `point_state.py` fetches single blocks
instead, for one path. The interface blocks, while a thread fetches and decrypts the following parts.

A part counts only if its content has the digest that the point names. So it does not matter who has stored
it, or when: if the current version is missing or wrong, every other one is tried.
"""

import threading
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, Final

import trio
from blake3 import blake3

from aspenfs import errors
from aspenfs.backup import format as archive
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.format import DIGEST_BYTES, BackupFrameKind, BackupTrailer
from aspenfs.backup.point_catalog import PointChoice, VersionLister, choose, incompleteness, list_points
from aspenfs.backup.verification import is_carried
from aspenfs.chunks.bucket.port import ObjectVersion
from aspenfs.chunks.bucket.s3_bucket import S3Bucket
from aspenfs.chunks.core.rows import CHUNK_PREFIX
from aspenfs.crypto.age.file import AgeIdentity
from aspenfs.limits import BUCKET_REQUESTS_MAX, MIB
from aspenfs.state_machine import rows

_PARTS_AHEAD: Final = 2 * BUCKET_REQUESTS_MAX  # requested or held in memory at once
_SEALING_BYTES_MAX: Final = MIB  # what zstd and age add to a content
_OUTAGE_S_MAX: Final = 600  # a restore of hours does not begin again for a shorter outage of the store
_OUTAGE_PAUSE_S: Final = 1.0
_OTHER_POINT: Final = (
    "`aspen backup points` lists the restore points, and --at or --stored-before chooses another"
)
REPAIR: Final = (
    "if the cluster still runs, delete each damaged object from the bucket, and then run "
    "`aspen backup continuous --run`, which uploads it again"
)


class _BackgroundLoop:
    """A trio loop in a thread of its own, which runs coroutines for a blocking caller until `close`."""

    def __init__(self) -> None:
        started: Future[tuple[trio.lowlevel.TrioToken, trio.Nursery]] = Future()

        async def serve() -> None:
            async with trio.open_nursery() as nursery:
                started.set_result((trio.lowlevel.current_trio_token(), nursery))
                await trio.sleep_forever()

        self._thread = threading.Thread(target=trio.run, args=(serve,), name="backup-parts", daemon=True)
        self._thread.start()
        self._token, self._nursery = started.result()

    def start[T](self, function: Callable[..., Awaitable[T]], *arguments: Any) -> Future[T]:
        future: Future[T] = Future()

        async def run() -> None:
            try:
                future.set_result(await function(*arguments))
            except Exception as error:  # `result` raises it in the caller's thread
                future.set_exception(error)

        self._token.run_sync_soon(self._nursery.start_soon, run)
        return future

    def close(self) -> None:
        self._token.run_sync_soon(self._nursery.cancel_scope.cancel)
        self._thread.join()


@contextmanager
def open_point(
    bucket: S3Bucket, identities: Sequence[AgeIdentity], choice: PointChoice, warn: Callable[[str], object]
) -> Iterator[PointReader]:
    """Provides the reader of the chosen point. `warn` may be called in another thread.

    Raises what `choose` does, AccessDenied without the point's key, Unavailable if it is damaged, and
    BucketError.
    """
    if not identities:
        raise errors.AccessDenied(f"{bucket.url} is encrypted; pass its key file with --identity")
    loop = _BackgroundLoop()
    try:
        lister = VersionLister(bucket, warn)
        points = loop.start(list_points, lister, choice.stored_before_ns).result()
        chosen = choose(points, choice, bucket.url)
        point = loop.start(_read_point, bucket, chosen.version, identities).result()
        fetcher = _PartFetcher(bucket, lister, point.names, identities, warn)
        yield PointReader(
            point, fetcher, loop, "" if chosen.name.is_complete else incompleteness(points, chosen)
        )
    finally:
        loop.close()


async def _read_point(
    bucket: S3Bucket, version: ObjectVersion, identities: Sequence[AgeIdentity]
) -> fmt.Point:
    url = f"{bucket.url}/{version.name}"
    try:
        body = await _get_point(bucket, version)
        return fmt.unpack_point(fmt.unseal(body, identities, url, fmt.POINT_BYTES_MAX), url)
    except errors.AccessDenied:
        raise errors.AccessDenied(
            f"{url} is not encrypted for any of these identities; "
            f"use the key that was set when it was taken. {_OTHER_POINT}"
        ) from None
    except (errors.Corrupt, errors.TooLarge) as error:
        advice = "If the cluster still runs, `aspen backup continuous --run` takes a new one"
        raise errors.Unavailable(f"{error}. {_OTHER_POINT}. {advice}") from None


async def _get_point(bucket: S3Bucket, version: ObjectVersion) -> bytes:
    try:
        return await bucket.get_version(version.name, version.version_id, fmt.POINT_BYTES_MAX)
    except errors.BucketRefused:
        if not version.is_latest or not version.version_id:
            raise
    # Credentials may list versions, and yet read only the current one.
    return await bucket.get_version(version.name, "", fmt.POINT_BYTES_MAX)


class _PartFetcher:
    """Fetches the parts of one point. It belongs to the thread of the background loop."""

    def __init__(
        self,
        bucket: S3Bucket,
        lister: VersionLister,
        names: fmt.PartNames,
        identities: Sequence[AgeIdentity],
        warn: Callable[[str], object],
    ) -> None:
        self._bucket = bucket
        self._lister = lister
        self._names = names
        self._identities = identities
        self._warn = warn
        self._is_waiting = False  # for a store that is down

    def url_of(self, digest: bytes) -> str:
        return f"{self._bucket.url}/{self._names.of(digest)}"

    async def fetch(self, digest: bytes) -> bytes | None:
        """Returns a part's content, or None if no version has it. Raises BucketError."""
        deadline = trio.current_time() + _OUTAGE_S_MAX
        while True:
            try:
                content = await self._from_any_version(digest)
            except errors.BucketUnavailable as error:
                if trio.current_time() >= deadline:
                    raise
                if not self._is_waiting:
                    self._warn(f"{error}; waiting up to {_OUTAGE_S_MAX // 60} minutes for it")
                self._is_waiting = True
                await trio.sleep(_OUTAGE_PAUSE_S)
            else:
                self._is_waiting = False
                return content

    async def _from_any_version(self, digest: bytes) -> bytes | None:
        """Returns a part's content from its current version, else from any other; None if none has it."""
        name = self._names.of(digest)
        # A thief's version may be refused, for its storage class or its own encryption by the store. But if
        # no other version helps, the cause may be the credentials, and the part must not count as lost.
        refusals: list[errors.BucketRefused] = []

        async def attempt(name: str, version_id: str) -> bytes | None:
            try:
                return await self._read(name, version_id, digest)
            except errors.BucketRefused as refusal:
                refusals.append(refusal)
                return None

        if (content := await attempt(name, "")) is not None:
            return content
        of_any_period = name.rpartition("-")[0]  # a renewed copy has the same content
        for version in await self._lister.list(of_any_period):
            if version.is_delete_marker:
                continue
            if (content := await attempt(version.name, version.version_id)) is not None:
                return content
        if refusals:
            raise refusals[0]
        return None

    async def _read(self, name: str, version_id: str, digest: bytes) -> bytes | None:
        try:
            body = await self._bucket.get_version(name, version_id, fmt.PART_BYTES_MAX + _SEALING_BYTES_MAX)
            content = fmt.unseal(body, self._identities, name)
        except errors.NotFound, errors.TooLarge, errors.AccessDenied, errors.Corrupt:
            return None
        return content if blake3(content).digest() == digest else None


class PointReader:
    """One point. `read` returns it as a plain archive, so it is a `Readable`. Methods raise BucketError."""

    def __init__(self, point: fmt.Point, fetcher: _PartFetcher, loop: _BackgroundLoop, warning: str) -> None:
        self.point = point
        self.warning = warning  # for an incomplete point, or else ""
        self._fetcher = fetcher
        self._loop = loop
        self._lost = frozenset(point.lost)
        self._frames = self._archive()

    def chunks(self, digests: Iterable[bytes]) -> Iterator[tuple[bytes, bytes | None]]:
        """Yields each digest with its verified content, in order. What the bucket lacks has None."""
        requests: deque[tuple[bytes, Future[bytes | None]]] = deque()
        for digest in digests:
            requests.append((digest, self._loop.start(self._fetcher.fetch, digest)))
            if len(requests) == _PARTS_AHEAD:
                oldest_digest, future = requests.popleft()
                yield oldest_digest, future.result()
        for digest, future in requests:
            yield digest, future.result()

    def is_damaged(self, digest: bytes) -> bool:
        """Whether a chunk that cannot be read was in the bucket when the point was taken."""
        return digest not in self._lost

    def why_lost(self, digest: bytes) -> str:
        if not self.is_damaged(digest):
            return "no member could read it when the backup was taken"
        return f"{self._fetcher.url_of(digest)} is missing or damaged"

    def blocks(self, entries: Iterable[fmt.PartEntry]) -> Iterator[bytes]:
        """Yields the content of blocks or lists. Raises Corrupt for a missing one."""
        for digest, content in self.chunks(entry.digest for entry in entries):
            if content is None:
                cause = "this part of the restore point is missing or damaged"
                raise errors.Corrupt(self._fetcher.url_of(digest), 0, cause, f"{REPAIR}; {_OTHER_POINT}")
            yield content

    def list_of(self, entry: fmt.PartEntry) -> list[fmt.PartEntry]:
        """Returns the blocks of one of `point.lists`. Raises Corrupt."""
        (content,) = self.blocks([entry])
        return fmt.unpack_list(content, self._fetcher.url_of(entry.digest))

    def read(self, size: int, /) -> bytes:
        return next(self._frames, b"")

    def _archive(self) -> Iterator[bytes]:
        """Yields the frames of the archive that the member would have written at this point."""
        header = self.point.header
        writer = archive.BackupFrameWriter(self.point.level)
        yield archive.file_head(self.point.level) + writer.frame(BackupFrameKind.HEADER, archive.pack(header))
        state = blake3()
        digests = bytearray()
        for block in self.blocks(entry for listed in self.point.lists for entry in self.list_of(listed)):
            state.update(block)
            digests += _chunks_named_in(block)
            yield writer.frame(BackupFrameKind.ROWS, block)
        chunk_count = 0
        chunk_bytes = 0
        lost_count = 0
        offsets = range(0, len(digests), DIGEST_BYTES)
        for digest, content in self.chunks(bytes(digests[at : at + DIGEST_BYTES]) for at in offsets):
            if content is None:
                lost_count += 1
                yield writer.frame(BackupFrameKind.LOST, digest + self.why_lost(digest).encode())
            else:
                chunk_count += 1
                chunk_bytes += len(content)
                yield writer.frame(BackupFrameKind.CHUNK, content, digest)
        end = BackupTrailer(
            header.rows, header.row_bytes, state.digest(), chunk_count, chunk_bytes, lost_count
        )
        yield writer.frame(BackupFrameKind.END, archive.pack(end))


def _chunks_named_in(block: bytes) -> bytes:
    """Returns the joined digests of the chunks that a block's rows count."""
    if CHUNK_PREFIX not in block:  # most blocks need no unpacking
        return b""
    return b"".join(
        key.removeprefix(CHUNK_PREFIX)
        for key, record in rows.unpack(block)
        if key.startswith(CHUNK_PREFIX) and is_carried(record, is_thin=False)
    )
