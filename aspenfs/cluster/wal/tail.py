"""Writes frames at the end of the log with a single pwrite, and leaves no trace if that fails.

Not here: what the frames mean, when to start another segment, and durability (`log.py`, whose lock is held in
every call).
"""

import logging
from collections.abc import Sequence
from typing import Final

from aspenfs.cluster.wal.format import FIRST_FRAME, SegmentBegin, WalFrameKind, encode_begin, encode_frame
from aspenfs.cluster.wal.recovery import WalSegment
from aspenfs.cluster.wal.segments import storage_error
from aspenfs.errors import NoSpace, StorageError
from aspenfs.limits import KIB

logger = logging.getLogger(__name__)

CONTROL_BYTES: Final = 1 * KIB  # the end of a segment that only frames other than entries may use
PAGE_BYTES: Final = 4 * KIB  # of the page cache; a larger one would only cost some reads


class WalTail:
    """The write position of the log, and the header fields of the next frame (`synced_hint` is its
    `synced`).
    """

    __slots__ = (
        "cached",
        "crc",
        "end",
        "entry_limit",
        "refusal",
        "segment",
        "synced_hint",
        "tag",
        "writer_id",
    )

    def __init__(self, writer_id: int) -> None:
        self.writer_id = writer_id
        self.segment: WalSegment | None = None  # None: the log has no segment yet
        self.tag = self.end = self.crc = self.synced_hint = 0
        # Entries end here; 0 until the BEGIN frame is written, so that the fast path leaves it alone.
        self.entry_limit = 0
        # Up to here the pages are in the page cache since we wrote them whole. A first write to a part
        # of any other page makes the kernel read that page from the disk, some ms; see `whole_pages`.
        self.cached = 0
        self.refusal: NoSpace | None = None  # of the last append; overwriting needs space on Btrfs and ZFS

    def start(self, segment: WalSegment) -> None:
        """Moves to the start of a fresh segment, and resets `synced_hint` to 0."""
        self.segment = segment
        self.tag = segment.tag
        self.end = FIRST_FRAME
        self.crc = 0
        self.synced_hint = 0
        self.entry_limit = self.cached = 0

    def resume(self, segment: WalSegment) -> None:
        """Moves to the end of a recovered segment, whose frames are durable."""
        self.start(segment)
        self.end = self.synced_hint = segment.end
        self.crc = segment.crc
        self.entry_limit = segment.size - CONTROL_BYTES

    @property
    def position(self) -> tuple[int, int]:
        """The (segment number, offset) of the next frame."""
        return (0, 0) if self.segment is None else (self.segment.number, self.end)

    def room(self, *, entries: bool) -> int:
        """Returns how many bytes of frames still fit; `entries` may not use the last CONTROL_BYTES."""
        if self.segment is None:
            return 0
        return self.segment.size - self.end - (CONTROL_BYTES if entries else 0)

    def write(
        self,
        frames: Sequence[tuple[int, int, int, bytes]],
        last_index: int,
        begin: SegmentBegin | None = None,
    ) -> None:
        """Writes frames (kind, term, index, payload) with one pwrite, after a BEGIN frame if `begin` is
        given.

        Raises NoSpace or StorageError, and then none of the frames counts.
        """
        segment = self.segment
        assert segment is not None
        at = self.end
        crc = self.crc
        tag = self.tag
        synced_hint = self.synced_hint
        writer_id = self.writer_id
        parts: list[bytes] = []
        begin_end = at
        if begin is not None:
            assert at == FIRST_FRAME
            payload = encode_begin(begin)
            data, crc = encode_frame(
                at,
                tag,
                begin.previous_crc,
                synced_hint,
                writer_id,
                WalFrameKind.BEGIN,
                0,
                last_index,
                payload,
            )
            parts.append(data)
            at = begin_end = at + len(data)
        for kind, term, index, payload in frames:
            data, crc = encode_frame(at, tag, crc, synced_hint, writer_id, kind, term, index, payload)
            parts.append(data)
            at += len(data)
        data = self.whole_pages(b"".join(parts), at)
        try:
            segment.file.pwrite(data, self.end)
        except OSError as error:
            raise self.abandon(error, len(data)) from error
        self.end = at
        self.crc = crc
        if begin is not None:
            segment.begin = begin
            segment.begin_end = begin_end
            segment.base = begin.index
            self.entry_limit = segment.size - CONTROL_BYTES

    def whole_pages(self, data: bytes, end: int) -> bytes:
        """Pads `data`, which ends at offset `end`, with zeros to the end of its last page, if that page is
        new.

        That overwrites nothing valid: only zeros, or old frames of a recycled segment.
        """
        if end <= self.cached:
            return data
        assert self.segment is not None
        # `end`, rounded up to a whole page.
        self.cached = min(end + PAGE_BYTES - 1 & -PAGE_BYTES, self.segment.size)
        return data + bytes(self.cached - end)

    def abandon(self, error: OSError, size: int) -> NoSpace | StorageError:
        """Invalidates what a failed write of `size` bytes may have left, and returns the error to raise."""
        # Whatever prefix was written: the next frames carry another writer id, so that no leftover can
        # chain to them even if they repeat these byte for byte. Blanking it keeps a kill of this
        # process from bringing back frames whose append has raised an error.
        self.writer_id = self.writer_id + 1 & 0xFFFF
        segment = self.segment
        assert segment is not None
        try:
            segment.file.pwrite(bytes(size), self.end)
        except OSError:
            if self.refusal is None:  # not at each retry
                logger.warning(
                    "wal cannot erase the remains of a failed append segment=%s offset=%d",
                    segment.name,
                    self.end,
                )
        return storage_error(error, f"appending to log segment {segment.name}")
