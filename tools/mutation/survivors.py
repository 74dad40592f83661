"""Keeps the list of the generated faults that no test catches, so that a run fails only for a new one.

An entry names the file, the function and the change. It has no line number, so it outlasts edits around it.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Final

from tools.mutation.faults import Fault, add_switches

SURVIVORS: Final = "tests/survivors.txt"
_SEPARATOR: Final = "  "
_HEADER: Final = """\
# The generated faults that the tests of tests/guards.toml do not catch: file, function and change.
# Not all are harmless. `tools/mutants --generate FILE --record` updates the entries of a file.
"""


def entry_of(fault: Fault) -> str:
    entry = _SEPARATOR.join((fault.file, fault.function, fault.change))
    return entry if fault.occurrence == 1 else f"{entry} ({fault.occurrence})"


def read(project: Path) -> set[str]:
    path = project / SURVIVORS
    if not path.exists():
        return set()
    lines = path.read_text(encoding="utf-8").splitlines()
    return {line for line in lines if line and not line.startswith("#")}


def record(project: Path, tried: Collection[Fault], survived: Collection[Fault]) -> None:
    """Replaces the entries of the tried faults, and removes those whose condition is gone."""
    entries = read(project)
    entries &= _possible_entries(project, {entry.partition(_SEPARATOR)[0] for entry in entries})
    entries -= set(map(entry_of, tried))
    entries |= set(map(entry_of, survived))
    lines = "".join(f"{entry}\n" for entry in sorted(entries))
    (project / SURVIVORS).write_text(_HEADER + lines, encoding="utf-8")


def _possible_entries(project: Path, files: Collection[str]) -> set[str]:
    entries = set()
    for file in files:
        if (project / file).exists():
            _, faults = add_switches(file, (project / file).read_text(encoding="utf-8"), 1)
            entries.update(map(entry_of, faults))
    return entries
