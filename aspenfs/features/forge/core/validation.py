"""Validates and limits the text that users write into issues, patches and check results."""

import re
from collections.abc import Sequence
from typing import Final

from aspenfs import errors
from aspenfs.limits import KIB

TITLE_CHARS_MAX: Final = 250
TEXT_BYTES_MAX: Final = 64 * KIB  # a body or a comment
LABEL_CHARS_MAX: Final = 60  # a file name has room for it in UTF-8
CONTROLS: Final = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
_NO_TEXT: Final = re.compile("[\x00\ud800-\udfff]")


def check_line(field: str, given: object, chars_max: int = TITLE_CHARS_MAX, *, empty: bool = False) -> str:
    """Returns a one-line field, stripped of white space. Raises InvalidArgument if it is invalid or
    too long.
    """
    line = _string(field, given).replace("\t", " ").strip()
    if not line and not empty:
        raise errors.InvalidArgument(f"{field}: must not be empty")
    if len(line) > chars_max:
        raise errors.InvalidArgument(f"{field}: too long: {len(line)} characters; the limit is {chars_max}")
    if CONTROLS.search(line):
        raise errors.InvalidArgument(f"{field}: must be one line without control characters")
    return line


def check_text(field: str, given: object) -> str:
    """Returns a text with LF as its line ends. Raises InvalidArgument if it is no text, or TooLarge."""
    text = _string(field, given).replace("\r\n", "\n").replace("\r", "\n")
    if (size := len(text.encode())) > TEXT_BYTES_MAX:
        raise errors.TooLarge(f"{field}: too long: {size} bytes; the limit is {TEXT_BYTES_MAX}")
    return text


def check_label(field: str, given: object) -> str:
    """Returns a label or assignee name. Raises InvalidArgument unless it can also serve as a file name."""
    name = check_line(field, given, LABEL_CHARS_MAX)
    if name.startswith(".") or "/" in name or "," in name:
        raise errors.InvalidArgument(f"{field}: {name!r} must not begin with a dot, or contain / or a comma")
    return name


def check_choice(field: str, given: object, choices: Sequence[str]) -> str:
    if not isinstance(given, str) or given not in choices:
        raise errors.InvalidArgument(f"{field}: {given!r:.60} is not one of {', '.join(choices)}")
    return given


def _string(field: str, given: object) -> str:
    if not isinstance(given, str) or _NO_TEXT.search(given):
        raise errors.InvalidArgument(f"{field}: must be valid UTF-8")
    return given.removeprefix("\ufeff")
