"""The input of `aspen topic publish`, however its file was saved."""

import codecs
import os
from pathlib import Path
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.console.output import Failure
from aspenfs.features.topics.cli import input
from aspenfs.features.topics.core.model import PAYLOAD_BYTES_MAX

TEXT = "anna\tĊ one\r\n\r\nzoë\t😀\r\n\r\n"  # in UTF-16, Ċ contains the byte of a newline
WANTED = [(b"anna", "Ċ one".encode()), ("zoë".encode(), "😀".encode())]


def read(data: bytes, separator: bytes = b"", *, is_text: bool = False) -> list[tuple[bytes, bytes]]:
    reading, writing = os.pipe()
    with open(reading, "rb"):
        with open(writing, "wb") as pipe:
            pipe.write(data)
        form = input.MessageFormat(b"", separator, {})
        found = input.lines(reading, is_text=is_text, has_keys=bool(separator))
        return [(one.key, one.payload) for records in found for one in form.messages(records)]


@pytest.mark.parametrize("codec", ["utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
def test_lines_behind_a_wide_mark_are_refused(codec: str) -> None:
    for separator, is_text in ((b"", False), (b"\t", False), (b"", True)):
        with pytest.raises(errors.InvalidArgument, match=r"not UTF-8 text: line 1 .*iconv"):
            read(f"\ufeff{TEXT}".encode(codec), separator, is_text=is_text)


def test_records_that_end_in_nul_stay_exact_behind_a_wide_mark(tmp_path: Path) -> None:
    (tmp_path / "input").write_bytes(b"\xff\xfea\0b\n")
    with open(tmp_path / "input", "rb") as file:
        found = [record.content for records in input.null_ended(file.fileno()) for record in records]
    assert found == [b"\xff\xfea", b"b\n"]


@pytest.mark.parametrize("line", [b"caf\xe9", "k".encode("utf-16-le")])
def test_other_bytes_are_refused_as_text_and_kept_otherwise(line: bytes, capsys: Any) -> None:
    with pytest.raises(errors.InvalidArgument, match=r"not UTF-8 text: line 3 .*iconv"):
        read(b"a\r\n\r\n" + line, is_text=True)
    assert read(line) == [(b"", line)]
    assert ("iconv" in capsys.readouterr().err) == (b"\0" in line)


@pytest.mark.parametrize("saved", [TEXT, "\ufeff" + TEXT, TEXT.replace("\n", ""), TEXT.strip()])
def test_text_loses_marks_returns_and_blank_lines(saved: str) -> None:
    assert read(saved.encode(), b"\t", is_text=True) == WANTED


def test_lines_lose_a_mark_and_the_return_at_their_end(capsys: Any) -> None:
    saved = codecs.BOM_UTF8 + b"k=a\r\n"
    assert read(2 * saved + b"\xff\r\r\nb\r") == [(b"", line) for line in (b"k=a", b"k=a", b"\xff\r", b"b")]
    assert read(saved + b"\r\n", b"=") == [(b"k", b"a")]
    assert (read(b""), read(b"a\n\nb\n")) == ([], [(b"", b"a"), (b"", b""), (b"", b"b")])
    assert not capsys.readouterr().err
    assert read(b"a\rb\r") == [(b"", b"a\rb")]
    assert "line 1 has a carriage return" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b"k=1\n\nno key\n", "line 3: missing the key separator '='"),
        (b"k=1\n" + b"k" * 1025 + b"=1", "line 2: the key is too long: 1025 bytes"),
    ],
    ids=range(2),
)
def test_an_error_names_its_line(data: bytes, words: str) -> None:
    with pytest.raises(Failure, match=words):
        read(data, b"=")


def test_a_line_without_an_end_is_not_read_beyond_the_limit(tmp_path: Path) -> None:
    with open(tmp_path / "input", "w+b", buffering=0) as file:
        size = file.truncate(2 * PAYLOAD_BYTES_MAX)
        with pytest.raises(Failure, match="line 1: a payload may have at most"):
            next(input.lines(file.fileno(), is_text=False, has_keys=False))
        assert file.tell() < size
