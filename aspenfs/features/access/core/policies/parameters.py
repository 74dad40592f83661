"""Checks the fields of a request against a policy rule's required, allowed and denied parameters.

Engines read one value in many spellings (`features/access/core/fields.py`): a list as text with commas, a
policy's name in any case, true as "yes", an hour as 3600. So a denied value is denied in every spelling, and
a list is allowed only if each of its items is.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.policies.rules import AclRule, shown
from aspenfs.features.access.core.request import JSON

_NUMBER_CHARACTERS_MAX: Final = 64  # longer text is no boolean, number or duration


def satisfy(data: JSON, rule: AclRule) -> bool:
    """Whether a request has all required fields of a rule, no denied value, and only allowed ones."""
    parameters = [(name.lower(), value) for name, value in data.items()]  # a name may occur twice: Mode, mode
    # Engines read null as a missing field.
    present = {name for name, value in parameters if value is not None}
    if not present.issuperset(rule.required) or (parameters and "*" in rule.denied):
        return False
    for name, value in parameters:
        if name in rule.denied and _is_denied(value, rule.denied[name]):
            return False
        if rule.allowed:
            patterns = rule.allowed.get(name, () if "*" in rule.allowed else None)
            if patterns is None or not _is_allowed(value, patterns, may_be_empty=name not in rule.required):
                return False
    return True


def _is_allowed(value: object, patterns: Sequence[str], *, may_be_empty: bool) -> bool:
    """Whether `value` matches the allowed patterns. A '*' does not cross a comma: "web-*" must not allow
    "web-1,admin".
    """
    if not patterns or "*" in patterns or shown(value) in patterns:
        return True
    if isinstance(value, str) and any(
        _is_like(value, pattern) for pattern in patterns if pattern.count(",") == value.count(",") > 0
    ):
        return True
    items = list(_items(value))
    if not items:
        return may_be_empty and value == []  # an empty text would also mean false, or no limit
    return all(any(_is_like(item, pattern) for pattern in patterns) for item in items)


def _is_denied(value: object, patterns: Sequence[str]) -> bool:
    if not patterns:
        return True
    texts = {text.lower() for text in (shown(value), *_items(value))}
    if isinstance(value, float) and value.is_integer():
        texts.add(str(int(value)))
    short = [text for text in texts if len(text) < _NUMBER_CHARACTERS_MAX]
    for pattern in map(str.lower, patterns):
        if any(_is_like(text, pattern) for text in texts):
            return True
        readers = (fields.boolean,) if pattern in ("true", "false") else (fields.integer, fields.duration_s)
        for reader in readers if pattern else ():
            meant = _read(reader, pattern)
            if meant is not None and any(_read(reader, spelling) == meant for spelling in (value, *short)):
                return True
    return False


def _read(reader: Callable[[JSON, str], int], value: object) -> int | None:
    try:
        return reader({"": value}, "")
    except errors.InvalidArgument:
        return None


def _items(value: object) -> Iterator[str]:
    """Yields the items of a list or of a text with commas, or else the value itself."""
    unvisited = [value]
    while unvisited:
        item = unvisited.pop()
        if isinstance(item, list):
            unvisited += item
        elif isinstance(item, str):
            yield from fields.texts({"": item}, "")
        else:
            yield shown(item)


def _is_like(text: str, pattern: str) -> bool:
    """Whether `text` matches `pattern`, in which a '*' at either end stands for any text."""
    if len(pattern) > 1 and pattern[0] == pattern[-1] == "*":
        return pattern[1:-1] in text
    if pattern.startswith("*"):
        return text.endswith(pattern[1:])
    return text.startswith(pattern[:-1]) if pattern.endswith("*") else text == pattern
