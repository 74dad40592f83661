"""Splits a secret into the parts that are rotated separately, so that an edit of one hides no other."""

import re
from collections.abc import Iterator, Mapping
from typing import Final

# Each part by its name, such as `password`, `db.password` or `value:3` for a line, with the texts in it.
Parts = Mapping[str, set[str]]

# A PEM block counts as one line, since different keys have lines in common.
_LINE: Final = re.compile(r"[^\n]*?-----BEGIN (?s:.{1,65536}?)-----END [^\n]*|[^\n]+")
# The value in a line such as `export KEY="value"` or `key: value`.
_ASSIGNED: Final = re.compile(r"""^(?:export )?"?[\w.-]+"? *(?:=|: ) *["']?([^=].*?)["']?,?$""")
_URL_PASSWORD: Final = re.compile(r"://[^\s/:@]*:([^\s/@]+)@")


def parts_of(fields: Mapping[str, object]) -> Parts:
    parts: dict[str, set[str]] = {}
    for field, value in fields.items():
        marks_binary = (field, value) == ("encoding", "base64")
        for name, text in () if marks_binary else _texts(field, value):
            parts.setdefault(name, set()).update([text], _ASSIGNED.findall(text), _URL_PASSWORD.findall(text))
    return parts


def texts_in(parts: Parts) -> set[str]:
    return set().union(*parts.values())


def _texts(name: str, value: object) -> Iterator[tuple[str, str]]:
    """Yields the name and text of each part of a value: each nested field, and each line of a longer text."""
    if isinstance(value, Mapping | list):
        for key, inner in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _texts(f"{name}.{key}", inner)
    elif value is not None and not isinstance(value, bool):
        text = str(value)
        lines = [line for line in _LINE.finditer(text) if line[0].strip()]
        if len(lines) == 1:
            yield name, text.strip()
            return
        number = 1
        counted_to = 0
        for line in lines:
            number += text.count("\n", counted_to, line.start())
            counted_to = line.start()
            if any(map(str.isalnum, line[0])):  # not a lone brace
                yield f"{name}:{number}", line[0].strip()
