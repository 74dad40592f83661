"""Handles the byte order marks of lines, for `aspen topic publish` and the mount. Payloads stay bytes."""

import codecs
from typing import Final

from aspenfs.text import not_text

_WIDE_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)  # and so UTF-32 LE


def refuse_wide_text(start: bytes) -> None:
    """Raises InvalidArgument if lines begin with the byte order mark of UTF-16 or UTF-32.

    Splitting such text at the byte of a newline would cut its characters apart.
    """
    if start.startswith(_WIDE_MARKS):
        raise not_text(1)


def keyed(line: bytes, separator: bytes) -> tuple[bytes, bytes] | None:
    """Splits a line into key and payload. Returns None if it is blank, and raises ValueError if it has no
    separator.

    A byte order mark is no part of a key: the first message of a file would go to another partition.
    """
    key, has_separator, payload = line.removeprefix(codecs.BOM_UTF8).partition(separator)
    if has_separator:
        return key, payload
    if key.strip():
        raise ValueError("no separator")
    return None
