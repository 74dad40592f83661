"""Reads and writes JSON without rounding its numbers, for the values of secrets.

A fraction that a double cannot hold is parsed as a float that also has its text. Code that computes with it
gets the nearest double, and `dumps` writes the text again.
"""

import json
from typing import Any, Final

_ENCODER: Final = json.JSONEncoder()
_PACKED_INTEGERS: Final = range(-(2**63), 2**64)  # those that msgpack carries


class _LongFraction(float):
    text: str


def parse_fraction(text: str) -> float:
    number = float(text)
    if text == (shortest := repr(number)) or _digits(text) == _digits(shortest):
        return number
    fraction = _LongFraction(number)
    fraction.text = text
    return fraction


def _digits(text: str) -> str:
    """Returns the significant digits of a number: "12" for "-0.0120e5"."""
    return text.lower().partition("e")[0].replace(".", "").strip("-0")


def loads(text: str | bytes) -> Any:
    return json.loads(text, parse_float=parse_fraction)


def long_numbers(value: Any) -> list[int | float]:
    """Returns the fractions and integers in a document that do not fit into 64 bits."""
    numbers: list[int | float] = []
    pending: list[Any] = [(value,)]
    while pending:
        for item in pending.pop():
            if (kind := type(item)) is str or item is None:
                continue
            if isinstance(item, dict):
                pending.append(item.values())
            elif kind is list or kind is tuple:
                pending.append(item)
            elif kind is _LongFraction or (kind is int and item not in _PACKED_INTEGERS):
                numbers.append(item)
    return numbers


def dumps(value: Any, encoder: json.JSONEncoder = _ENCODER) -> str:
    """Returns a document as `encoder` writes it, but with all digits. The encoder must not indent."""
    return dumps_long(value, encoder) if long_numbers(value) else encoder.encode(value)


def is_same(one: Any, other: Any) -> bool:
    """Whether two documents are equal in all digits. Unlike in Python, `true` is not 1."""
    encoder = json.JSONEncoder(sort_keys=True)
    return dumps(one, encoder) == dumps(other, encoder)


def dumps_long(value: Any, encoder: json.JSONEncoder = _ENCODER) -> str:
    """Like `dumps`, for a document that is known to have long numbers. For others it is only slower."""
    # A comprehension would take a second frame for each level, and fail on documents that json can parse.
    parts = []
    if isinstance(value, dict):
        for name in sorted(value) if encoder.sort_keys else value:
            key = encoder.encode(str(name)) + encoder.key_separator
            parts.append(key + dumps_long(value[name], encoder))
        return "{" + encoder.item_separator.join(parts) + "}"
    if isinstance(value, list | tuple):
        for item in value:
            parts.append(dumps_long(item, encoder))  # noqa: PERF401 – see above
        return "[" + encoder.item_separator.join(parts) + "]"
    return value.text if isinstance(value, _LongFraction) else encoder.encode(value)
