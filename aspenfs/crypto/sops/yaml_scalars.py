"""Reads YAML scalars as Go's parser, which `sops` uses, and writes them so that all parsers read the same
value.
"""

import json
import re
from collections.abc import Mapping
from datetime import datetime
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.sops.values import INT_MAX, EmptyContainer, EncryptedValue, Value, YamlTime, text_of

_WORDS: Final[Mapping[str, Value]] = {
    **dict.fromkeys(("", "~", "null", "Null", "NULL")),
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
    **dict.fromkeys((".nan", ".NaN", ".NAN"), float("nan")),
    **dict.fromkeys((sign + word for sign in ("", "+") for word in (".inf", ".Inf", ".INF")), float("inf")),
    **dict.fromkeys(("-.inf", "-.Inf", "-.INF"), float("-inf")),
}
_INT: Final = re.compile(r"([-+]?)(?:0[xX]([0-9a-fA-F]+)|0[bB]([01]+)|0[oO]?([0-7]+)|(0|[1-9][0-9]*))")
_FLOAT: Final = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?")
_TIME: Final = re.compile(
    r"([0-9]{4})-([0-9]{1,2})-([0-9]{1,2})"
    r"(?:(?:[Tt]|(?P<blank> ))([0-9]{1,2}):([0-9]{1,2}):([0-9]{1,2})(?:\.([0-9]+))?"
    r"(?P<zone>Z|[-+][0-9]{2}:[0-9]{2})?)?"
)
_LEADING_ZERO: Final = re.compile(r"[-+]?0[0-9_]+")
_MANY_DIGITS: Final = re.compile(r"[-+]?[0-9]{19,4000}")

INDENT: Final = 4  # as `sops` indents

# Strings that every parser reads as strings without quotes. Narrow on purpose: quoting is always safe.
_PLAIN: Final = re.compile(r"[A-Za-z_/][\w./+@%=()-]*(?:[ :][\w./+@%=()-]+)*", re.ASCII)
_NO_TEXT: Final = re.compile(r"(?i)y|n|yes|no|on|off|true|false|null|nan|inf|infinity")
_UNPRINTABLE: Final = re.compile(
    "[^\t\n\x20-\x7e\xa0-\u2027\u202a-\ud7ff\ue000-\ufefe\uff00-\ufffd\U00010000-\U0010ffff]"
)


def plain(text: str) -> Value:
    """Resolves an unquoted, untagged scalar to null, a boolean, a number, a time or a string."""
    if text in _WORDS:
        return _WORDS[text]
    if text.startswith("_"):
        return text
    digits = text.replace("_", "")
    if match := _INT.fullmatch(digits):
        sign, hexadecimal, binary, octal, decimal = match.groups()
        parts = ((hexadecimal, 16), (binary, 2), (octal, 8), (decimal, 10))
        number = next(_int(part, base) for part, base in parts if part)
        if number <= INT_MAX:
            return -number if sign == "-" else number
    if _FLOAT.fullmatch(digits):
        value = float(digits)
        return text if value in (float("inf"), float("-inf")) else value
    return _time(text) or text


def _int(digits: str, base: int) -> int:
    """Parses digits. An absurdly long number is not parsed, and counts as just too large."""
    return int(digits, base) if len(digits) < 100 else INT_MAX + 1


def _time(text: str) -> YamlTime | None:
    match = _TIME.fullmatch(text)
    if match is None or (match["blank"] and match["zone"]):
        return None
    year, month, day, _, hour, minute, second, fraction, zone = match.groups()
    try:
        at = datetime(*(int(part or 0) for part in (year, month, day, hour, minute, second)))  # type: ignore[arg-type]  # noqa: DTZ001 – only to check and write it
    except ValueError:
        return None
    fraction = f".{fraction[:9]}".rstrip("0").rstrip(".") if fraction else ""
    return YamlTime(f"{at.isoformat()}{fraction}{'Z' if zone in (None, '+00:00', '-00:00') else zone}")


def ambiguity(text: str) -> str:
    """Returns why an unquoted scalar would not survive encryption and decryption unchanged, or '' if it
    would.
    """
    if _LEADING_ZERO.fullmatch(text):
        return "a number begins with 0, which some parsers take for octal: put it in quotes"
    if _MANY_DIGITS.fullmatch(text) and abs(int(text)) > INT_MAX:
        return "a number has more digits than parsers preserve: put it in quotes"
    return ""


# --- writing ---


def write(value: Value, quote: str = "", column: int = -1, indent: int = INDENT) -> str:
    """Formats `value` as a YAML scalar, in its original `quote` style if possible.

    A multi-line string is indented by `indent` from `column`, the column of its container. A `column` of -1
    (flow style) keeps the scalar on one line.
    """
    match value:
        case EncryptedValue():
            mark = quote or ("" if column >= 0 and value else "'")  # in braces it needs some
            return f"{mark}{value}{mark}"
        case YamlTime() | int():
            return text_of(value).lower() if isinstance(value, bool) else text_of(value)
        case float():
            return _float(value)
        case None:
            return "null"
        case EmptyContainer():
            return value.value
    return _text(value, quote, column + indent if column >= 0 else 0)


def _float(value: float) -> str:
    if value != value:
        return ".nan"
    return {float("inf"): ".inf", float("-inf"): "-.inf"}.get(value) or text_of(value)


def _text(text: str, quote: str, column: int) -> str:
    """Formats a string. `column` is the indentation of its further lines, or 0 in flow style."""
    may_be_block = column and not quote and "\n" in text
    if may_be_block and (lines := _literal(text, column)):
        return lines
    # In flow style, `write` itself has put single quotes around an encrypted value.
    may_be_bare = not quote or (quote == "'" and not column)
    if is_plain(text) and may_be_bare:
        return text
    if quote == "'" and "\n" not in text and not _UNPRINTABLE.search(text):
        return "'" + text.replace("'", "''") + "'"
    return quoted(text)


def is_plain(text: str) -> bool:
    return _PLAIN.fullmatch(text) is not None and not _NO_TEXT.fullmatch(text) and not text.startswith("ENC[")


def quoted(text: str) -> str:
    """Formats `text` as a double-quoted scalar: a JSON string, with characters that YAML forbids
    escaped too.
    """
    if re.search("[\ud800-\udfff]", text):
        raise errors.InvalidArgument("the value contains bytes that are not valid text")
    return _UNPRINTABLE.sub(lambda match: f"\\u{ord(match[0]):04x}", json.dumps(text, ensure_ascii=False))


def _literal(text: str, column: int) -> str:
    """Formats `text` as a literal block scalar (`|`). Returns '' if it would not read back unchanged."""
    body = text.removesuffix("\n")
    if body.endswith("\n") or body.startswith(("\n", " ", "\t")) or _UNPRINTABLE.search(text):
        return ""
    indent = " " * column
    lines = [indent + line if line else "" for line in body.split("\n")]
    return "\n".join(["|" if text.endswith("\n") else "|-", *lines])


def block(data: Any, column: int = 0) -> str:
    """Formats a mapping or list in block style, one entry a line, indented to `column`."""
    indent = " " * column
    if isinstance(data, Mapping):
        entries = ((f"{write(key)}:", value) for key, value in data.items())
    else:
        entries = (("-", value) for value in data)
    is_list = not isinstance(data, Mapping)
    lines = []
    for start, value in entries:
        text = below(value, column, is_list)
        lines.append(f"{indent}{start}{'' if text.startswith(chr(10)) else ' '}{text}\n")
    return "".join(lines)


def below(data: Any, column: int, is_list: bool) -> str:
    """Formats the value that follows a key or dash at `column`, without the last line end. -1 selects flow
    style.
    """
    if not isinstance(data, Mapping | list):
        return write(data, column=column)
    if column < 0 or not data:
        return _flow(data)
    if is_list and isinstance(data, Mapping):
        return block(data, column + 2)[column + 2 : -1]
    return "\n" + block(data, column + INDENT)[:-1]


def _flow(data: Any) -> str:
    if isinstance(data, Mapping):
        return "{" + ", ".join(f"{write(key)}: {_flow(value)}" for key, value in data.items()) + "}"
    return "[" + ", ".join(map(_flow, data)) + "]" if isinstance(data, list) else write(data)


def write_comment(text: str) -> str:
    """Formats a comment's text to follow a `#`, and starts each further line with its own `#`."""
    return text.replace("\n", "\n#")
