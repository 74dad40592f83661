"""The Jinja filters of the pages of secrets and keys."""

import difflib
import json
import re
import shlex
from typing import Final

from aspenfs.features.secrets.web.addresses import address_of
from aspenfs.host.cpu_budget import CpuBudget

_LINE: Final = re.compile(r"[^\n]*\n|[^\n]+")
_COMPARED_LINES_MAX: Final = 3_000  # comparing can take the square of it


def changed_lines(newer: str, older: str, budget: CpuBudget | None = None) -> list[tuple[str, str]]:
    """Returns a diff as pairs of a style and a line with its end."""
    before, after = _LINE.findall(older), _LINE.findall(newer)
    if min(len(before), len(after)) > _COMPARED_LINES_MAX:
        return [("hunk", "Too many lines to compare: download both values.")]
    styles = {"+": "added", "-": "removed", " ": ""}
    budget = budget or CpuBudget()
    lines = budget.run(f"{older}\0{newer}", lambda: list(difflib.unified_diff(before, after))[3:])
    if lines is None:
        return [("hunk", "Comparing takes too long: download both values.")]
    return [(styles[line[0]], line[1:]) if line[0] in styles else ("hunk", "…") for line in lines]


FILTERS: Final = {
    "address_in": address_of,
    "as_json": json.dumps,
    "changed_lines": changed_lines,
    "for_shell": shlex.quote,
}
