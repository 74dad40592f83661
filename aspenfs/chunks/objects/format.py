"""The bytes of an object, format 1 (docs/dev/design/chunks.md).

An object has a header, the table of its chunks, then the chunks. The table and each chunk are encrypted
separately with AES-256-GCM, so a ranged request can be verified by itself. Each object has a key of its own,
derived from its random id; so the offset of a part is a unique nonce. All functions may run in any thread.
"""

import struct
from collections.abc import Iterable, Mapping
from typing import Final

from blake3 import blake3
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from aspenfs.chunks.bucket.port import Read
from aspenfs.chunks.core.locations import Location
from aspenfs.chunks.local.format import digest_of
from aspenfs.chunks.objects.rows import ENTRY, HEAD_BYTES, TAG_BYTES, Manifest
from aspenfs.limits import OBJECT_CHUNKS_MAX

TABLE_END_MAX: Final = HEAD_BYTES + OBJECT_CHUNKS_MAX * ENTRY.size + TAG_BYTES

_MAGIC: Final = b"ASPNOBJ1"
_HEAD: Final = struct.Struct("<8sI")  # magic, bytes of the table
_CONTEXT: Final = "aspenfs object format 1"

assert _HEAD.size == HEAD_BYTES


def seal(key: bytes, manifest: Manifest, chunks: Iterable[bytes]) -> bytearray:
    """Builds the encrypted object for `chunks`, given in the manifest's order. An id must never be used
    twice.
    """
    cipher = _cipher(key, manifest.id)
    body = bytearray(manifest.size)
    head = _HEAD.pack(_MAGIC, len(manifest.table))
    with memoryview(body) as view:
        view[:HEAD_BYTES] = head
        offset = HEAD_BYTES
        for label, data in ((head, manifest.table), *zip(manifest.locations(), chunks, strict=True)):
            end = offset + len(data) + TAG_BYTES
            cipher.encrypt_into(_nonce(offset), data, label, view[offset:end])
            offset = end
    return body


def reseal(key: bytes, manifest: Manifest, body: bytes | bytearray, object_id: bytes) -> bytearray:
    """Builds an object with the chunks of `body`, which has this manifest, under another id."""
    cipher = _cipher(key, manifest.id)
    chunks = (
        cipher.decrypt(_nonce(offset), body[offset : offset + length + TAG_BYTES], digest)
        for digest, (_, _, offset, length) in manifest.locations().items()
    )
    return seal(key, manifest._replace(id=object_id), chunks)


def open_chunks(key: bytes, wanted: Mapping[bytes, Location], read: Read) -> dict[bytes, bytes]:
    """Decrypts and verifies chunks of one object, omitting damaged ones. `read` starts at the
    lowest offset.
    """
    first = min(wanted.values())
    cipher = _cipher(key, first.object)
    position = first.offset
    chunks = {}
    for (_, _, offset, length), digest in sorted(zip(wanted.values(), wanted, strict=True)):
        if offset > position:
            read(offset - position)
        elif offset < position:  # only damaged rows overlap
            continue
        position = offset + length + TAG_BYTES
        try:
            chunk = cipher.decrypt(_nonce(offset), read(length + TAG_BYTES), digest)
        except InvalidTag:
            continue
        if digest_of(chunk) == digest:
            chunks[digest] = chunk
    return chunks


def open_table(key: bytes, object_id: bytes, data: bytes) -> bytes | None:
    """Decrypts the table in an object's first TABLE_END_MAX bytes. Returns None if it is damaged or
    foreign.
    """
    head = data[:HEAD_BYTES]
    end = HEAD_BYTES + int.from_bytes(head[len(_MAGIC) :], "little") + TAG_BYTES
    try:
        return _cipher(key, object_id).decrypt(_nonce(HEAD_BYTES), data[HEAD_BYTES:end], head)
    except InvalidTag:
        return None


def _cipher(key: bytes, object_id: bytes) -> AESGCM:
    return AESGCM(blake3(key + object_id, derive_key_context=_CONTEXT).digest())


def _nonce(offset: int) -> bytes:
    return offset.to_bytes(12, "little")
