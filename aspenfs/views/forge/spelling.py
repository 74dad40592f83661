"""How titles, people, checks and times are spelled in the names and texts of files."""

import re
from datetime import UTC, datetime
from typing import Final
from urllib.parse import unquote

SLUG_CHARS_MAX: Final = 40


def slug(title: str) -> str:
    """Letters and digits of a title, which need no quoting in a shell."""
    return re.sub(r"\W+", "-", title.lower()).strip("-")[:SLUG_CHARS_MAX]


def file_name(text: str) -> bytes:
    """With %2F for a slash, %25 for a percent sign and %2E for a leading dot."""
    return re.sub(r"[/%]|^\.", lambda found: f"%{ord(found[0]):02X}", text).encode()


def from_file_name(name: bytes) -> str:
    return unquote(name.decode(errors="surrogateescape"), errors="surrogateescape")


def timestamp(time_ns: int) -> str:
    return f"{datetime.fromtimestamp(time_ns // 1_000_000_000, UTC):%Y-%m-%dT%H:%M:%SZ}"
