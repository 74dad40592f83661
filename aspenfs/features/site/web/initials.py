"""The initials that stand for a person on the web pages, in place of a picture."""

import re
import zlib
from typing import Final

HUES: Final = 8  # the style sheet has a class for each


def initials_of(name: str) -> str:
    """Returns "AL" for ann.lee and for oidc:ann.lee@example.org, "A" for ann, and "?" without a letter."""
    own_part = name.partition("@")[0].rpartition(":")[2]
    words = re.findall(r"[^\W_]+", own_part)
    return "".join(word[0] for word in words[:2]).upper()[:2] or "?"


def hue_of(name: str) -> int:
    return zlib.crc32(name.encode(errors="replace")) % HUES
