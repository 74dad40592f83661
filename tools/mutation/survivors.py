"""Keeps the list of the generated faults that no test catches, so that a run fails only for a new one.

An entry names the file, the function and the change. It has no line number, so it outlasts edits around it.
A note follows it: why the fault is harmless, or that nobody has read it.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Final

from tools.mutation.faults import Fault, add_switches

SURVIVORS: Final = "tests/survivors.txt"
_SEPARATOR: Final = "  "
_BEFORE_NOTE: Final = "  # "
UNREAD: Final = "unread"
_HEADER: Final = """\
# The generated faults that the tests of tests/guards.toml do not catch: file, function and change.
# The note after each says why it is harmless. One that is marked as unread may be harmful.
# `tools/mutants --generate FILE --record` updates the entries of a file, and keeps their notes.
"""


def entry_of(fault: Fault) -> str:
    entry = _SEPARATOR.join((fault.file, fault.function, fault.change))
    return entry if fault.occurrence == 1 else f"{entry} ({fault.occurrence})"


def read(project: Path) -> dict[str, str]:
    """Returns the note of each entry."""
    path = project / SURVIVORS
    if not path.exists():
        return {}
    notes = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        if line and not line.startswith("#"):
            entry, _, note = line.partition(_BEFORE_NOTE)
            notes[entry] = note or UNREAD
    return notes


def record(project: Path, tried: Collection[Fault], survived: Collection[Fault]) -> None:
    """Replaces the entries of the tried faults, and removes those whose code is gone. Notes stay."""
    notes = read(project)
    entries = set(notes)
    entries &= _possible_entries(project, {entry.partition(_SEPARATOR)[0] for entry in entries})
    entries -= set(map(entry_of, tried))
    entries |= set(map(entry_of, survived))
    lines = "".join(f"{entry}{_BEFORE_NOTE}{notes.get(entry, UNREAD)}\n" for entry in sorted(entries))
    (project / SURVIVORS).write_text(_HEADER + lines, encoding="utf-8")


def _possible_entries(project: Path, files: Collection[str]) -> set[str]:
    entries = set()
    for file in files:
        if (project / file).exists():
            _, faults = add_switches(file, (project / file).read_text(encoding="utf-8"), 1)
            entries.update(map(entry_of, faults))
    return entries
