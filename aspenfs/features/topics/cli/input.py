"""Splits the input of `aspen topic publish` into records, and turns these into messages.

A payload keeps every byte unless the input is text: with --text, or in UTF-16 or UTF-32.
"""

import codecs
import os
from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.console.output import Failure, escape_bytes
from aspenfs.features.topics.cli.messages import note
from aspenfs.features.topics.core import model, text_encoding
from aspenfs.limits import MIB

_START_BYTES: Final = 16  # suffice to tell the encoding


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
    return _records(((data, True) for data in _pieces(descriptor, b"")), b"\0", "record")


def lines(descriptor: int, *, is_text: bool, has_keys: bool) -> Iterator[list[InputRecord]]:
    """Yields the lines of a stream, as many at a time as have arrived. The last one needs no newline.

    The stream is read as text with `is_text`, after a byte order mark of UTF-16 or UTF-32, or if it has keys
    and looks like UTF-16. Otherwise its bytes stay as they are, and at most one note suggests --text.
    """
    start = b""
    while len(start) < _START_BYTES and not _shows_encoding(start) and (data := os.read(descriptor, MIB)):
        start += data
    apparent = text_encoding.apparent_encoding(start)
    codec = text_encoding.marked_encoding(start) or (apparent if is_text or has_keys else "")
    pieces = _pieces(descriptor, start) if start else iter([b""])
    if codec or is_text:
        for records in _records(map(text_encoding.Recoder(codec).recode, pieces), b"\n", "line"):
            yield _text_lines(records)
    else:
        yield from _raw_lines(pieces, looks_like_utf16=bool(apparent), has_keys=has_keys)


def _raw_lines(
    pieces: Iterable[bytes], *, looks_like_utf16: bool, has_keys: bool
) -> Iterator[list[InputRecord]]:
    """Yields lines with all their bytes, and prints at most one note if they seem to be meant as text."""
    oddity = "the input looks like UTF-16, and is published as bytes" if looks_like_utf16 else ""
    last = None
    for records in _records(((data, True) for data in pieces), b"\n", "line"):
        if last is None:
            oddity = oddity or _oddity(records[0].content, has_keys=has_keys)
            if oddity:
                note(f"{oddity}; --text reads the input as text")
        last = records[-1]
        yield records
    if last is not None and not (last.content or oddity or has_keys):
        note(f"line {last.number} is empty, and became an empty message; --text skips such lines")


def _shows_encoding(start: bytes) -> bool:
    """Whether `start` suffices to detect the encoding, so that a short typed line need not wait."""
    return b"\n" in start and (b"\0" not in start or len(start) % 2 == 0)


def _oddity(first: bytes, *, has_keys: bool) -> str:
    if first.startswith(codecs.BOM_UTF8) and not has_keys:
        return "line 1 begins with a byte order mark, which stays in its payload"
    return "line 1 has a carriage return, which stays in its payload" if b"\r" in first else ""


def _text_lines(records: list[InputRecord]) -> list[InputRecord]:
    cleaned = [line._replace(content=line.content.removeprefix(codecs.BOM_UTF8)) for line in records]
    for line in cleaned:
        if b"\0" in line.content:
            raise line.failure(
                "text cannot contain a NUL byte", "save the input as UTF-8, or publish it with --file"
            )
    return [line for line in cleaned if line.content.strip()]


def _pieces(descriptor: int, start: bytes) -> Iterator[bytes]:
    """Yields `start`, then the rest of the stream in pieces, then b"" to mark the end."""
    if start:
        yield start
    while data := os.read(descriptor, MIB):
        yield data
    yield b""


def _records(pieces: Iterable[tuple[bytes, bool]], end: bytes, unit: str) -> Iterator[list[InputRecord]]:
    """Splits pieces of input into records at `end`, and yields the complete ones in lists.

    Each piece comes with a flag, which is False if the input after it could not be decoded.
    """
    rest = bytearray()
    count = 0
    for data, is_valid in pieces:
        rest += data
        if end in data:
            *whole, last = bytes(rest).split(end)
            yield [InputRecord(content, unit, number) for number, content in enumerate(whole, count + 1)]
            rest = bytearray(last)
            count = count + len(whole)
        if not is_valid:
            raise InputRecord(b"", unit, count + 1).failure(
                "the input begins as UTF-16 or UTF-32, but is truncated or damaged at this line",
                "save it again as UTF-8, or publish it whole with --file",
            )
        if len(rest) > model.PAYLOAD_BYTES_MAX:
            raise InputRecord(b"", unit, count + 1).failure(str(model.too_large()), name="TooLarge")
    if rest:
        yield [InputRecord(bytes(rest), unit, count + 1)]
