"""Parses a transaction, written as lines or as JSON, into the form of `docs/dev/design/control-socket.md`.

Anything that cannot be parsed is refused, with its line or clause. Skipping a field, a word or a line would
run a different transaction from the one that was written.
"""

import re
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from aspenfs import errors
from aspenfs.formats import strict_json
from aspenfs.formats.text import decode_text, from_json_bytes
from aspenfs.state_machine.types import prefix_end

Body = dict[str, Any]
Transaction = tuple[list[Body], list[Body], list[Body]]  # compares, then, else

_BYTE_ORDER_MARK = "\ufeff"
_END_OF_FILE = "\x1a"  # `copy` of Windows appends it
# What may hide a quote or a CR: an escape, a quotation, a comment. Last, a CR that is not hidden.
_QUOTED_OR_RETURN = re.compile(r"""\\[^\r]|'[^']*'|"(?:[^"\\]|\\.)*"|(?<!\S)#[^\r]*|\r""")

# The fields of each clause in JSON, beside the one that names its kind.
_NUMBER_COMPARE = ("key", "operator", "operand")
_COMPARES: Mapping[str, Sequence[str]] = {
    "exists": ("key",),
    "absent": ("key",),
    "empty": ("prefix",),
    "value": ("key", "operator", "operand"),
    "create": _NUMBER_COMPARE,
    "mod": _NUMBER_COMPARE,
    "version": _NUMBER_COMPARE,
}
_OPERATIONS: Mapping[str, Sequence[str]] = {
    "put": ("key", "value", "lease"),
    "append": ("key", "value"),
    "delete": ("key",),
    "delete_range": ("prefix",),
    "get": ("key",),
    "range": ("prefix", "limit"),
}


def parse(source: bytes) -> Transaction:
    """Parses a transaction in either form. Raises ValueError, which names the faulty line or clause."""
    try:
        text = decode_text(source).removesuffix(_END_OF_FILE)
    except errors.InvalidArgument as error:
        raise ValueError(f"{error}; binary keys and values need JSON with base64") from None
    if text.lstrip().startswith("{"):
        return _parse_json(text)
    compares = list[Body]()
    then = list[Body]()
    else_ = list[Body]()
    for number, line in enumerate(_lines(text), 1):
        try:
            words = list(_Words(line.lstrip(_BYTE_ORDER_MARK)))  # files that were joined have several
            if not words:
                continue
            match words[0]:
                case "if":
                    compares.append(_compare(words[1:]))
                case "then":
                    then.append(_operation(words[1:]))
                case "else":
                    else_.append(_operation(words[1:]))
                case other:
                    raise ValueError(f'a line must begin with "if", "then" or "else", not {other!r}')
        except ValueError as error:
            raise ValueError(f"line {number}: {error}") from None
    return compares, then, else_


# --- lines ---


def _lines(text: str) -> Iterator[str]:
    """Splits text into lines at LF, CR LF or CR, in any mixture. A CR between quotes stays a part of its
    word.
    """
    for line in text.split("\n"):
        line = line.rstrip("\r")
        start = 0
        if "\r" in line:
            for match in _QUOTED_OR_RETURN.finditer(line):
                if match[0] == "\r":
                    yield line[start : match.start()]
                    start = match.end()
        yield line[start:]


class _Words(shlex.shlex):
    """Splits a line into words as a shell does: `#` begins a comment only at the start of a word."""

    state: str | None  # of the base class: " " between words

    def __init__(self, line: str) -> None:
        super().__init__(line, posix=True, punctuation_chars=False)
        self.whitespace_split = True

    @property
    def commenters(self) -> str:
        return "#" if self.state == " " else ""

    @commenters.setter
    def commenters(self, characters: str) -> None:
        """Ignores the assignment that the base class makes."""


def _compare(words: Sequence[str]) -> Body:
    match words:
        case ["exists" | "absent" as target, key]:
            return {"target": target, "key": key.encode()}
        case ["empty", prefix]:
            return {"target": "empty", **_prefix(prefix.encode())}
        case ["value", key, operator, value]:
            return {"target": "value", "key": key.encode(), "operator": operator, "operand": value.encode()}
        case ["mod" | "create" | "version" as target, key, operator, number]:
            return {"target": target, "key": key.encode(), "operator": operator, "operand": _number(number)}
    raise ValueError(
        'expected after "if": exists KEY, absent KEY, empty PREFIX, value KEY = VALUE, or mod, create or '
        "version KEY = NUMBER"
    )


def _operation(words: Sequence[str]) -> Body:
    match words:
        case ["put", key, value]:
            return {"op": "put", "key": key.encode(), "value": value.encode()}
        case ["put", key, value, lease]:
            return {"op": "put", "key": key.encode(), "value": value.encode(), "lease": _number(lease)}
        case ["append", key, value]:
            return {"op": "append", "key": key.encode(), "value": value.encode()}
        case ["delete" | "get" as op, key]:
            return {"op": op, "key": key.encode()}
        case ["delete-prefix", prefix]:
            return {"op": "delete_range", **_prefix(prefix.encode())}
        case ["ls", prefix]:
            return {"op": "range", **_prefix(prefix.encode())}
        case ["ls", prefix, limit]:
            return {"op": "range", **_prefix(prefix.encode()), "limit": _number(limit)}
    raise ValueError(
        "expected after 'then' or 'else': put KEY VALUE [LEASE], append KEY VALUE, delete KEY, "
        "delete-prefix PREFIX, get KEY, or ls PREFIX [LIMIT]"
    )


def _number(word: str) -> int:
    try:
        return int(word)
    except ValueError:
        raise ValueError(f"{word!r:.60} is not a number (a value with spaces must be quoted)") from None


def _prefix(prefix: bytes) -> Body:
    return {"start": prefix, "end": prefix_end(prefix)}


# --- JSON ---


def _parse_json(text: str) -> Transaction:
    document = strict_json.loads(text)
    unknown = sorted(set(document) - {"compare", "then", "else"})
    if unknown:
        raise ValueError(f'{unknown[0]!r} is not a valid field: use "compare", "then" or "else"')

    def clauses(name: str, read: Callable[[Mapping[str, Any]], Body]) -> list[Body]:
        bodies = document.get(name, [])
        if not isinstance(bodies, list):
            raise ValueError(f"{name!r} must be a list")
        read_ones = []
        for number, body in enumerate(bodies, 1):
            if not isinstance(body, dict):
                raise ValueError(f"{name} {number}: must be an object")
            try:
                read_ones.append(read(body))
            except ValueError as error:
                raise ValueError(f"{name} {number}: {error}") from None
        return read_ones

    def compare(body: Mapping[str, Any]) -> Body:
        return _json_clause(body, "target", _COMPARES)

    def operation(body: Mapping[str, Any]) -> Body:
        return _json_clause(body, "op", _OPERATIONS)

    then = clauses("then", operation)
    else_ = clauses("else", operation)
    return clauses("compare", compare), then, else_


def _json_clause(body: Mapping[str, Any], named: str, kinds: Mapping[str, Sequence[str]]) -> Body:
    """Checks and converts a compare or an operation. Its field `named` says which of `kinds` it is."""
    kind = body.get(named)
    if not isinstance(kind, str) or kind not in kinds:
        raise ValueError(f'"{named}" must be one of {" ".join(kinds)}')
    fields = kinds[kind]
    texts = {"key", "prefix", "value"} | ({"operand"} if kind == "value" else set())
    allowed = {named, *fields, *(f"{field}_encoding" for field in fields if field in texts)}
    for name in body:
        if name not in allowed:
            raise ValueError(f"{name!r} is not a field of {kind!r}, which has {' '.join(fields)}")
    clause: Body = {named: kind}
    for field in fields:
        if field == "prefix":
            clause |= _prefix(from_json_bytes(body, field))
        elif field in texts:
            clause[field] = from_json_bytes(body, field)
        elif field == "operator":
            clause[field] = body.get(field, "=")
        elif field in body or field == "operand":
            clause[field] = _json_number(field, body.get(field))
    return clause


def _json_number(field: str, value: object) -> int:
    """Converts 12, 12.0 or "12" to an integer; events give the ids of leases as text. Raises ValueError for a
    float that may be rounded.
    """
    if isinstance(value, float) and value.is_integer() and abs(value) < 2**53:
        value = int(value)
    if type(value) is int or (isinstance(value, str) and value.isdecimal()):
        return _number(str(value))
    raise ValueError(f"{field!r} must be a whole number")
