"""Handles the marks and ends of lines, for `aspen topic publish` and the mount. Other bytes stay."""

import codecs
from typing import Final

from aspenfs.formats.text import not_text

_WIDE_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_BE)  # and so UTF-32 LE


def refuse_wide_text(start: bytes) -> None:
    """Raises InvalidArgument if lines begin with the byte order mark of UTF-16 or UTF-32.

    Splitting such text at the byte of a newline would cut its characters apart.
    """
    if start.startswith(_WIDE_MARKS):
        raise not_text(1)


def bare_line(line: bytes) -> bytes:
    """Returns a line, given without its LF, less the CR and the byte order mark that Windows programs add.

    Any line can have the mark, as after `cat a.csv b.csv`.
    """
    return line.removeprefix(codecs.BOM_UTF8).removesuffix(b"\r")


def keyed(line: bytes, separator: bytes) -> tuple[bytes, bytes] | None:
    """Splits a line into key and payload. Returns None if it is blank, and raises ValueError if it has no
    separator.
    """
    key, has_separator, payload = line.partition(separator)
    if has_separator:
        return key, payload
    if key.strip():
        raise ValueError("no separator")
    return None
