"""Reads and edits the policy of a grant, which has a line for each path. Other lines stay as they are."""

import json
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Final

from aspenfs import errors
from aspenfs.access.core.policies import rules

READS: Final = ("read", "list")
WRITES: Final = ("create", "read", "update", "patch", "delete", "list")


def undelete_paths(paths: Collection[str]) -> dict[str, str]:
    """Returns MOUNT/undelete/NAME by MOUNT/data/NAME, if `paths` have that and MOUNT/metadata/NAME."""
    splits = (
        (path[: at.start()], path[at.end() :]) for path in paths for at in re.finditer("/data(?=/)", path)
    )
    return {
        f"{top}/data{rest}": f"{top}/undelete{rest}"
        for top, rest in splits
        if f"{top}/metadata{rest}" in paths
    }


def line(path: str, capabilities: Sequence[str]) -> str:
    return f"path {json.dumps(path, ensure_ascii=False)} {{ capabilities = {json.dumps(capabilities)} }}\n"


def capabilities(text: str) -> Mapping[str, Sequence[str]]:
    bits: dict[str, int] = {}
    for rule in rules.read(text):
        bits[rule.path] = bits.get(rule.path, 0) | rule.allows
    return {path: [word for word, bit in rules.CAPABILITIES.items() if bit & bits[path]] for path in bits}


def with_paths(text: str, paths: Sequence[str], words: Sequence[str]) -> str:
    had = capabilities(text)
    lines = [line(path, words) for path in paths if {*words} - {*had.get(path, ())}]
    return text + "\n" * bool(lines and text and not text.endswith("\n")) + "".join(dict.fromkeys(lines))


def without_paths(name: str, text: str, paths: Sequence[str]) -> str:
    """Returns the policy `name` without its lines for `paths`. Raises InvalidArgument if one was edited."""
    gone = {line(path, words).strip() for path in paths for words in (READS, WRITES)}
    text = "".join(one for one in text.splitlines(True) if one.strip() not in gone)
    if left := capabilities(text).keys() & {*paths}:
        raise errors.InvalidArgument(
            f"the rule for {min(left)} was edited by hand: remove it with `aspen secrets policy put "
            f"{name} FILE`"
        )
    return text
