"""Parses hand-written JSON strictly: it refuses what the standard library silently accepts."""

import json
import math
from collections.abc import Mapping
from typing import Any, Final

from aspenfs import errors

_DOUBLE_DIGITS: Final = 17  # suffice to print any double


class RoundedNumber(float):
    """A parsed number whose text had other digits."""


class _CutNumber(RoundedNumber):
    """A parsed number whose text had too many digits for a double, or was too close to 0."""


def loads(text: str | bytes) -> Any:
    """Parses a JSON document; bytes may be UTF-8, UTF-16 or UTF-32. Raises ValueError if it is malformed.

    An object that names a field twice is refused (json.loads keeps the last one), and so are NaN, Infinity
    and numbers too large for a float (json.loads makes of them what is no JSON), and nesting beyond what
    Python's stack holds (json.loads raises RecursionError).
    """
    try:
        return json.loads(
            text, object_pairs_hook=_object, parse_float=parse_number, parse_constant=parse_number
        )
    except RecursionError:
        raise ValueError("arrays and objects nested too deeply") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, value in pairs:
        if name in found:
            raise ValueError(f"{name!r} stands twice in one object")
        found[name] = value
    return found


def parse_number(text: str) -> float:
    """Returns the nearest double, as a `RoundedNumber` if it loses digits. Raises ValueError if none."""
    number = float(text)
    if not math.isfinite(number):
        raise ValueError(f"{text[:40]} is not a number that JSON has")
    digits = _digits(text)
    if digits == _digits(repr(number)) or digits == _digits(f"{number:.{_DOUBLE_DIGITS}g}"):
        return number
    return RoundedNumber(number) if number and len(digits) <= _DOUBLE_DIGITS else _CutNumber(number)


def _digits(text: str) -> str:
    return text.lower().partition("e")[0].replace(".", "").strip("-0")


def rounded_numbers(value: Any) -> list[RoundedNumber]:
    """Returns the numbers in a parsed document that have lost digits."""
    found, pending = [], [value]
    while pending:
        item = pending.pop()
        if isinstance(item, RoundedNumber):
            found.append(item)
        elif isinstance(item, Mapping | list):
            pending += item.values() if isinstance(item, Mapping) else item
    return found


def check_digits(value: Any) -> tuple[str, ...]:
    """Raises InvalidArgument if a number in a parsed document is beyond a double's precision.

    If only its last digits differ, it returns a warning: the sender may have printed a double that way.
    """
    rounded = rounded_numbers(value)
    if any(isinstance(number, _CutNumber) for number in rounded):
        raise errors.InvalidArgument("a number would be rounded: store it as a string")
    return ("a number is rounded to the nearest double: a string keeps all digits",) if rounded else ()
