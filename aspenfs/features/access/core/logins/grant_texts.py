"""Reads and edits the policy of a grant, which has a line for each path. Other lines stay as they are.

A line is *additive*, or else *ranked* like any rule of Vault. `ranked_grants.py` says when the second form is
written. A stored line never changes its form.
"""

import json
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.policies import rules

READS: Final = ("read", "list")
WRITES: Final = ("create", "read", "update", "patch", "delete", "list")
# Without `delete`, which would erase all versions.
_WRITES_OF_METADATA: Final = ("create", "read", "update", "patch", "list")
# hvac sends delete_version_after="0s" with each change of custom metadata, and that value shortens nothing.
_KEEPS_RETENTION: Final = (
    'denied_parameters = { "max_versions" = [] }, '
    'allowed_parameters = { "*" = [], "delete_version_after" = ["0s", "0"] }'
)


class GrantLine(NamedTuple):
    path: str
    capabilities: tuple[str, ...]
    is_additive: bool

    @property
    def text(self) -> str:
        keywords = [_KEEPS_RETENTION] if self.capabilities == _WRITES_OF_METADATA else []
        if self.is_additive:
            keywords.append("additive = true")
        return line(self.path, self.capabilities, keywords)

    def for_reading(self) -> GrantLine:
        return self._replace(capabilities=READS)


class GrantForm(NamedTuple):
    """How new lines are written: additive, except at the paths in `exceptions`."""

    exceptions: Collection[str] = ()

    @property
    def has_ranked_lines(self) -> bool:
        return bool(self.exceptions)

    def lines(self, paths: Sequence[str], *, writes: bool) -> list[GrantLine]:
        """Returns the lines that allow `paths`. A writer may also undelete what they may delete."""
        wanted: dict[str, tuple[str, ...]] = dict.fromkeys(paths, WRITES if writes else READS)
        for top, rest in _versioned(paths) if writes else ():
            wanted[f"{top}/undelete{rest}"] = WRITES
            wanted[f"{top}/metadata{rest}"] = _WRITES_OF_METADATA
        return [
            GrantLine(path, words, is_additive=path not in self.exceptions) for path, words in wanted.items()
        ]


ADDITIVE: Final = GrantForm()


def _versioned(paths: Collection[str]) -> list[tuple[str, str]]:
    """Returns MOUNT and /NAME wherever `paths` have both MOUNT/data/NAME and MOUNT/metadata/NAME."""
    splits = (
        (path[: at.start()], path[at.end() :]) for path in paths for at in re.finditer("/data(?=/)", path)
    )
    return [(top, rest) for top, rest in splits if f"{top}/metadata{rest}" in paths]


def undelete_paths(paths: Collection[str]) -> dict[str, str]:
    """Returns MOUNT/undelete/NAME by MOUNT/data/NAME, if `paths` have that and MOUNT/metadata/NAME."""
    return {f"{top}/data{rest}": f"{top}/undelete{rest}" for top, rest in _versioned(paths)}


def value_paths(paths: Collection[str]) -> list[str]:
    """Returns `paths` without MOUNT/metadata/NAME, if they have MOUNT/data/NAME."""
    of_metadata = {f"{top}/metadata{rest}" for top, rest in _versioned(paths)}
    return [path for path in paths if path not in of_metadata]


def line(path: str, capabilities: Sequence[str], keywords: Sequence[str] = ()) -> str:
    body = ", ".join([f"capabilities = {json.dumps(capabilities)}", *keywords])
    return f"path {json.dumps(path, ensure_ascii=False)} {{ {body} }}\n"


def capabilities(text: str) -> Mapping[str, Sequence[str]]:
    bits: dict[str, int] = {}
    for rule in rules.read(text):
        bits[rule.path] = bits.get(rule.path, 0) | rule.allows
    return {path: [word for word, bit in rules.CAPABILITIES.items() if bit & bits[path]] for path in bits}


def missing_lines(text: str, lines: Iterable[GrantLine]) -> list[GrantLine]:
    """Returns the lines whose capabilities a policy lacks at their paths.

    The form does not count. So a repeated `allow` leaves an older grant as it is, and makes no exception to a
    `deny` that was written since.
    """
    stored = rules.read(text)
    missing = []
    for grant_line in dict.fromkeys(lines):
        bits = 0
        for rule in stored:
            if rule.path == grant_line.path:
                bits |= rule.allows
        if not all(bits & rules.CAPABILITIES[word] for word in grant_line.capabilities):
            missing.append(grant_line)
    return missing


def with_lines(text: str, lines: Iterable[GrantLine]) -> str:
    added = "".join(missing.text for missing in missing_lines(text, lines))
    lacks_line_end = added and text and not text.endswith("\n")
    return text + ("\n" if lacks_line_end else "") + added


def stored_lines(text: str, paths: Iterable[str]) -> list[GrantLine]:
    """Returns the lines for `paths` that a policy has exactly as `allow` writes them."""
    stored = {text_line.strip() for text_line in text.splitlines()}
    possible = (
        GrantLine(path, words, is_additive)
        for path in paths
        for words in (READS, WRITES, _WRITES_OF_METADATA)
        for is_additive in (False, True)
    )
    return [candidate for candidate in possible if candidate.text.strip() in stored]


def without_paths(name: str, text: str, paths: Sequence[str]) -> str:
    """Returns the policy `name` without its lines for `paths`. Raises InvalidArgument if one was edited."""
    gone = {stored.text.strip() for stored in stored_lines(text, paths)}
    text = "".join(text_line for text_line in text.splitlines(True) if text_line.strip() not in gone)
    if edited := capabilities(text).keys() & {*paths}:
        raise errors.InvalidArgument(
            f"the rule for {min(edited)} was edited by hand: remove it with `aspen secrets policy put "
            f"{name} FILE`"
        )
    return text
