"""Reads the lines of fstab(5), and escapes the fields of new ones."""

import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

FILE: Final = Path("/etc/fstab")
_OCTAL: Final = re.compile(rb"\\([0-3][0-7]{2})")


class Line(NamedTuple):
    spec: str
    mountpoint: str
    fs_type: str
    options: str


def escaped(field: str) -> str:
    """Escapes a field, with octal codes for whitespace, backslash and "#"."""
    return "".join(f"\\{ord(char):03o}" if char in " \t\n\\#" else char for char in field)


def unescaped(field: bytes) -> str:
    """Decodes a field, also one of the kernel's table of mounts. Undecodable bytes become surrogates."""
    return os.fsdecode(_OCTAL.sub(lambda match: bytes([int(match[1], 8)]), field))


def lines() -> Iterator[Line]:
    """Yields the lines that mount something; none if the file is unreadable."""
    try:
        content = FILE.read_bytes()
    except OSError:
        return
    for fields in map(bytes.split, content.splitlines()):
        if len(fields) >= len(Line._fields) and not fields[0].startswith(b"#"):
            yield Line(*map(unescaped, fields[: len(Line._fields)]))
