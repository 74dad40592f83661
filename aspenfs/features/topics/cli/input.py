"""Splits the input of `aspen topic publish` into records, and turns these into messages.

A line loses its line end and a byte order mark. Other records keep every byte.
"""

import io
import os
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from aspenfs import errors
from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.topics.cli.messages import note
from aspenfs.features.topics.core import model, text_encoding
from aspenfs.formats.text import decode_text
from aspenfs.limits import MIB


class InputRecord(NamedTuple):
    """One line, NUL-ended record or argument of the input. An error names it as in "line 7"."""

    content: bytes
    unit: str
    number: int

    def failure(self, cause: str, advice: str = "", name: str = "Refused") -> Failure:
        return Failure(f"{self.unit} {self.number}: {cause}", advice=advice, name=name)


class MessageFormat(NamedTuple):
    """Turns input records into messages.

    With a `separator`, each record begins with its own key; otherwise all get `key`.
    """

    key: bytes
    separator: bytes
    headers: Mapping[str, bytes]

    def messages(self, records: Iterable[InputRecord]) -> Iterator[model.TopicMessage]:
        for record in records:
            parts = self._split(record)
            if parts is None:
                continue  # a blank line
            key, payload = parts
            message = model.TopicMessage(payload, key, self.headers)
            if len(key) > model.KEY_BYTES_MAX or len(payload) > model.PAYLOAD_BYTES_MAX:
                try:
                    model.check_message(message)  # for the text of its error
                except errors.TooLarge as error:
                    raise record.failure(str(error), name="TooLarge") from None
            yield message

    def _split(self, record: InputRecord) -> tuple[bytes, bytes] | None:
        if not self.separator:
            return self.key, record.content
        try:
            pair = text_encoding.keyed(record.content, self.separator)
            if pair is not None or record.unit != "message":  # an empty argument is an unset variable
                return pair
        except ValueError:
            pass
        raise record.failure(
            f"missing the key separator {os.fsdecode(self.separator)!r}: "
            f"{escape_bytes(record.content, limit=60)}",
            "in bash, write a tab as $'\\t'" if self.separator == b"\\t" else "",
        )


def null_ended(descriptor: int) -> Iterator[list[InputRecord]]:
    """Yields the NUL-ended records of a stream, as many at a time as have arrived. The last needs no NUL."""
    return _records(_pieces(descriptor), b"\0", "record")


def lines(descriptor: int, *, is_text: bool, has_keys: bool) -> Iterator[list[InputRecord]]:
    """Yields the lines of a stream, as many at a time as have arrived. The last one needs no newline.

    With `is_text`, a CR alone also ends a line, and blank lines are left out. Raises InvalidArgument for
    lines in UTF-16, and with `is_text` for all that are not UTF-8.
    """
    if is_text:
        return map(_text_lines, _records(_with_unix_line_ends(_pieces(descriptor)), b"\n", "line"))
    return _raw_lines(_pieces(descriptor), has_keys=has_keys)


def _raw_lines(pieces: Iterable[bytes], *, has_keys: bool) -> Iterator[list[InputRecord]]:
    """Yields lines of any bytes, and prints at most one note if they seem to be meant as text."""
    oddity = ""
    last = None
    for ended in _records(pieces, b"\n", "line"):
        records = [line._replace(content=text_encoding.bare_line(line.content)) for line in ended]
        if last is None:
            text_encoding.refuse_wide_text(records[0].content)
            oddity = _oddity(records[0].content)
            if oddity:
                note(oddity)
        last = records[-1]
        yield records
    if last is not None and not (last.content or oddity or has_keys):
        note(f"line {last.number} is empty, and became an empty message; --text skips such lines")


def _oddity(first: bytes) -> str:
    if b"\0" in first:
        return "line 1 has a NUL byte, and is published as bytes; if it is UTF-16, convert it with iconv"
    if b"\r" in first:
        return "line 1 has a carriage return inside, which stays in its payload; --text ends a line there"
    return ""


def _text_lines(records: list[InputRecord]) -> list[InputRecord]:
    cleaned = [line._replace(content=decode_text(line.content, line.number).encode()) for line in records]
    return [line for line in cleaned if line.content.strip()]


def _with_unix_line_ends(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Turns CRLF and CR into LF, also where a piece ends inside a CRLF. Latin-1 maps each byte to itself."""
    newlines = io.IncrementalNewlineDecoder(None, translate=True)
    for piece in pieces:
        yield newlines.decode(piece.decode("latin-1")).encode("latin-1")


def _pieces(descriptor: int) -> Iterator[bytes]:
    while data := os.read(descriptor, MIB):
        yield data


def _records(pieces: Iterable[bytes], end: bytes, unit: str) -> Iterator[list[InputRecord]]:
    """Splits pieces of input into records at `end`, and yields the complete ones in lists."""
    rest = bytearray()
    count = 0
    for data in pieces:
        rest += data
        if end in data:
            *whole, last = bytes(rest).split(end)
            yield [InputRecord(content, unit, number) for number, content in enumerate(whole, count + 1)]
            rest = bytearray(last)
            count = count + len(whole)
        if len(rest) > model.PAYLOAD_BYTES_MAX:
            raise InputRecord(b"", unit, count + 1).failure(str(model.too_large()), name="TooLarge")
    if rest:
        yield [InputRecord(bytes(rest), unit, count + 1)]
