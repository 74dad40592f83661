"""The bytes of objects and of their rows, which every later release must read."""

from io import BytesIO
from pathlib import Path

from aspenfs.chunks.core.locations import LOCATION
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.objects import format as fmt
from aspenfs.chunks.objects.rows import Manifest

KEY = bytes(range(32))
CHUNKS = {digest_of(data): data for data in (b"first", b"second")}
MANIFEST = Manifest.of_chunks(1, bytes(range(16)), CHUNKS.items())
GOLDEN = Path(__file__).parents[2] / "golden/object-v1"


def _opened(body: bytes, key: bytes = KEY, manifest: Manifest = MANIFEST) -> object:
    wanted = manifest.locations()
    read = BytesIO(body[min(wanted.values()).offset :]).read
    return fmt.open_table(key, manifest.id, body), fmt.open_chunks(key, wanted, read)


def test_format_1_is_written_and_read() -> None:
    assert fmt.seal(KEY, MANIFEST, CHUNKS.values()) == GOLDEN.read_bytes()
    assert _opened(GOLDEN.read_bytes()) == (MANIFEST.table, CHUNKS)
    assert MANIFEST.name == "objects/00/000102030405060708090a0b0c0d0e0f"
    location = LOCATION.pack(*MANIFEST.locations()[digest_of(b"first")])
    assert location == MANIFEST.id + bytes.fromhex("0100000000000000 64000000 05000000")


def test_any_changed_byte_another_key_and_another_name_are_noticed() -> None:
    body = GOLDEN.read_bytes()
    for at in range(len(body)):
        assert _opened(body[:at] + bytes([body[at] ^ 1]) + body[at + 1 :]) != _opened(body)
    assert _opened(body, key=bytes(32)) == (None, {})
    assert _opened(body, manifest=MANIFEST._replace(id=bytes(16))) == (None, {})


def test_chunks_are_found_in_any_order_across_gaps_and_after_an_overlapping_location() -> None:
    chunks = {digest_of(data): data for data in (b"a", b"bb", b"ccc")}
    manifest = Manifest.of_chunks(1, bytes(16), chunks.items())
    (a, at_a), (b, at_b), (c, at_c) = manifest.locations().items()
    read = BytesIO(fmt.seal(KEY, manifest, chunks.values())[at_a.offset :]).read
    wanted = {c: at_c, b: at_b._replace(offset=at_b.offset - 1), a: at_a}
    assert fmt.open_chunks(KEY, wanted, read) == {a: b"a", c: b"ccc"}


def test_a_chunk_that_was_damaged_before_its_encryption_is_noticed() -> None:
    body = bytes(fmt.seal(KEY, MANIFEST, [b"first", b"SECOND"]))
    assert _opened(body) == (MANIFEST.table, {digest_of(b"first"): b"first"})
