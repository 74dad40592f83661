"""Turns the scope of a token, lists of repositories and folders, into the paths of a policy of secrets/."""

from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

from aspenfs.features.forge.core.names import check_repository

PATH: Final = "forge"  # and a repository's name
CHECKS_PATH: Final = "forge-checks"


def capabilities(reads: Sequence[str], writes: Sequence[str], checks: Sequence[str]) -> dict[str, list[str]]:
    """Returns the capabilities by path, both sorted. Each pattern is `*`, `FOLDER/*` or a repository's name.

    Raises InvalidArgument for any other.
    """
    grants = [(f"{PATH}/{_pattern(text)}", "read") for text in (*reads, *writes, *checks)]
    grants += [(f"{PATH}/{_pattern(text)}", "update") for text in writes]
    grants += [(f"{CHECKS_PATH}/{_pattern(text)}", "update") for text in checks]
    by_path = {}
    for path in sorted({path for path, _ in grants}):
        # Only the narrowest rule counts, so it repeats what the wider ones allow.
        by_path[path] = sorted({capability for pattern, capability in grants if fnmatchcase(path, pattern)})
    return by_path


def _pattern(given: str) -> str:
    if given == "*":
        return given
    return check_repository(given[:-2]) + "/*" if given.endswith("/*") else check_repository(given)
