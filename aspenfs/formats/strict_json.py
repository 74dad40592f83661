"""Parses hand-written JSON strictly: it refuses what the standard library silently accepts."""

import json
import math
from typing import Any

from aspenfs.formats import exact_json


def loads(text: str | bytes) -> Any:
    """Parses a JSON document; bytes may be UTF-8, UTF-16 or UTF-32. Raises ValueError if it is malformed.

    An object that names a field twice is refused (json.loads keeps the last one), and so are NaN, Infinity
    and numbers too large for a float (json.loads makes of them what is no JSON), and nesting beyond what
    Python's stack holds (json.loads raises RecursionError).
    """
    try:
        return json.loads(text, object_pairs_hook=_object, parse_float=_finite, parse_constant=_finite)
    except RecursionError:
        raise ValueError("arrays and objects nested too deeply") from None


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for name, value in pairs:
        if name in members:
            raise ValueError(f"duplicate key {name!r} in an object")
        members[name] = value
    return members


def _finite(text: str) -> float:
    number = exact_json.parse_fraction(text)
    if not math.isfinite(number):
        raise ValueError(f"{text[:40]} is not a valid JSON number")
    return number
