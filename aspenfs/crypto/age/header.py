"""The header of an age file: stanzas that each wrap the file's key, and a MAC over them."""

import base64
import binascii
import hmac
import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from aspenfs import errors
from aspenfs.crypto.age.stream_reader import ByteStreamReader

FILE_KEY_BYTES: Final = 16
WRAPPED_BYTES: Final = FILE_KEY_BYTES + 16  # with the tag of ChaCha20-Poly1305
HEADER_BYTES_MAX: Final = 1 << 20  # some 600 post-quantum recipients, or 10,000 others
_TOO_LONG: Final = f"the header is too long: the limit is {HEADER_BYTES_MAX} bytes"
INTRO: Final = b"age-encryption.org/"
_VERSION: Final = INTRO + b"v1\n"
_COLUMNS: Final = 64
_ARGUMENTS: Final = re.compile(rb"-> [!-~]+( [!-~]+)*\n")
_BODY: Final = re.compile(rb"[A-Za-z0-9+/]{0,64}\n")


class Stanza(NamedTuple):
    """One recipient's entry in the header. `arguments[0]` is the recipient type, `body` the wrapped
    file key.
    """

    arguments: Sequence[str]
    body: bytes


def malformed(cause: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(f"invalid age header: {cause}")


def encode_base64(data: bytes) -> str:
    return base64.b64encode(data, padded=False).decode()


def decode_base64(text: str, size: int | None = None) -> bytes:
    """Decodes canonical, unpadded base64. Raises InvalidArgument if it is malformed or, given `size`, of
    another length.
    """
    try:
        data = base64.b64decode(text, validate=True, padded=False, canonical=True)
    except binascii.Error, ValueError:
        raise malformed("malformed or non-canonical base64") from None
    if size is not None and len(data) != size:
        raise malformed(f"expected {size} bytes, got {len(data)}")
    return data


def mac(file_key: bytes, header: bytes) -> bytes:
    """Returns the header's MAC. `header` includes everything up to and including the three dashes."""
    return hmac.digest(derive_key(file_key, b"", b"header"), header, "sha256")


def derive_key(secret: bytes, salt: bytes, info: bytes) -> bytes:
    return HKDF(hashes.SHA256(), 32, salt, info).derive(secret)


def encode(stanzas: Sequence[Stanza], file_key: bytes) -> bytes:
    lines = [_VERSION]
    for stanza in stanzas:
        lines.append(f"-> {' '.join(stanza.arguments)}\n".encode("ascii"))
        body = encode_base64(stanza.body).encode()
        # A body ends with a line that is not full, so the `+ 1` adds an empty one if need be.
        lines += [body[at : at + _COLUMNS] + b"\n" for at in range(0, len(body) + 1, _COLUMNS)]
    header = b"".join([*lines, b"---"])
    return header + b" " + encode_base64(mac(file_key, header)).encode() + b"\n"


class AgeHeader(NamedTuple):
    stanzas: Sequence[Stanza]
    signed: bytes
    mac: bytes

    def verify(self, file_key: bytes) -> None:
        if not hmac.compare_digest(mac(file_key, self.signed), self.mac):
            raise errors.InvalidArgument(
                "invalid age header: the MAC does not match, so the header was modified"
            )


def read(source: ByteStreamReader) -> AgeHeader:
    """Parses the header, and leaves `source` at the start of the payload."""
    if source.peek(len(_VERSION)) != _VERSION:
        if source.peek(len(INTRO)) == INTRO:
            raise malformed("this release does not support the file's version")
        raise malformed("this is not an age file")
    signed = bytearray(source.read(len(_VERSION)))
    stanzas = []
    while source.peek(3) != b"---":
        stanza, lines = _read_stanza(source, HEADER_BYTES_MAX - len(signed))
        stanzas.append(stanza)
        signed += lines
    if not stanzas:
        raise malformed("the file has no recipients")
    end = source.line(_COLUMNS)
    if not (end.startswith(b"--- ") and end.endswith(b"\n")):
        raise malformed("the MAC line is malformed")
    mac_text = end[4:-1].decode("latin-1")  # between "--- " and the line end
    return AgeHeader(stanzas, signed=bytes(signed) + b"---", mac=decode_base64(mac_text, 32))


def _read_stanza(source: ByteStreamReader, limit: int) -> tuple[Stanza, bytes]:
    """Parses one stanza of at most `limit` bytes. Returns it and its raw lines, which the MAC covers."""
    first = source.line(limit)
    if not _ARGUMENTS.fullmatch(first):
        raise malformed(_TOO_LONG if len(first) == limit else "a recipient stanza has a malformed first line")
    lines = [first]
    while True:
        line = source.line(_COLUMNS + 1)
        limit -= len(line)
        if not _BODY.fullmatch(line) or limit < len(first):
            raise malformed(
                _TOO_LONG
                if limit < len(first)
                else f"a line of a recipient stanza is too long (limit {_COLUMNS} characters), "
                "or is not base64"
            )
        lines.append(line)
        if len(line) <= _COLUMNS:  # a line that is not full ends the body
            break
    body = decode_base64(b"".join(line[:-1] for line in lines[1:]).decode())
    return Stanza(first[3:-1].decode().split(" "), body), b"".join(lines)
