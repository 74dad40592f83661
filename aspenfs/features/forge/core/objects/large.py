"""Reads byte ranges of git objects that are too large to hold in memory or to inflate in one step.

A zlib stream is inflated in blocks, and the inflater's state is saved before each one, so any block can be
inflated again. A delta is never applied as a whole: its instructions map the requested range to bytes of the
delta itself and to ranges of its base (gitformat-pack(5), "Deltified representation").
"""

import zlib
from array import array
from bisect import bisect_right
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.forge.core.objects.pack_format import YieldToLoop, corrupt_pack_error, delta_sizes
from aspenfs.features.forge.core.objects.storage import StoredBytes
from aspenfs.limits import KIB, MIB
from aspenfs.lru import Lru

BLOCK_BYTES: Final = MIB  # a saved state takes about 50 KiB
INSTRUCTIONS_MAX: Final = 8_000_000  # in all deltas of one object; 8 bytes each
_INPUT_BYTES: Final = 64 * KIB
_STEP: Final = 1024  # instructions or parts between two pauses
# Caches inflated blocks, by their stream and number.
_blocks: Final = Lru[Hashable, bytes].of_bytes(16 * MIB)


class CopyRange(NamedTuple):
    """A request to copy `size` bytes from `offset` in a source to the position `place` in the result."""

    offset: int
    size: int
    place: int


class SeekableZlibStream:
    """Random access to the `size` inflated bytes of the zlib stream that starts at `offset`."""

    def __init__(self, content: StoredBytes, offset: int, size: int, yield_to_loop: YieldToLoop) -> None:
        self._content = content
        self.size = size
        self._yield_to_loop = yield_to_loop
        # For each block that has been reached: the inflater before it, and the offset of its input.
        self._states = [(zlib.decompressobj(), offset)]
        self._key = object()

    async def block(self, number: int) -> bytes:
        """Returns one inflated block. Concurrent calls are safe, since each copies the saved state."""
        if number * BLOCK_BYTES >= self.size:
            raise corrupt_pack_error(self._states[0][1], "a delta points beyond the end of its base")
        while (block := _blocks.get((self._key, number))) is None:
            await self._inflate(min(number, len(self._states) - 1))
        return block

    async def _inflate(self, number: int) -> None:
        await self._yield_to_loop()
        if _blocks.get((self._key, number)) is not None:
            return  # another reader was faster
        saved, offset = self._states[number]
        state = saved.copy()
        pieces = []
        left = min(BLOCK_BYTES, self.size - number * BLOCK_BYTES)
        while left:
            data = await self._content.read(offset, _INPUT_BYTES)
            try:
                piece = state.decompress(data, left)
            except zlib.error as error:
                raise corrupt_pack_error(offset, str(error)) from None
            if not piece and (state.eof or not data):
                raise corrupt_pack_error(offset, "an object is truncated")
            offset += len(data) - len(state.unconsumed_tail)
            left -= len(piece)
            pieces.append(piece)
        if len(self._states) == number + 1:
            self._states.append((state, offset))
        block = b"".join(pieces)
        _blocks.keep((self._key, number), block, len(block))

    async def fill(self, result: bytearray, parts: list[CopyRange]) -> None:
        """Copies ranges of the inflated bytes into `result`."""
        for count, (offset, size, place) in enumerate(sorted(parts), 1):
            while size:
                number, start = divmod(offset, BLOCK_BYTES)
                piece = memoryview(await self.block(number))[start : start + size]
                if not piece:
                    raise corrupt_pack_error(self._states[0][1], "a delta points beyond the end of its base")
                result[place : place + len(piece)] = piece
                offset = offset + len(piece)
                size = size - len(piece)
                place = place + len(piece)
            if not count % _STEP:
                await self._yield_to_loop()

    async def read(self, offset: int, size: int) -> bytes:
        result = bytearray(min(size, self.size - offset))
        await self.fill(result, [CopyRange(offset, len(result), 0)])
        return bytes(result)


class DeltaInstructions(NamedTuple):
    """The parsed instructions of a delta.

    Instruction n produces the bytes from `starts[n]` up to `starts[n + 1]`. They come from offset
    `sources[n]` of the base or, if that is negative, from offset `~sources[n]` of `stream`.
    """

    stream: SeekableZlibStream
    starts: Sequence[int]
    sources: Sequence[int]


async def read_delta(
    stream: SeekableZlibStream, instructions_max: int, yield_to_loop: YieldToLoop
) -> DeltaInstructions:
    """Parses the instructions of a delta. Raises TooLarge if there are more than `instructions_max`."""
    starts = array("i", [0])
    sources = array("i")
    _, _, offset = delta_sizes(await stream.read(0, 20))
    while offset < stream.size:
        # A copy has up to 8 bytes, so 8 more are read for one that begins at the end of the step.
        data = await stream.read(offset, 8 * _STEP + 8)
        at = 0
        while at < min(len(data), 8 * _STEP):
            code = data[at]
            at += 1
            if code & 0x80:  # a copy from the base; the other bits say which bytes of its fields follow
                fields = 0  # four bytes of offset, three of size
                for bit in range(7):
                    if code >> bit & 1:
                        fields = fields | data[at] << 8 * bit
                        at += 1
                source = fields & 0xFFFFFFFF
                size = fields >> 32 or 0x10000
            else:  # an insertion of the next `code` bytes
                source = ~(offset + at)
                size = code
                at += code
            sources.append(source)
            starts.append(starts[-1] + size)
        offset += at
        if len(sources) > instructions_max:
            raise errors.TooLarge(
                "the deltas of this file are too complex to read on the server: clone the repository"
            )
        await yield_to_loop()
    return DeltaInstructions(stream, starts, sources)


class LargeObjectReader:
    """Reads a large object: `base` from offset `start` on, with `deltas` applied, the last one first."""

    def __init__(
        self,
        base: SeekableZlibStream,
        start: int,
        deltas: Sequence[DeltaInstructions],
        yield_to_loop: YieldToLoop,
    ) -> None:
        self._base = base
        self._start = start
        self._deltas = deltas
        self._yield_to_loop = yield_to_loop
        self.size = deltas[0].starts[-1] if deltas else base.size - start

    async def read(self, offset: int, size: int) -> bytes:
        """Returns `size` bytes from `offset`, or fewer at the end of the object."""
        result = bytearray(max(0, min(size, self.size - offset)))
        parts = [CopyRange(self._start + offset, len(result), 0)]
        for delta in self._deltas:
            inserted, parts = await self._split(delta, parts)
            await delta.stream.fill(result, inserted)
        await self._base.fill(result, parts)
        return bytes(result)

    async def _split(
        self, delta: DeltaInstructions, parts: list[CopyRange]
    ) -> tuple[list[CopyRange], list[CopyRange]]:
        """Maps ranges of a delta's result to (ranges of the delta's own data, ranges of its base)."""
        inserted: list[CopyRange] = []
        copied: list[CopyRange] = []
        for offset, size, place in parts:
            number = bisect_right(delta.starts, offset) - 1
            while size:
                source = delta.sources[number]
                into = offset - delta.starts[number]
                length = min(size, delta.starts[number + 1] - offset)
                if source < 0:
                    inserted.append(CopyRange(~source + into, length, place))
                else:
                    copied.append(CopyRange(source + into, length, place))
                offset += length
                size -= length
                place += length
                number += 1
                if not (len(inserted) + len(copied)) % _STEP:
                    await self._yield_to_loop()
        return inserted, copied
