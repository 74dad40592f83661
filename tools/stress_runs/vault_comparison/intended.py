"""The differences that are intended: the table in docs/reference/vault.md."""

import re
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final, NamedTuple

from tools.stress_runs.vault_comparison.answers import Answer, Shape, differences

PAGE: Final = Path(__file__).parents[3] / "docs" / "reference" / "vault.md"
HEADING: Final = "## Differences from Vault"


class Row(NamedTuple):
    """Patterns of requests (a path, a method and a path, or a whole line), and of their differences."""

    routes: Sequence[str]
    differences: Sequence[str]


def rows() -> list[Row]:
    section = PAGE.read_text().partition(f"\n{HEADING}\n")[2].partition("\n## ")[0]
    cells = [line.split("|")[1:3] for line in section.splitlines() if line.startswith("| `")]
    return [Row(*(re.findall(r"`([^`]+)`", cell) for cell in pair)) for pair in cells]


def judge(vault: Mapping[str, Shape], ours: Sequence[Answer]) -> list[str]:
    """Describes each difference that the table lacks, and each entry of the table that no answer needs."""
    table, findings, used = rows(), [], set()
    for answer in ours:
        theirs, unlisted = vault[answer.request], []
        names = (answer.request, answer.route, answer.route.partition(" ")[2])
        for difference in differences(theirs, answer.shape):
            entries = {
                (number, entry)
                for number, row in enumerate(table)
                for route in row.routes
                for pattern in row.differences
                if fnmatchcase(difference, pattern) and any(fnmatchcase(name, route) for name in names)
                for entry in (route, pattern)
            }
            used |= entries
            if not entries:
                field = difference[1:]
                values = (
                    f" (Vault {theirs[field]}, aspenfs {answer.shape[field]})" if "~" in difference else ""
                )
                unlisted.append(difference + values)
        if unlisted:
            error = f"\n  aspenfs: {answer.text[:200]}" if answer.text.startswith('{"errors"') else ""
            findings.append(f"{answer.request}\n  {' '.join(unlisted)}{error}")
    return findings + [
        f"{PAGE.name} lists `{entry}` for `{row.routes[0]}`, but no answer differs so"
        for number, row in enumerate(table)
        for entry in (*row.routes, *row.differences)
        if (number, entry) not in used
    ]
