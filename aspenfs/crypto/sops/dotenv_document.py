"""Parses and edits dotenv files: one NAME=value a line.

As in `sops`, quotes are part of the value, and `\\n` stands for a line break.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.sops import flat_metadata
from aspenfs.crypto.sops.document import METADATA, Slot, SopsDocument, TextEdit
from aspenfs.crypto.sops.values import SopsComment, Value, text_of

_PREFIX: Final = f"{METADATA}_"


class DotenvDocument(SopsDocument):
    format = "dotenv"

    def edit(self, slot: Slot, value: Value) -> TextEdit:
        return TextEdit(slot.start, slot.end, text_of(value).replace("\n", "\\n"))

    def attach(self, metadata: Mapping[str, Any]) -> Sequence[TextEdit]:
        lines = [f"{_PREFIX}{name}={value}\n" for name, value in sorted(flat_metadata.flatten(metadata))]
        end = len(self.text)
        return [TextEdit(end, end, "".join(lines))]


def read(text: str) -> DotenvDocument:
    """Parses a dotenv file. Raises InvalidArgument with the number of a malformed line."""
    sheet = DotenvDocument(text if text.endswith("\n") or not text else text + "\n")
    metadata: dict[str, str] = {}
    at = 0
    for number, line in enumerate(sheet.text.split("\n"), 1):
        end = at + len(line)
        name, equals, value = line.partition("=")
        if line.startswith("#"):
            sheet.add(Slot(at + 1, end, (), SopsComment(line[1:])))
        elif line.startswith(_PREFIX) and equals:
            metadata[name.removeprefix(_PREFIX)] = value.strip()
            sheet.cuts.append(TextEdit(at, end + 1, ""))
        elif equals:
            sheet.add(Slot(end - len(value), end, (name,), value.replace("\\n", "\n")))
        elif line.strip():
            raise errors.InvalidArgument(f"line {number}: expected NAME=value or a comment")
        elif line:
            sheet.cuts.append(TextEdit(at, end, ""))  # `sops` rejects lines that have only blanks
        at = end + 1
    sheet.metadata = flat_metadata.unflatten(metadata) if metadata else None
    return sheet
