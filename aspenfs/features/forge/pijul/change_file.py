"""Verifies the file of a change, in bounded memory, and reads its header. The hunks are not parsed.

A file begins with seven u64: the format, the size of the first section, the offset and size of the second and
of the third, and the file's length. A section is in zstd's seekable format: frames, then a table of them.
Its size counts after decompression.

    first   in bincode: the header, the hunks, and at the end the hash of the third. Its hash is the name
    second  JSON that no hash covers, such as a signature
    third   the new bytes of files
"""

import json
import struct
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Final, NamedTuple
lazy from compression import zstd

from blake3 import blake3

from aspenfs import errors
from aspenfs.features.forge.core.validation import CONTROLS, TITLE_CHARS_MAX
from aspenfs.features.forge.pijul.records import Change, read_name, spell
from aspenfs.limits import CHUNK_BYTES_MAX, KIB, MIB

FILE_BYTES_MAX: Final = 60 * CHUNK_BYTES_MAX  # one transaction counts its chunks, and those that it replaces
DECOMPRESSED_BYTES_MAX: Final = 1024 * MIB  # a client holds a whole change in memory
HEADER_BYTES_MAX: Final = 512 * KIB  # texts, dependencies and metadata; their row fits a transaction
_WINDOW_LOG_MAX: Final = 24  # 16 MiB for one decompression
_INPUT_BYTES: Final = 16 * KIB  # in one step; the rest of it is copied after each frame
_OUTPUT_BYTES: Final = 256 * KIB
_TABLE: Final = struct.Struct("<7Q")
_SEEK_HEAD, _SEEK_ENTRY, _SEEK_FOOT = map(struct.Struct, ("<II", "<II4s", "<IBI"))
_SKIPPABLE = 0x184D2A5E
_HAS_CHECKSUMS = 0x80
_SEEKABLE = 0x8F92EAB1
_FORMAT = 6
_OLD_FORMAT = 4
_NO_HASH = bytes(4)
_BLAKE3 = b"\1\0\0\0"

Read = Callable[[int, int], Awaitable[bytes]]  # takes an offset and a size
Pause = Callable[[], Awaitable[None]]


def check_size(size: int) -> None:
    if size > FILE_BYTES_MAX:
        raise errors.TooLarge(
            f"a change cannot be larger than {FILE_BYTES_MAX // MIB} MiB: record it in parts"
        )


async def verify(name: bytes, read: Read, size: int, pause: Pause) -> Change:
    """Verifies a file of `size` bytes, and returns its header.

    Raises InvalidArgument unless it is the whole change `name`, and TooLarge.
    """
    if size < _TABLE.size:
        raise _damaged("the file is truncated")
    table = _TABLE.unpack(await read(0, _TABLE.size))
    version, first_size, second, second_size, third, third_size, total = table
    if version not in (_FORMAT, _OLD_FORMAT):
        raise _damaged(f"format {version} is not supported, only {_OLD_FORMAT} and {_FORMAT}")
    if not _TABLE.size <= second <= third <= total == size:
        raise _damaged("the sections do not match the file's length")
    if first_size + second_size + third_size > DECOMPRESSED_BYTES_MAX:
        limit = f"{DECOMPRESSED_BYTES_MAX // MIB} MiB after decompression"
        raise errors.TooLarge(f"a change cannot be larger than {limit}: record it in parts")
    hashed = await _section(read, _TABLE.size, second, first_size, pause)
    if hashed.digest != name:
        raise _damaged(f"its hash is not {spell(name)}")
    await _section(read, second, third, second_size, pause)
    contents = await _section(read, third, total, third_size, pause)
    if not hashed.tail.endswith(_BLAKE3 + contents.digest):
        raise _damaged("its contents do not match their hash")
    return _Header(hashed.head).change(version, size)


def _damaged(cause: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(f"not a valid change: {cause}")


class _Section(NamedTuple):
    """A section's hash, with its first bytes for the header and its last ones for a trailing hash."""

    digest: bytes
    head: bytes
    tail: bytes


async def _section(read: Read, start: int, end: int, size: int, pause: Pause) -> _Section:
    """Decompresses a section, and stops as soon as it exceeds `size`.

    No hash covers its seek table, by which clients read it, so that is compared with the frames.
    """
    table_start, table_end = await _seek_entries(read, start, end)
    digest = blake3()
    head = bytearray()
    tail = b""
    frames = _Frames()
    at = table_start  # the next entry of the seek table to compare
    frames_end = table_start - _SEEK_HEAD.size
    for offset in range(start, frames_end, _INPUT_BYTES):
        for piece in frames.decompress(await read(offset, min(_INPUT_BYTES, frames_end - offset))):
            if (left := size - len(piece)) < 0:
                raise _damaged("a section is longer than its declared size")
            digest.update(piece)
            head += piece[: HEADER_BYTES_MAX - len(head)]
            tail = (tail + piece)[-len(_BLAKE3) - digest.digest_size :]
            if left // _OUTPUT_BYTES != size // _OUTPUT_BYTES:  # once for each so many bytes
                await pause()
            size = left
        entries = frames.take_entries()
        if entries != await read(at, min(len(entries), table_end - at)):
            raise _damaged("a seek table does not match its frames")
        at += len(entries)
        await pause()
    if size or at != table_end or frames.is_within_one:
        raise _damaged("a section is truncated")
    return _Section(digest.digest(), bytes(head), tail)


async def _seek_entries(read: Read, start: int, end: int) -> tuple[int, int]:
    """Returns where the entries of a section's seek table begin and end."""
    if (table_end := end - _SEEK_FOOT.size) > start:
        count, *foot = _SEEK_FOOT.unpack(await read(table_end, _SEEK_FOOT.size))
        table_start = table_end - count * _SEEK_ENTRY.size
        if foot == [_HAS_CHECKSUMS, _SEEKABLE] and (at := table_start - _SEEK_HEAD.size) >= start:
            head = await read(at, _SEEK_HEAD.size)
            if head == _SEEK_HEAD.pack(_SKIPPABLE, end - table_start):
                return table_start, table_end
    raise _damaged("a section has no seek table")


class _Frames:
    """Decompresses a series of zstd frames, and computes their entries of a seek table."""

    def __init__(self) -> None:
        window: dict[int, int] = {zstd.DecompressionParameter.window_log_max: _WINDOW_LOG_MAX}
        self._begin = partial(zstd.ZstdDecompressor, options=window)
        self._error = zstd.ZstdError
        # An entry has the checksum with which a frame can end, so a compressor computes it.
        option = zstd.CompressionParameter
        self._checksummer = zstd.ZstdCompressor(
            options={option.checksum_flag: 1, option.compression_level: -100}
        )
        self._frame = self._begin()
        self._entries = bytearray()
        self._packed_size = self._size = 0

    def decompress(self, packed: bytes) -> Iterator[bytes]:
        while packed or not self._frame.needs_input:
            try:
                piece = self._frame.decompress(packed, _OUTPUT_BYTES)
            except self._error as error:
                raise _damaged(str(error)) from None
            yield piece
            self._checksummer.compress(piece)
            rest = self._frame.unused_data
            self._packed_size += len(packed) - len(rest)
            self._size = self._size + len(piece)
            packed = rest
            if self._frame.eof:
                self._entries += _SEEK_ENTRY.pack(
                    self._packed_size, self._size, self._checksummer.flush()[-4:]
                )
                self._frame = self._begin()
                self._packed_size = 0
                self._size = 0

    @property
    def is_within_one(self) -> bool:
        return bool(self._packed_size)

    def take_entries(self) -> bytearray:
        entries = self._entries
        self._entries = bytearray()
        return entries


class _Header:
    """Reads the start of the first section. In bincode a u64 precedes each text and list."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def change(self, version: int, size: int) -> Change:
        if self._number() != version:
            raise _damaged("the file's two format versions differ")
        message = self._text()
        _ = self._optional_text()
        time = self._text()
        authors = [self._author(version) for _ in range(self._number())]
        dependencies = self._names()
        _ = self._names()
        metadata = self._text()
        texts = _line(message), _line(", ".join(authors)), _line(time)
        return Change(size, *texts, dependencies, _replaced_by(metadata))

    def _take(self, size: int) -> bytes:
        self._at += size
        if self._at <= len(self._data):
            return self._data[self._at - size : self._at]
        if len(self._data) < HEADER_BYTES_MAX:
            raise _damaged("the header is truncated")
        raise errors.TooLarge(
            f"a change's texts and dependencies cannot be larger than {HEADER_BYTES_MAX // KIB} KiB"
        )

    def _number(self) -> int:
        return int.from_bytes(self._take(8), "little")

    def _text(self) -> str:
        return self._take(self._number()).decode(errors="replace")

    def _optional_text(self) -> str:
        return self._text() if self._take(1)[0] else ""

    def _author(self, version: int) -> str:
        if version == _OLD_FORMAT:
            name = self._text()
            _ = self._optional_text()
            _ = self._optional_text()
            return name
        fields = {self._text(): self._text() for _ in range(self._number())}
        return fields.get("name") or fields.get("key", "")

    def _names(self) -> tuple[bytes, ...]:
        names = []
        for _ in range(self._number()):
            if (kind := self._take(len(_BLAKE3))) == _BLAKE3:
                names.append(self._take(blake3.digest_size))
            elif kind != _NO_HASH:
                raise _damaged("the file refers to a change by a hash other than BLAKE3")
        return tuple(names)


def _line(text: str) -> str:
    return CONTROLS.sub(" ", text.strip().partition("\n")[0][:TITLE_CHARS_MAX])


def _replaced_by(metadata: str) -> tuple[bytes, ...]:
    """Returns what an amended or squashed change replaces. Any program may put other data there."""
    try:
        return tuple(filter(None, map(read_name, json.loads(metadata)["replaces"])))
    except ValueError, TypeError, KeyError, RecursionError:
        return ()
