"""Converts between bytes and text at the edges: files that people edit, JSON, and names in commands."""

import binascii
import json
import shlex
from collections.abc import Collection, Mapping
from typing import Any

from aspenfs import errors


def decode_text(data: bytes, first_line: int = 1) -> str:
    """Decodes UTF-8, and drops its byte order mark. Raises InvalidArgument for any other bytes.

    `first_line` is the number of the line with which `data` begins.
    """
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise not_text(first_line + error.object.count(b"\n", 0, error.start)) from None
    if "\0" in text:  # UTF-16 without a mark is often valid UTF-8, with a NUL beside each letter
        raise not_text(first_line + text.count("\n", 0, text.index("\0")))
    return text


def not_text(line: int) -> errors.InvalidArgument:
    """Returns the error for input that is not UTF-8 text. It quotes nothing, since that may be a secret."""
    return errors.InvalidArgument(
        f"not UTF-8 text: line {line} has a NUL or an invalid byte; convert it with "
        "`iconv -f ENCODING -t UTF-8`, where ENCODING is for example UTF-16 or WINDOWS-1252"
    )


def toml_value(value: object) -> str:
    """Formats a string, number, boolean or list as TOML. Their JSON is valid TOML, once DEL is escaped."""
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def json_bytes(name: str, data: bytes) -> dict[str, str]:
    """Returns JSON fields for bytes: {name: text}, or {name: base64, name_encoding: "base64"} if they are not
    UTF-8.
    """
    try:
        return {name: data.decode("utf-8")}
    except UnicodeDecodeError:
        return {name: binascii.b2a_base64(data, newline=False).decode("ascii"), f"{name}_encoding": "base64"}


def from_json_bytes(body: Mapping[str, Any], name: str) -> bytes:
    """Decodes bytes from JSON fields in the format of `json_bytes`. Raises ValueError if they are
    malformed.
    """
    data = body.get(name)
    if not isinstance(data, str):
        raise ValueError(f"{name!r} must be text")
    encoding = body.get(f"{name}_encoding", "utf-8")
    if encoding == "base64":
        return binascii.a2b_base64(data, strict_mode=True)
    if encoding != "utf-8":
        raise ValueError(f'"{name}_encoding" must be "base64" or absent')
    try:
        return data.encode("utf-8")
    except UnicodeEncodeError:
        raise ValueError(f'{name!r} is not text: write it as base64, with "{name}_encoding"') from None


def shell_word(name: bytes) -> str:
    """Quotes a name. One that a terminal cannot show gets the form $'...', with octal escapes."""
    text = name.decode(errors="surrogateescape")
    if text.isprintable():
        return shlex.quote(text)
    # Quotes and backslashes are escaped too, so a shell without $'...' still sees one harmless word.
    escaped = (chr(byte) if 32 <= byte < 127 and byte not in b"'\\" else f"\\{byte:03o}" for byte in name)
    return f"$'{''.join(escaped)}'"


def common_prefix(values: Collection[bytes]) -> bytes:
    """Returns the longest bytes with which all values begin."""
    first = min(values, default=b"")
    last = max(values, default=b"")
    for length, (byte, other_byte) in enumerate(zip(first, last, strict=False)):
        if byte != other_byte:
            return first[:length]
    return first
