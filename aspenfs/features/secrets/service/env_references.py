"""Expands the references in one value of a .env file, with the operators that Compose and a shell share.

    ${NAME}            the value, or an error if there is none
    ${NAME:-default}   the value, or else the default
    ${NAME:?message}   the value, or else an error
    ${NAME:+other}     the other text if there is a value, or else nothing

With the colon, an empty value counts as none. The text after an operator may have references too.
No error repeats a name or a message: what looks like a reference may be part of a password.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs import errors

_DEPTH_MAX: Final = 16  # of references inside references, each of which takes some of Python's stack
_TOKEN: Final = re.compile(r"\$\{(?P<name>[\w.]+)(?P<operator>:?[-?+]|(?=\}))|\$\{|[$}]|[^$}]+")
_AS_TEXT: Final = "or put the value in single quotes to keep it as text"


class EnvReference(NamedTuple):
    name: str
    operator: str  # empty for ${NAME}
    argument: Sequence[str | EnvReference]


def parse_references(value: str) -> list[str | EnvReference]:
    """Splits a value into texts and references. Raises InvalidArgument."""
    return _parts(_TOKEN.finditer(value), depth=0)


def _parts(tokens: Iterator[re.Match[str]], depth: int) -> list[str | EnvReference]:
    """Takes all tokens, or inside a reference those up to its closing brace."""
    if depth > _DEPTH_MAX:
        raise errors.InvalidArgument(f"references are nested more than {_DEPTH_MAX} levels deep")
    parts: list[str | EnvReference] = []
    for token in tokens:
        if token["name"]:
            parts.append(EnvReference(token["name"], token["operator"], _parts(tokens, depth + 1)))
        elif token[0] == "${":
            raise errors.InvalidArgument(f"write a reference as ${{NAME}} or ${{NAME:-default}}, {_AS_TEXT}")
        elif token[0] == "}" and depth:
            return parts
        else:
            parts.append(token[0])
    if depth:
        raise errors.InvalidArgument(f"a reference lacks its closing brace; add the brace, {_AS_TEXT}")
    return parts


def expand_references(parts: Sequence[str | EnvReference], earlier: Mapping[str, str]) -> Iterator[str]:
    """Yields the value in pieces, so that the caller can check its size first. Raises InvalidArgument."""
    for part in parts:
        if isinstance(part, str):
            yield part
            continue
        value = earlier.get(part.name)
        if value == "" and part.operator.startswith(":"):
            value = None
        if part.operator.endswith("+"):
            if value is not None:
                yield from expand_references(part.argument, earlier)
        elif value is not None:
            yield value
        elif part.operator.endswith("-"):
            yield from expand_references(part.argument, earlier)
        else:
            raise errors.InvalidArgument(
                "the value refers to a variable that no earlier line sets; "
                f"set it above, write ${{NAME:-default}}, {_AS_TEXT}"
            )
