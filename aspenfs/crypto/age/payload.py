"""The payload of an age file: 64 KiB chunks, each encrypted with a nonce made of its number and a last-chunk
flag.
"""

from collections.abc import Iterable, Iterator
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from aspenfs import errors
from aspenfs.crypto.age.header import derive_key
from aspenfs.crypto.age.stream_reader import ByteStreamReader

NONCE_BYTES: Final = 16
CHUNK_BYTES: Final = 64 * 1024
_TAG_BYTES: Final = 16


def _cipher(file_key: bytes, nonce: bytes) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(derive_key(file_key, nonce, b"payload"))


def _nonce(number: int, last: bool) -> bytes:
    return number.to_bytes(11, "big") + bytes([last])


def encrypt(pieces: Iterable[bytes], file_key: bytes, nonce: bytes) -> Iterator[bytes]:
    source = ByteStreamReader(pieces)
    cipher = _cipher(file_key, nonce)
    number = 0
    yield nonce
    last = False
    while not last:
        chunk = source.read(CHUNK_BYTES)
        last = not source.peek(1)
        yield cipher.encrypt(_nonce(number, last), chunk, None)
        number += 1


def decrypt(source: ByteStreamReader, file_key: bytes, nonce: bytes) -> Iterator[bytes]:
    """Yields the plaintext chunks, each after it is authenticated. Truncation is detected only at the end."""
    cipher = _cipher(file_key, nonce)
    number = 0
    last = False
    while not last:
        sealed = source.read(CHUNK_BYTES + _TAG_BYTES)
        at_end = not source.peek(1)
        if not sealed:
            raise _damaged("the file is truncated")
        chunk, last = _open(cipher, number, sealed, at_end)
        if not chunk and number:
            raise _damaged("the last chunk is empty")
        yield chunk
        if last and not at_end:
            raise _damaged("there is data after the last chunk")
        number += 1


def _open(cipher: ChaCha20Poly1305, number: int, sealed: bytes, at_end: bool) -> tuple[bytes, bool]:
    """Decrypts one chunk. Returns its plaintext and its last-chunk flag; only the last chunk may be short."""
    # A full chunk is tried with both flags, so that the caller can tell a cut or extended file from damage.
    for last in (at_end, not at_end) if len(sealed) == CHUNK_BYTES + _TAG_BYTES else (True,):
        try:
            return cipher.decrypt(_nonce(number, last), sealed, None), last
        except InvalidTag:
            pass
    raise _damaged(f"the 64 KiB chunk at byte {number * CHUNK_BYTES} is damaged")


def _damaged(cause: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(f"invalid age payload: {cause}")
