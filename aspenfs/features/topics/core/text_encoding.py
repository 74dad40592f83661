"""Decodes lines and keys as editors, Windows and spreadsheets save them, for `aspen topic publish` and the
mount.

Payloads are bytes, so nothing here changes one unless its input is known to be text.
"""

import codecs
import re
from typing import Final

_MARKS: Final = (  # UTF-32 first: one of its marks begins with one of UTF-16
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
)
_UNMARKED: Final = (  # eight characters of Latin-1, or a whole line of them
    (re.compile(rb"(?:[^\0]\0){8}|(?:[^\0]\0)+\n\0"), "utf-16-le"),
    (re.compile(rb"(?:\0[^\0]){8}|(?:\0[^\0])+\0\n"), "utf-16-be"),
)


def marked_encoding(start: bytes) -> str:
    """Returns the codec of UTF-16 or UTF-32 if the input begins with its byte order mark, else ""."""
    return next((codec for mark, codec in _MARKS if start.startswith(mark)), "")


def apparent_encoding(start: bytes) -> str:
    """Returns the codec if the input looks like UTF-16 without a byte order mark, else ""."""
    return next((codec for pattern, codec in _UNMARKED if pattern.match(start)), "")


class Recoder:
    """Converts text, piece by piece, to UTF-8 with LF line endings. Without a codec it changes only the line
    endings.
    """

    def __init__(
        self, codec: str, decoding: tuple[bytes, int] | None = None, after_return: bool = False
    ) -> None:
        self._decoder = codecs.getincrementaldecoder(codec)("surrogatepass") if codec else None
        self._codec = codec
        self._after_return = after_return
        if self._decoder is not None and decoding is not None:
            self._decoder.setstate(decoding)

    def state(self) -> tuple[str, tuple[bytes, int] | None, bool]:
        """Returns the arguments for a recoder that continues this one's text."""
        return self._codec, self._decoder.getstate() if self._decoder else None, self._after_return

    def recode(self, data: bytes) -> tuple[bytes, bool]:
        """Converts the next piece; an empty one ends the input. Returns the text up to any invalid bytes, and
        whether all was valid.
        """
        is_valid = True
        if self._decoder is not None:
            try:
                data = self._decoder.decode(data, final=not data).encode()
            except UnicodeEncodeError as error:
                data = error.object[: error.start].encode()
                is_valid = False
            except UnicodeDecodeError as error:
                before = error.object[: error.start].decode(error.encoding, "replace")
                data = before.encode()
                is_valid = False
        if not data:
            return data, is_valid
        # If a CRLF is split between two pieces, its CR has become an LF already, so its LF is skipped.
        skipped = self._after_return and data.startswith(b"\n")
        self._after_return = data.endswith(b"\r")
        return data[skipped:].replace(b"\r\n", b"\n").replace(b"\r", b"\n"), is_valid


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
