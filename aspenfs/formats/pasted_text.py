"""Writes bytes as one word that people copy between hosts, and finds that word again in what they paste.

The word is a prefix that ends in a hyphen, and unpadded base64url of the bytes and 4 bytes of their SHA-256.
"""

import base64
import binascii
import hashlib
import re
from typing import Final

_CHECKSUM_BYTES: Final = 4
_CHARACTERS_MAX: Final = 4096
_PIECE: Final = re.compile(r"[\w-]+", re.ASCII)


def encode(prefix: str, data: bytes) -> str:
    return prefix + base64.urlsafe_b64encode(data + _checksum(data), padded=False).decode("ascii")


def find(prefix: str, text: str) -> bytes | None:
    """Returns the bytes of the word in `text`, or None if the prefix is missing. Raises ValueError if the
    word is damaged or cut off.

    It tolerates quotes, other words around it, and line breaks inside it.
    """
    begin = re.search(r"\W*".join(prefix[:-1]) + r"\W*?-", text, re.ASCII)
    if begin is None:
        return None
    body = ""
    for piece in _PIECE.finditer(text, begin.end()):
        body += piece[0]
        if len(body) > _CHARACTERS_MAX:
            break
        if (data := _verified(body)) is not None:  # its checksum tells where the word ends
            return data
    raise ValueError("damaged or cut off")


def _verified(body: str) -> bytes | None:
    try:
        data = base64.b64decode(body, altchars=b"-_", validate=True, padded=False)
    except binascii.Error:
        return None
    packed = data[:-_CHECKSUM_BYTES]
    checksum = data[-_CHECKSUM_BYTES:]
    return packed if _checksum(packed) == checksum else None


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_CHECKSUM_BYTES]
