"""Flattens the SOPS metadata into one key for each value, for formats without nesting (dotenv, INI).

For example, the recipient of the first age key becomes `age__list_0__map_recipient=age1…`.
"""

import re
from collections.abc import Iterator, Mapping
from typing import Any, Final

from aspenfs import errors

_PARTS: Final = re.compile(r"__(list|map)_")
_ITEMS_MAX: Final = 1000
_LEVELS_MAX: Final = 10


def flatten(data: Any) -> Iterator[tuple[str, str]]:
    """Yields the (flat name, value) pairs of nested `data`, with line breaks escaped as `\\n`."""
    return ((name, text.replace("\n", "\\n")) for name, text in leaves(data))


def leaves(data: Any, name: str = "") -> Iterator[tuple[str, str]]:
    """Yields the (flat name, value) pairs of nested `data`, without escaping line breaks."""
    if isinstance(data, Mapping):
        for key, value in data.items():
            yield from leaves(value, f"{name}__map_{key}" if name else key)
    elif isinstance(data, list):
        for at, value in enumerate(data):
            yield from leaves(value, f"{name}__list_{at}")
    elif data is not None:
        yield name, str(data).lower() if isinstance(data, bool) else str(data)


def unflatten(flat: Mapping[str, str]) -> dict[str, Any]:
    """Rebuilds nested data from flat names. Raises InvalidArgument if two names contradict each other."""
    root: dict[str, Any] = {}
    for name, value in flat.items():
        first, *rest = _PARTS.split(name)
        if len(rest) > _LEVELS_MAX * 2:
            raise errors.InvalidArgument(
                f"sops: {name[:80]}: the metadata is nested too deeply: the limit is {_LEVELS_MAX} levels"
            )
        steps: list[Any] = [first]
        # `rest` alternates between a kind, "map" or "list", and its key or index.
        for kind, part in zip(rest[::2], rest[1::2], strict=True):
            steps.append(part if kind == "map" else _position(name, part))
        _put(root, name, steps, value.replace("\\n", "\n"))
    listed = _listed(root)
    assert isinstance(listed, dict)
    return listed


def _position(name: str, part: str) -> int:
    if not part.isdecimal() or len(part) > 4 or int(part) >= _ITEMS_MAX:
        raise errors.InvalidArgument(f"sops: {name[:80]}: invalid list index")
    return int(part)


def _put(node: dict[Any, Any], name: str, steps: list[Any], value: str) -> None:
    below: Any = node
    for step in steps[:-1]:
        below = below.setdefault(step, {}) if isinstance(below, dict) else None
    if not isinstance(below, dict) or steps[-1] in below:
        raise errors.InvalidArgument(f"sops: {name[:80]}: this metadata entry contradicts another line")
    below[steps[-1]] = value


def _listed(node: Any) -> Any:
    """Recursively converts mappings with integer keys into lists."""
    if not isinstance(node, dict):
        return node
    if any(isinstance(key, int) for key in node):
        if not all(isinstance(key, int) for key in node):
            raise errors.InvalidArgument("sops: the metadata uses one name for both a list and a mapping")
        return [_listed(node[key]) for key in sorted(node)]
    return {key: _listed(value) for key, value in node.items()}
