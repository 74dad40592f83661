"""Packs and objects that are damaged or unusually large."""

import random
import struct
import zlib
from typing import Any

import pytest
from trio.lowlevel import checkpoint

from aspenfs import errors
from aspenfs.features.forge.core.objects import loose
from aspenfs.features.forge.core.objects.large import (
    BLOCK_BYTES,
    LargeObjectReader,
    SeekableZlibStream,
    read_delta,
)
from aspenfs.features.forge.core.objects.lookup import locate
from aspenfs.features.forge.core.objects.pack_format import BLOB, REF_DELTA, PackIndex
from aspenfs.features.forge.core.ports import ROOT_USER
from tests.support.forge.forges import Bytes, forge
from tests.support.forge.packs import entry, number, pack_of
from tests.support.trio_loop import in_trio

NAME, DELTA = bytes(20), b"\x01\x01\x01x"


def index_of(pack: bytes, offset: int = 12) -> bytes:
    """With one object, NAME, whose offset is in the table for packs above 2 GiB."""
    fan_out = struct.pack(">I", 1) * 256
    return b"\xfftOc\0\0\0\2" + fan_out + NAME + struct.pack(">IIQ", 0, 1 << 31, offset) + 2 * pack[-20:]


def stream_of(data: bytes, size: int | None = None) -> SeekableZlibStream:
    """With `size`, `data` is taken as compressed already."""
    packed = zlib.compress(data) if size is None else data

    class Content:
        async def read(self, offset: int, size: int) -> bytes:
            return packed[offset : offset + size]

    content: Any = Content()
    return SeekableZlibStream(content, 0, size or len(data), checkpoint)


def test_an_index_has_version_2_and_offsets_of_64_bits() -> None:
    assert PackIndex(index_of(NAME, 5 << 30)).offset(0) == 5 << 30
    with pytest.raises(errors.Corrupt, match="version 2"):
        PackIndex(index_of(NAME)[8:])


@pytest.mark.parametrize(
    ("stored", "call", "cause"),
    [
        (entry(BLOB, b"abc", size=2), "open", "size does not match"),
        (entry(BLOB, b"abc", size=4), "open", "size does not match"),
        (entry(BLOB, random.Random(1).randbytes(5_000))[:50], "open", "size does not match"),
        (b"\x33no zlib", "open", "decompressing"),
        (b"\x73" + NAME + b"no zlib", "size", "decompressing"),
        (entry(REF_DELTA, b"\x80", NAME), "size", "no header"),
        (entry(REF_DELTA, DELTA, NAME), "open", "too long or circular"),
        (entry(REF_DELTA, DELTA, b"1" * 20), "open", "no base"),
        (entry(REF_DELTA, DELTA, b"1" * 20), "type", "no base"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@in_trio
async def test_a_damaged_entry_is_reported_as_damage(stored: bytes, call: str, cause: str) -> None:
    repository, pack = await forge().create("r", ROOT_USER), pack_of(stored)
    await repository.add_pack(pack[-20:], Bytes(pack), index_of(pack), 1)
    located = await locate(repository, NAME)
    with pytest.raises(errors.Corrupt, match=cause):
        await getattr(located, call)()


@pytest.mark.parametrize(
    ("packed", "offset", "cause"),
    [
        (b"no zlib", 0, "decompressing"),
        (zlib.compress(b"ab"), 0, "truncated"),
        (zlib.compress(b"abc"), 3, "beyond the end"),
        (zlib.compress(b"abc"), BLOCK_BYTES, "beyond the end"),
    ],
)
@in_trio
async def test_a_large_object_with_a_damaged_base_is_not_read(packed: bytes, offset: int, cause: str) -> None:
    delta = await read_delta(stream_of(b"\3\1" + struct.pack("<BIB", 0x9F, offset, 1)), 1, checkpoint)
    with pytest.raises(errors.Corrupt, match=cause):
        await LargeObjectReader(stream_of(packed, 3), 0, [delta], checkpoint).read(0, 1)


@in_trio
async def test_a_delta_of_many_instructions_is_read_up_to_the_limit() -> None:
    stream = stream_of(b"\3" + number(4_000) + b"\x91\2\1\1-" * 2_000)
    delta = await read_delta(stream, 4_000, checkpoint)
    assert await LargeObjectReader(stream_of(b"abc"), 0, [delta], checkpoint).read(0, 5_000) == b"c-" * 2_000
    with pytest.raises(errors.TooLarge):
        await read_delta(stream, 3_999, checkpoint)


@pytest.mark.parametrize(("size", "cause"), [(1, "longer"), (loose.OBJECT_BYTES_MAX + 1, "inflates to")])
def test_a_loose_object_is_refused_by_its_stated_size(size: int, cause: str) -> None:
    with pytest.raises(errors.Corrupt, match=cause):
        loose.verify(Bytes(zlib.compress(b"blob %d\0abc" % size)), b"0" * 40)
