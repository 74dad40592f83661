"""Parsers for the fields of a request, shared by all engines.

Vault's clients may send a number as text, a list as comma-separated text, and a duration as seconds or as
`1h30m`. An invalid value raises InvalidArgument, which names the field and the accepted forms.
"""

import binascii
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.formats.durations import VAULT_FORM, parse_duration_s
from aspenfs.formats.rfc3339 import format_time, parse_time_ns

_TIME: Final = re.compile(r"\d{4}-\d\d-\d\d[Tt]\d\d:\d\d:\d\d(\.\d{1,9})?([zZ]|[+-]\d\d:\d\d)", re.ASCII)
_TRUE: Final = frozenset(("true", "1", "t", "yes", "on"))
_FALSE: Final = frozenset(("false", "0", "f", "no", "off", ""))
DURATION_S_MAX: Final = (1 << 63) // 1_000_000_000 - 1  # Go's, 292 years


def invalid_field(name: str, value: object, possible: str) -> errors.InvalidArgument:
    """Returns the error for an invalid value. It quotes only short scalars: more could be huge or hold a
    secret.
    """
    if isinstance(value, Mapping):
        shown = "an object"
    elif isinstance(value, list):
        shown = "a list"
    else:
        shown = repr(value[:40] if isinstance(value, str) else value)
        shown = shown if len(shown) <= 40 else f"{shown[:40]}…"
    return errors.InvalidArgument(f"{name}: {shown} is not {possible}")


def text(data: Mapping[str, Any], name: str, default: str | None = None) -> str:
    """Returns a field as text. Raises InvalidArgument if it is missing and there is no `default`."""
    value = data.get(name)
    if value is None:
        if default is None:
            raise errors.InvalidArgument(f"missing {name}")
        return default
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise invalid_field(name, value, "a text")
    return value if isinstance(value, str) else str(value)


def integer(data: Mapping[str, Any], name: str, default: int = 0) -> int:
    value = data.get(name)
    if value is None or value == "":
        return default
    is_text_or_int = isinstance(value, str | int) and not isinstance(value, bool)
    is_whole_float = isinstance(value, float) and value.is_integer()
    try:
        number = int(value) if is_text_or_int or is_whole_float else None
    except ValueError:
        number = None
    if number is None or abs(number) >= 1 << 63:  # as in Vault, and in what is stored
        raise invalid_field(name, value, "a whole number")
    return number


def boolean(data: Mapping[str, Any], name: str, default: bool = False) -> bool:
    value = data.get(name)
    if value is None:
        return default
    if isinstance(value, bool):
        return value
    word = str(value).strip().lower()
    if word in _TRUE or word in _FALSE:
        return word in _TRUE
    raise invalid_field(name, value, "true or false")


def texts(data: Mapping[str, Any], name: str) -> Sequence[str]:
    """Returns a field as a list of strings; the client may send a list or comma-separated text."""
    value = data.get(name)
    if value is None:
        return ()
    if isinstance(value, str):
        return [part for word in value.split(",") if (part := word.strip())]
    if isinstance(value, list) and all(isinstance(item, str | int) for item in value):
        return [str(item).strip() for item in value]
    raise invalid_field(name, value, "a list of strings")


def duration_s(data: Mapping[str, Any], name: str, default: int = 0) -> int:
    """Returns a duration field in seconds. Accepts forms such as 86400, "86400", "30m", "1h30m" and
    "1.5h".
    """
    value = data.get(name)
    if value is None or value == "":
        return default
    seconds = _seconds(value)
    if seconds is None:
        raise invalid_field(name, value, "a duration, such as 30m, 1h30m or 86400")
    if not 0 <= seconds <= DURATION_S_MAX:
        raise invalid_field(name, value, "a duration from 0 to 292 years")
    return seconds


def _seconds(value: object) -> int | None:
    if isinstance(value, int | float) and not isinstance(value, bool):
        is_nan = value != value
        return int(value) if not is_nan and abs(value) < DURATION_S_MAX else None
    if not isinstance(value, str):
        return None
    word = value.strip().lower()
    if re.fullmatch(r"-?\d{1,20}", word, re.ASCII):
        return int(word)
    seconds = parse_duration_s(word, VAULT_FORM)
    return None if seconds is None else int(seconds)


def show_duration(seconds: int) -> str:
    """Formats a duration as Go and Vault do: 0s, 30m0s, 1h0m0s."""
    minutes, rest = divmod(seconds, 60)
    hours, minutes = divmod(minutes, 60)
    if hours:
        return f"{hours}h{minutes}m{rest}s"
    return f"{minutes}m{rest}s" if minutes else f"{rest}s"


def show_time(time_ns: int) -> str:
    """Formats a time as Vault does: RFC 3339 in UTC with nanoseconds. Returns "" for 0, which means never."""
    if not time_ns:
        return ""
    return format_time(time_ns, decimals=9).removesuffix("Z").rstrip("0").rstrip(".") + "Z"


def time_ns(data: Mapping[str, Any], name: str) -> int:
    """Returns an RFC 3339 field, with up to nine decimals, in nanoseconds since 1970; 0 if it is missing."""
    value = data.get(name)
    if value is None or value == "":
        return 0
    if isinstance(value, str) and len(value) < 64 and _TIME.fullmatch(value.strip()):
        with suppress(ValueError):  # such as a 13th month
            return max(parse_time_ns(value.strip().upper()), 0)  # Go's zero time is in the year 1
    raise invalid_field(name, value, "a time, such as 2026-01-31T12:00:00Z")


def from_base64(text: str) -> bytes:
    """Decodes base64, ignoring the white space of pasted text. Raises ValueError if it is invalid."""
    try:
        return binascii.a2b_base64(text, strict_mode=True)
    except ValueError:
        return binascii.a2b_base64("".join(text.split()).strip("\ufeff"), strict_mode=True)


def decoded(data: Mapping[str, Any], name: str, default: bytes | None = None) -> bytes:
    """Returns the bytes of a base64 field. Raises InvalidArgument if it is missing and there is no
    `default`.
    """
    value = data.get(name)
    if value is None:
        if default is None:
            raise errors.InvalidArgument(f"missing {name}")
        return default
    if isinstance(value, str):
        try:
            return from_base64(value)
        except ValueError:
            pass
    raise errors.InvalidArgument(f"{name}: must be base64")
