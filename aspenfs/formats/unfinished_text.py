"""Finds what is settled in a text whose writer may still add to it.

A file of settings is stored at close(2), whose error a shell ignores. So each appending write(2) checks the
text so far, and fails if nothing that follows could mend it. A write may end anywhere, even in a character.
This module knows the syntax; each feature checks its own fields.
"""

import codecs
import json
import re
import tomllib
from typing import Final

from aspenfs.formats.text import decode_text

_OPEN_ENDS: Final = "0", '""', "''"  # they may be the start of 0.5, or of a string of several lines
_CUT_TOKEN: Final = re.compile(r"[-+.\\\w]*")  # the rest of JSON that ends in a number, a word or an escape
_PROBE: Final = "key-that-no-file-has"


def decode_start(data: bytes) -> str:
    """Decodes the start of a text, whose last character may be incomplete. Raises InvalidArgument."""
    decoder = codecs.getincrementaldecoder("utf-8")("replace")
    decoder.decode(data)
    incomplete_character, _ = decoder.getstate()
    return decode_text(data.removesuffix(incomplete_character))


def settled_toml(text: str) -> str | None:
    """Returns the finished lines, in which any error is final. Returns None inside a list or a string."""
    last_line = text.rpartition("\n")[2]
    is_statement = not _toml_error(last_line) or not _toml_error(text)
    if is_statement and not last_line.endswith(_OPEN_ENDS):
        lines = f"{text}\n"
    else:
        lines = text.removesuffix(last_line)
    # Without the comment, tomllib would search to the end for the quote that the line `a = 'b` lacks.
    is_inside_value = _toml_error(f"{lines}#'\n").endswith("(at end of document)")
    return None if is_inside_value else lines


def is_above_tables(lines: str) -> bool:
    """Whether a key that follows these valid lines of TOML would be at the top level."""
    return _PROBE in lines or _PROBE in tomllib.loads(f"{lines}{_PROBE} = 0")


def _toml_error(text: str) -> str:
    try:
        tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        return str(error)
    return ""


def is_settled_json(text: str) -> bool:
    """Whether a text is a whole value, or has an error that nothing after it could mend."""
    try:
        json.loads(text)
    except json.JSONDecodeError as error:
        ends_in_string = error.msg.startswith("Unterminated string")
        return not ends_in_string and not _CUT_TOKEN.fullmatch(text, error.pos)
    except ValueError, RecursionError:  # too many digits or levels
        return True
    return True
