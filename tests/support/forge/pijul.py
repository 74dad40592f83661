"""Changes that the stock Pijul has recorded, and made-up ones in the same format."""

import json
import struct
from compression import zstd
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from aspenfs.features.forge.pijul.records import read_name, spell

_FOLDER = Path(__file__).parents[2] / "vectors/pijul"


class Sample(NamedTuple):
    """`state` is that of Pijul's channel after it has recorded this change."""

    hash: str
    data: bytes
    state: str = ""

    @property
    def name(self) -> bytes:
        return read_name(self.hash)


RECORDED = ROOT, ADD, EDIT, OTHER, AMENDED, AGAIN, SQUASHED = [
    Sample(spelled, (_FOLDER / f"{label}.change").read_bytes(), state)
    for label, spelled, state in map(str.split, (_FOLDER / "recorded.txt").read_text().splitlines())
]


def sized(data: bytes) -> bytes:
    return struct.pack("<Q", len(data)) + data


def first_section(message="made up", needs=(), replaces=(), contents=b"", version=6) -> bytes:
    author = (
        struct.pack("<Q", 1) + sized(b"name") + sized(b"Ann") if version == 6 else sized(b"Ann") + b"\0\0"
    )
    metadata = json.dumps({"replaces": [one.hash for one in replaces]}).encode() if replaces else b""
    return b"".join(
        (
            struct.pack("<Q", version) + sized(message.encode()) + b"\0" + sized(b"2026-01-01T00:00:00Z"),
            struct.pack("<Q", 1) + author,
            struct.pack("<Q", len(needs)) + b"".join(b"\1\0\0\0" + one.name for one in needs),
            bytes(8) + sized(metadata) + bytes(8) + b"\1\0\0\0" + blake3(contents).digest(),
        )
    )


def seekable(data: bytes) -> bytes:
    frame = zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: 1})
    return frame + struct.pack(
        "<4I4sIBI", 0x184D2A5E, 21, len(frame), len(data), frame[-4:], 1, 0x80, 0x8F92EAB1
    )


def packed(first: bytes, unhashed=b"", contents=b"", version=6) -> Sample:
    one, two, three = map(seekable, (first, unhashed, contents))
    second, third = 56 + len(one), 56 + len(one) + len(two)
    table = version, len(first), second, len(unhashed), third, len(contents), third + len(three)
    return Sample(spell(blake3(first).digest()), struct.pack("<7Q", *table) + one + two + three)


def made_up(message="made up", *, unhashed=b"", contents=b"", version=6, **more) -> Sample:
    return packed(
        first_section(message, contents=contents, version=version, **more), unhashed, contents, version
    )
