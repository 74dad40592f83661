"""Parts of objects that are too large to hold in memory, or to inflate in one step.

A zlib stream is inflated in blocks, and the inflater's state is saved before each one, so any block can be
made again. A delta is never applied as a whole: its instructions say which of the wanted bytes it has itself,
and which parts of its base are wanted instead (gitformat-pack(5), "Deltified representation").
"""

import zlib
from array import array
from bisect import bisect_right
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.forge.reading import YieldToLoop, damaged, delta_sizes
from aspenfs.forge.stored import Content
from aspenfs.limits import KIB, MIB
from aspenfs.lru import Lru

BLOCK_BYTES: Final = MIB  # a saved state takes about 50 KiB
INSTRUCTIONS_MAX: Final = 8_000_000  # in all deltas of one object; 8 bytes each
_INPUT_BYTES: Final = 64 * KIB
_STEP: Final = 1024  # instructions or parts between two pauses
_blocks: Final = Lru[Hashable, bytes].of_bytes(16 * MIB)


class Part(NamedTuple):
    """`size` bytes from `offset` belong at `place` in the result."""

    offset: int
    size: int
    place: int


class Stream:
    """The `size` bytes that the zlib stream at `offset` inflates to."""

    def __init__(self, content: Content, offset: int, size: int, yield_to_loop: YieldToLoop) -> None:
        self._content, self.size, self._yield_to_loop = content, size, yield_to_loop
        self._states = [(zlib.decompressobj(), offset)]
        self._key = object()

    async def block(self, number: int) -> bytes:
        """Several tasks may be in here: each works on its own copy of a state."""
        if number * BLOCK_BYTES >= self.size:
            raise damaged(self._states[0][1], "a delta points behind the end of its base")
        while (found := _blocks.get((self._key, number))) is None:
            await self._inflate(min(number, len(self._states) - 1))
        return found

    async def _inflate(self, number: int) -> None:
        await self._yield_to_loop()
        if _blocks.get((self._key, number)) is not None:
            return  # another reader was faster
        saved, offset = self._states[number]
        state, pieces, left = saved.copy(), [], min(BLOCK_BYTES, self.size - number * BLOCK_BYTES)
        while left:
            data = await self._content.read(offset, _INPUT_BYTES)
            try:
                piece = state.decompress(data, left)
            except zlib.error as error:
                raise damaged(offset, str(error)) from None
            if not piece and (state.eof or not data):
                raise damaged(offset, "an object ends too early")
            offset += len(data) - len(state.unconsumed_tail)
            left -= len(piece)
            pieces.append(piece)
        if len(self._states) == number + 1:
            self._states.append((state, offset))
        block = b"".join(pieces)
        _blocks.keep((self._key, number), block, len(block))

    async def fill(self, result: bytearray, parts: list[Part]) -> None:
        for count, (offset, size, place) in enumerate(sorted(parts), 1):
            while size:
                number, start = divmod(offset, BLOCK_BYTES)
                piece = memoryview(await self.block(number))[start : start + size]
                if not piece:
                    raise damaged(self._states[0][1], "a delta points behind the end of its base")
                result[place : place + len(piece)] = piece
                offset, size, place = offset + len(piece), size - len(piece), place + len(piece)
            if not count % _STEP:
                await self._yield_to_loop()

    async def read(self, offset: int, size: int) -> bytes:
        result = bytearray(min(size, self.size - offset))
        await self.fill(result, [Part(offset, len(result), 0)])
        return bytes(result)


class Delta(NamedTuple):
    """Instruction n makes the bytes from `starts[n]` up to `starts[n + 1]`. They lie at `sources[n]` in the
    base, or if that is negative at its complement in `stream`."""

    stream: Stream
    starts: Sequence[int]
    sources: Sequence[int]


async def read_delta(stream: Stream, instructions_max: int, yield_to_loop: YieldToLoop) -> Delta:
    """TooLarge."""
    starts, sources = array("i", [0]), array("i")
    offset = delta_sizes(await stream.read(0, 20))[2]
    while offset < stream.size:
        data, at = await stream.read(offset, 8 * _STEP + 8), 0
        while at < min(len(data), 8 * _STEP):
            code, at = data[at], at + 1
            if code & 0x80:
                fields = 0  # four bytes of offset, three of size
                for bit in range(7):
                    if code >> bit & 1:
                        fields, at = fields | data[at] << 8 * bit, at + 1
                source, size = fields & 0xFFFFFFFF, fields >> 32 or 0x10000
            else:
                source, size, at = ~(offset + at), code, at + code
            sources.append(source)
            starts.append(starts[-1] + size)
        offset += at
        if len(sources) > instructions_max:
            raise errors.TooLarge("the deltas of this file are too complex to read here: clone it")
        await yield_to_loop()
    return Delta(stream, starts, sources)


class Large:
    """An object: `base` from `start` on, changed by `deltas`, of which the first one is applied last."""

    def __init__(self, base: Stream, start: int, deltas: Sequence[Delta], yield_to_loop: YieldToLoop) -> None:
        self._base, self._start, self._deltas, self._yield_to_loop = base, start, deltas, yield_to_loop
        self.size = deltas[0].starts[-1] if deltas else base.size - start

    async def read(self, offset: int, size: int) -> bytes:
        """Up to `size` bytes, fewer only at the end."""
        result = bytearray(max(0, min(size, self.size - offset)))
        parts = [Part(self._start + offset, len(result), 0)]
        for delta in self._deltas:
            inserted, parts = await self._split(delta, parts)
            await delta.stream.fill(result, inserted)
        await self._base.fill(result, parts)
        return bytes(result)

    async def _split(self, delta: Delta, parts: list[Part]) -> tuple[list[Part], list[Part]]:
        """Parts of a delta's result as parts of the delta itself, and of its base."""
        inserted: list[Part] = []
        copied: list[Part] = []
        for offset, size, place in parts:
            number = bisect_right(delta.starts, offset) - 1
            while size:
                source, into = delta.sources[number], offset - delta.starts[number]
                length = min(size, delta.starts[number + 1] - offset)
                if source < 0:
                    inserted.append(Part(~source + into, length, place))
                else:
                    copied.append(Part(source + into, length, place))
                offset, size, place, number = offset + length, size - length, place + length, number + 1
                if not (len(inserted) + len(copied)) % _STEP:
                    await self._yield_to_loop()
        return inserted, copied
