"""Writes one point into a bucket: first the blocks, chunks and lists that the bucket lacks, then the point.

It needs the right to add objects, and no private key. It replaces only damaged parts. Choosing the member,
the generation and the time, listing the bucket and expiring old data are its caller's work (`run.py`).
"""

from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import Final, NamedTuple, Protocol

import trio
from blake3 import blake3
from crc32c import crc32c

from aspenfs import errors
from aspenfs.backup.continuous import format as fmt
from aspenfs.backup.continuous.blocks import NO_END, Block, KnownBlocks, describe, read_block
from aspenfs.backup.continuous.format import PartEntry, PartNames, Point, PointName
from aspenfs.backup.continuous.rows import PERIOD_S
from aspenfs.backup.format import BackupHeader
from aspenfs.chunks.bucket.port import Bucket
from aspenfs.cluster.state.read_view import ReadView
from aspenfs.crypto.age.file import AgeRecipient
from aspenfs.host.system import SystemEntropy
from aspenfs.limits import BUCKET_PUTS_MAX

_LIST_ENTRIES_MEAN: Final = 64
_LIST_ENTRIES_MAX: Final = 256  # with the longest keys, that is about 1 MiB
_CHUNKS_AHEAD: Final = 16  # requested together with one that is not on the member's disk

StartRequest = Callable[[Callable[[], Awaitable[None]]], Awaitable[None]]


class PointSource(Protocol):
    """One revision of a cluster. The writer asks for blocks, and then for chunks in the order of digests."""

    async def block(self, start: bytes) -> tuple[bytes, bytes]:
        """Returns what `read_block` does."""

    async def end_rows(self) -> None:
        """Is called after the last block."""

    async def chunk(self, digest: bytes, ahead: Sequence[bytes]) -> bytes | None:
        """Returns a chunk, or None if it can be read nowhere. Those in `ahead` are asked for next."""


class ViewSource(NamedTuple):
    """A PointSource on a read view of this process."""

    view: ReadView
    read_chunk: Callable[[bytes], bytes | None]

    async def block(self, start: bytes) -> tuple[bytes, bytes]:
        return read_block(self.view, start)

    async def end_rows(self) -> None:
        pass

    async def chunk(self, digest: bytes, ahead: Sequence[bytes]) -> bytes | None:
        return self.read_chunk(digest)


class PointPlan(NamedTuple):
    """What is known of a point before its rows are read. Its time is `header.created_ns`."""

    header: BackupHeader
    level: int
    recipients: Sequence[AgeRecipient]
    name_key: bytes
    period_s: int = PERIOD_S

    @property
    def names(self) -> PartNames:
        return PartNames(self.name_key, self.period_s, self.header.created_ns // 10**9)


class PointWriter:
    """Writes one point: call `write_parts`, and then `write_point`. Both raise BucketError."""

    def __init__(
        self,
        bucket: Bucket,
        plan: PointPlan,
        stored_parts: set[str],
        known_blocks: KnownBlocks,
        *,
        damaged_parts: Collection[str] = (),
        is_conditional: bool = True,
    ) -> None:
        """`stored_parts` has the names of the sound parts in the bucket. It and `known_blocks` are kept
        current, also by a run that fails, so that the next one continues its work.

        Equal names have equal content, so parts need no conditional writes. With `is_conditional` they use
        them all the same, since a bucket's policy may allow no others.
        """
        self._damaged_parts = damaged_parts
        self._is_conditional = is_conditional
        self._bucket = bucket
        self._plan = plan
        self._names = plan.names
        self._stored_parts = stored_parts
        self._known_blocks = known_blocks
        self.stored_objects = 0
        self.stored_bytes = 0
        self.chunks_total = 0  # known after the rows
        self.chunks_done = 0

    async def write_parts(self, source: PointSource) -> Point:
        """Uploads all that the point needs, and returns the point."""
        plan = self._plan
        async with parallel_requests() as start_request:
            blocks = await self._write_blocks(source, start_request)
            await source.end_rows()
            self.chunks_total = sum(block.chunk_count for block in blocks)
            lost = await self._write_chunks(source, blocks, start_request)
            lists = await self._write_lists(blocks, start_request)
        header = plan.header._replace(
            rows=sum(block.row_count for block in blocks), row_bytes=sum(block.size for block in blocks)
        )
        return Point(header, plan.level, plan.name_key, plan.period_s, lists, self.chunks_total, lost)

    async def write_point(self, point: Point, generation: int) -> PointName:
        name = PointName(generation, self._names.time_s, is_complete=not point.lost)
        content = fmt.pack_point(point._replace(lost=point.lost[: fmt.LOST_DIGESTS_MAX]))
        await self._put(str(name), content, exclusive=True)
        return name

    async def _write_blocks(self, source: PointSource, start_request: StartRequest) -> list[Block]:
        """Returns the blocks that have rows."""
        blocks = []
        start = b""
        while True:
            block = self._known_blocks.get(start)
            if block is None or self._lacks(block.digest):
                content, end = await source.block(start)
                block = describe(start, end, content)
                self._known_blocks.add(block)
                if content:
                    await self._write_part(block.digest, content, start_request)
            blocks.append(block)
            if block.end == NO_END:
                break
            start = block.end
        self._known_blocks.keep_only(blocks)
        return [block for block in blocks if block.row_count]

    async def _write_chunks(
        self, source: PointSource, blocks: Sequence[Block], start_request: StartRequest
    ) -> list[bytes]:
        """Returns the digests of the chunks that neither the bucket nor the source has."""
        lost = []
        for block in blocks:
            missing = list(filter(self._lacks, block.chunk_digests()))
            self.chunks_done += block.chunk_count - len(missing)
            for following, digest in enumerate(missing, 1):
                content = await source.chunk(digest, missing[following : following + _CHUNKS_AHEAD])
                if content is None:
                    lost.append(digest)
                elif blake3(content).digest() != digest:
                    cause = f"{digest.hex()} no longer matches its digest"
                    raise errors.Corrupt("a chunk in memory", 0, cause, "check this host's memory")
                else:
                    try:
                        await self._write_part(digest, content, start_request)
                    except errors.BucketRefused:  # only the replacement of a damaged part raises here
                        lost.append(digest)
                self.chunks_done += 1
        return lost

    async def _write_lists(self, blocks: Sequence[Block], start_request: StartRequest) -> list[PartEntry]:
        lists = []
        for entries in _cut_lists(blocks):
            content = fmt.pack_list(entries)
            digest = blake3(content).digest()
            await self._write_part(digest, content, start_request)
            lists.append(PartEntry(entries[0].first_key, digest))
        return lists

    def _lacks(self, digest: bytes) -> bool:
        return self._names.of(digest) not in self._stored_parts

    async def _write_part(self, digest: bytes, content: bytes, start_request: StartRequest) -> None:
        name = self._names.of(digest)

        async def upload() -> None:
            await self._put(name, content, exclusive=self._is_conditional)
            self._stored_parts.add(name)

        if name in self._stored_parts:
            return
        if name in self._damaged_parts:
            await self._replace(name, content)
        else:
            await start_request(upload)

    async def _replace(self, name: str, content: bytes) -> None:
        try:
            await self._put(name, content, exclusive=False)
        except errors.BucketRefused as refusal:
            raise errors.BucketRefused(
                f"the damaged object {name} cannot be replaced; delete it, or replace the backups' key, "
                f"which gives all objects new names ({refusal})"
            ) from None
        self._stored_parts.add(name)

    async def _put(self, name: str, content: bytes, *, exclusive: bool) -> None:
        body = fmt.seal(content, self._plan.recipients, SystemEntropy())
        try:
            await self._bucket.put(name, body, exclusive=exclusive)
        except errors.AlreadyExists:
            # Usually an attempt whose answer was lost has stored it. But in a versioned bucket, SeaweedFS
            # gives this answer for a deleted object too.
            is_stored = any(listed.name == name for listed in await self._bucket.list(name))
            if not is_stored:
                await self._bucket.put(name, body, exclusive=False)
        self.stored_objects += 1
        self.stored_bytes += len(body)


def _cut_lists(blocks: Iterable[Block]) -> Iterator[list[PartEntry]]:
    """Like blocks, lists end at places that the keys choose, so that most of them never change."""
    entries: list[PartEntry] = []
    for block in blocks:
        entries.append(PartEntry(block.first_key, block.digest))
        is_boundary = crc32c(block.end) % _LIST_ENTRIES_MEAN == 0
        if is_boundary or len(entries) == _LIST_ENTRIES_MAX:
            yield entries
            entries = []
    if entries:
        yield entries


@asynccontextmanager
async def parallel_requests() -> AsyncIterator[StartRequest]:
    """Provides a function that starts a request as soon as few enough are under way.

    The block ends when all have. The first error cancels the others, and is raised without a group around it.
    """
    slots = trio.Semaphore(BUCKET_PUTS_MAX)

    async def run(request: Callable[[], Awaitable[None]]) -> None:
        await request()
        slots.release()

    async def start(request: Callable[[], Awaitable[None]]) -> None:
        await slots.acquire()
        nursery.start_soon(run, request)

    try:
        async with trio.open_nursery() as nursery:
            yield start
    except ExceptionGroup as group:
        raise group.exceptions[0] from None
