"""Converts between bytes and text at the edges: files that people edit, JSON, and names in commands."""

import binascii
import codecs
import shlex
from collections.abc import Mapping
from typing import Any, Final

from aspenfs import errors

_BOMS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # it begins with the mark of UTF-16
    (codecs.BOM_UTF32_BE, "utf-32-be"),
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


def decode_text(data: bytes) -> str:
    """Decodes a file as UTF-8, or as its byte order mark says. Raises InvalidArgument if that fails."""
    encoding = "utf-8"
    for bom, name in _BOMS:
        if data.startswith(bom):
            data = data[len(bom) :]
            encoding = name
            break
    try:
        return data.decode(encoding)
    except UnicodeDecodeError as error:
        raise errors.InvalidArgument(
            f"invalid text: byte {error.start} is not valid {encoding.upper()}"
        ) from None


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
