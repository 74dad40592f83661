"""Converts titles, user names, check names and times to the form that they have in file names and
contents.
"""

import re
from typing import Final
from urllib.parse import unquote

SLUG_CHARS_MAX: Final = 40


def slug(title: str) -> str:
    """Returns a short lower-case form of a title, with dashes between words, which a shell takes as it is."""
    return re.sub(r"\W+", "-", title.lower()).strip("-")[:SLUG_CHARS_MAX]


def file_name(text: str) -> bytes:
    """Escapes text as a file name: %2F for a slash, %25 for a percent sign and %2E for a leading dot."""
    return re.sub(r"[/%]|^\.", lambda matched: f"%{ord(matched[0]):02X}", text).encode()


def from_file_name(name: bytes) -> str:
    return unquote(name.decode(errors="surrogateescape"), errors="surrogateescape")
