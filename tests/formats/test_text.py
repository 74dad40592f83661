"""Bytes become text as UTF-8, and anything else gets one message."""

import tomllib

import pytest

from aspenfs import errors
from aspenfs.formats.text import decode_text, toml_value
from aspenfs.formats.unfinished_text import decode_start

TEXT = "a\r\nü€😀"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_mark_is_dropped_and_a_write_may_end_anywhere(encoding):
    data = TEXT.encode(encoding)
    assert decode_text(data) == TEXT
    starts = {decode_start(data[:end]) for end in range(len(data) + 1)}
    assert starts == {TEXT[:end] for end in range(len(TEXT) + 1)}


@pytest.mark.parametrize("decode", [decode_text, decode_start])
@pytest.mark.parametrize(
    ("data", "line"),
    [
        ("hush".encode("utf-16"), 1),
        ("hush".encode("utf-16-be"), 1),
        ("hush".encode("utf-32"), 1),
        (b"\xef\xbb\xbfhush\n\xe9\n", 2),
        (b"hush\r\n\r\n\0", 3),
    ],
)
def test_other_bytes_are_refused_with_their_line_and_never_shown(decode, data, line):
    with pytest.raises(errors.InvalidArgument, match=f"not UTF-8 text: line {line} .*iconv") as caught:
        decode(data)
    assert "hush" not in str(caught.value)


def test_tomllib_reads_back_a_value():
    value = ['"\\\n\x7fü😀', 1, 0.5, True]
    assert tomllib.loads(f"a = {toml_value(value)}") == {"a": value}
