"""ASCII armor for age files: the strict PEM of RFC 7468 §3, as c2sp.org/age requires.

The only deviations accepted are surrounding white space, CRLF line ends and a byte order mark.
"""

import base64
import binascii
import re
from collections.abc import Iterable, Iterator
from typing import Final

from aspenfs import errors
from aspenfs.crypto.age.stream_reader import ByteStreamReader

BEGIN: Final = b"-----BEGIN AGE ENCRYPTED FILE-----"
END: Final = b"-----END AGE ENCRYPTED FILE-----"
_COLUMNS: Final = 64
_LINE_BYTES: Final = 48
_LINES: Final = 1024  # at a time
_FULL_LINES: Final = re.compile(rb"([A-Za-z0-9+/]{64}\r?\n)+")
_BLANK_BYTES_MAX: Final = 1024  # before and after it
_BOM: Final = b"\xef\xbb\xbf"


def _malformed(cause: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(f"invalid age armor: {cause}")


def encode(pieces: Iterable[bytes]) -> Iterator[bytes]:
    source = ByteStreamReader(pieces)
    yield BEGIN + b"\n"
    while block := source.read(_LINE_BYTES * 1024):
        yield base64.b64encode(block, wrapcol=_COLUMNS) + b"\n"
    yield END + b"\n"


def is_armored(source: ByteStreamReader) -> bool:
    """Returns whether the input looks armored, even with other text before the BEGIN line. `decode` validates
    it.
    """
    start = source.peek(_BLANK_BYTES_MAX + len(BEGIN))
    return start.removeprefix(_BOM).lstrip().startswith(b"-----BEGIN") or BEGIN.strip(b"-") in start


def decode(source: ByteStreamReader) -> Iterator[bytes]:
    start = source.peek(_BLANK_BYTES_MAX)
    source.read(len(start) - len(start.removeprefix(_BOM).lstrip()))
    if _line(source) != BEGIN:
        raise _malformed("the first line is not the BEGIN line of an age file")
    while full := _FULL_LINES.match(source.peek(_LINES * (_COLUMNS + 2))):
        yield base64.b64decode(source.read(full.end()), ignorechars=b"\r\n")
    line = _line(source)
    if line != END:
        yield _decoded(line)
        if _line(source) != END:
            raise _malformed("a line in the middle is too short, or the END line is missing")
    after = source.read(_BLANK_BYTES_MAX + 1)
    if after.strip() or len(after) > _BLANK_BYTES_MAX:
        raise _malformed("there is data after the END line")


def _line(source: ByteStreamReader) -> bytes:
    """Reads one line of armor and strips its LF or CRLF."""
    line = source.line(_COLUMNS + 2)
    text = line.removesuffix(b"\n").removesuffix(b"\r")
    # Only the END line may lack its line end.
    if len(text) > _COLUMNS or (text == line and text != END):
        raise _malformed(
            f"a line is too long (limit {_COLUMNS} characters)" if line else "the END line is missing"
        )
    return text


def _decoded(line: bytes) -> bytes:
    try:
        data = base64.b64decode(line, validate=True, canonical=True)
    except binascii.Error, ValueError:
        data = b""
    if not data:
        raise _malformed("expected a line of base64 data")
    return data
