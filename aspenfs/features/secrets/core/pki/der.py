"""The few DER (ITU-T X.690) operations that `cryptography` lacks: for the strings in otherName SANs, and
large CRLs.
"""

from typing import Final

INTEGER: Final = 0x02
UTF8_STRING: Final = 0x0C
UTC_TIME: Final = 0x17
GENERALIZED_TIME: Final = 0x18
SEQUENCE: Final = 0x30
BIT_STRING: Final = 0x03


def element(tag: int, content: bytes) -> bytes:
    size = len(content)
    if size < 0x80:
        return bytes((tag, size)) + content
    length = size.to_bytes((size.bit_length() + 7) // 8, "big")
    return bytes((tag, 0x80 | len(length))) + length + content


def utf8(text: str) -> bytes:
    return element(UTF8_STRING, text.encode())


def text_of(der: bytes) -> str | None:
    """Decodes a UTF8String. Returns None if `der` is anything else."""
    try:
        return content_of(der).decode() if der[:1] == bytes((UTF8_STRING,)) else None
    except ValueError:  # UnicodeDecodeError is one
        return None


def children(content: bytes) -> list[tuple[bytes, int]]:
    """Splits `content` into its elements. Returns each one's full encoding and content size. Raises
    ValueError.
    """
    elements = []
    at = 0
    while at < len(content):
        start, at = at, at + 2
        # The tag and the length's first byte. A size of -1 stands for a malformed length.
        size = content[start + 1] if at <= len(content) else -1
        if size >= 0x80:  # the long form: the low bits count the bytes of the length, which follow
            count = size & 0x7F
            size = int.from_bytes(content[at : at + count], "big") if 0 < count <= 4 else -1
            at += count
        at += size
        if size < 0 or at > len(content):
            raise ValueError("a DER element is longer than its container")
        elements.append((content[start:at], size))
    return elements


def content_of(der: bytes) -> bytes:
    """Returns the content of a single element, without tag and length. Raises ValueError if it is
    malformed.
    """
    ((whole, size),) = children(der)
    return whole[len(whole) - size :]
