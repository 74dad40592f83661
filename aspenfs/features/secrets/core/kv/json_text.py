"""Tells whether the content of a secret's file is a JSON object, a slip in one, or some other text.

Only a valid object has fields. A comment above it or a lost brace is a slip, while a password such as {SHA}…
or a YAML file is other text. `engines/lost_fields.py` decides what happens to a slip.
"""

import codecs
import json
import math
import re
from collections.abc import Iterable
from typing import Any, Final

from aspenfs.formats.unfinished_text import is_settled_json

_OBJECT_START: Final = re.compile(r'\s*\{\s*"')
_QUOTES: Final = "\"'\u2018\u2019“”"  # a word processor makes curly ones
_NAME: Final = f"[{_QUOTES}]([^{_QUOTES}]*)[{_QUOTES}]"
_QUOTED_NAME: Final = re.compile(rf"{_NAME}\s*:")
_FIRST_NAME: Final = re.compile(rf"\s*\{{\s*(?:{_NAME}|([^\s:]+)\s*:)")  # it may have lost its quotes
_NO_FIELD: Final = r'(?!\s*"[^"{}]*"\s*:)[^{}]*'  # {{"user": "app"}} is an object with doubled braces
_PLACEHOLDER: Final = re.compile(rf"\{{\{{{_NO_FIELD}\}}\}}|\$\{{{_NO_FIELD}\}}")  # {{ pw }} and ${PW}
_LINE_END: Final = re.compile(r"[\r\n]")


def is_object(content: bytes) -> bool:
    """Whether `content` is a JSON object without repeated fields, and with only finite numbers."""
    try:
        text = content.decode(_encoding(content))
    except UnicodeDecodeError:
        return False
    return text.lstrip().startswith("{") and _is_value(text)


def has_brace(content: bytes) -> bool:
    return b"{" in content or b"}" in content


def resembles_object(content: bytes, field_names: Iterable[str]) -> bool:
    """Whether `content` begins like any JSON object, or looks like one that has a field of these names."""
    text = content.decode(_encoding(content), errors="replace")
    if _OBJECT_START.match(text):
        return True
    text = _PLACEHOLDER.sub("", text)
    names = set(_QUOTED_NAME.findall(text)) if "{" in text or "}" in text else set()
    if first_name := _FIRST_NAME.match(text):
        names.update(first_name.groups())
    return not names.isdisjoint(field_names)


def is_json_or_lines(content: bytes) -> bool:
    """Whether `content` is one JSON value, or has one on each line that is not blank."""
    try:
        text = content.decode(_encoding(content))
    except UnicodeDecodeError:
        return False
    return _is_value(text) or _are_values(_LINE_END.split(text))


def can_be_completed(content: bytes) -> bool:
    """Whether `is_json_or_lines` holds for `content`, or may hold after further writes."""
    try:
        text = codecs.getincrementaldecoder(_encoding(content))().decode(content)
    except UnicodeError:
        return False
    has_gap = "\0" in text  # a program that writes out of order will fill it
    if has_gap or _can_become_value(text):
        return True
    *finished_lines, last_line = _LINE_END.split(text)
    return _are_values(finished_lines) and _can_become_value(last_line)


def _can_become_value(text: str) -> bool:
    return _is_value(text) or not is_settled_json(text)


def _are_values(lines: Iterable[str]) -> bool:
    return all(_is_value(line) for line in lines if line.strip())


def _is_value(text: str) -> bool:
    try:
        json.loads(text, object_pairs_hook=_once, parse_constant=_finite, parse_float=_finite)
    except ValueError, RecursionError:
        return False
    return True


def _encoding(content: bytes) -> str:
    """Returns the codec that drops a file's byte order mark. `json.loads`, by which every release reads the
    stored fields, chooses the same one.
    """
    return "utf-16" if content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"


def _once(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    """Makes a dict of the fields of a JSON object. Raises ValueError if a name is repeated."""
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise ValueError("duplicate field name")
    return fields


def _finite(text: str) -> float:
    """Parses a JSON float. Raises ValueError for NaN or an overflow such as 1e999, which a JSON response
    cannot hold.
    """
    number = float(text)
    if not math.isfinite(number):
        raise ValueError("not a finite number")
    return number
