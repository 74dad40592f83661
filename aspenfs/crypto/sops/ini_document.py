"""Parses and edits INI files as go-ini, the parser of `sops`, reads them: quotes, multi-line values, inline
comments.

Keys before the first section belong to the section DEFAULT.
"""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.crypto.sops import flat_metadata
from aspenfs.crypto.sops.document import METADATA, Comments, Slot, SopsDocument, TextEdit
from aspenfs.crypto.sops.values import EmptyContainer, EncryptedValue, SopsComment, Value, text_of

_DEFAULT: Final = "DEFAULT"
_SECTION: Final = re.compile(r"[ \t]*\[([^\n]*)\][ \t]*(?:[#;][^\n]*)?(?:\n|\Z)")
_COMMENTS: Final = re.compile(r"[ \t]*[#;]+[ \t]*([^\n]*(?:\n\s*[#;][^\n]*)*)(?:\n|\Z)")
_KEY: Final = re.compile(r"[ \t]*(?!\[)([^\n=:]+?)[ \t]*[=:][ \t]*")
_BLANK: Final = re.compile(r"[ \t]*(?:\n|\Z)")
_QUOTED: Final = re.compile(
    r'"""(.*?)"""|`(.*?)`|(?:"([^"\n]*)"|\'([^\'\n]*)\')(?=[ \t]*(?:[#;\n]|\Z))', re.DOTALL
)
_PLAIN: Final = re.compile(r"(?:(?![ \t]+[#;])[^\n])*")
_BEHIND: Final = re.compile(r"[ \t]*(?:[#;]+[ \t]*([^\n]*))?(?:\n|\Z)")
_MARK: Final = re.compile(r"[#;]")


class IniDocument(SopsDocument):
    format = "ini"

    def edit(self, slot: Slot, value: Value) -> TextEdit:
        if isinstance(slot.value, SopsComment):
            return TextEdit(slot.start, slot.end, str(value))
        if isinstance(value, EncryptedValue):
            return TextEdit(slot.start, slot.end, f"{slot.quote}{value}{slot.quote}")
        return TextEdit(slot.start, slot.end, _quoted(slot.name, text_of(value), slot.quote))

    def attach(self, metadata: Mapping[str, Any]) -> Sequence[TextEdit]:
        lines = [f"{name} = {value}\n" for name, value in sorted(flat_metadata.flatten(metadata))]
        end = len(self.text)
        gap = "\n" if self.text.strip() else ""
        return [TextEdit(end, end, f"{gap}[{METADATA}]\n{''.join(lines)}")]


def write(sections: Mapping[str, Any]) -> str:
    """Serializes `sections` as a new INI file. Raises InvalidArgument for a value that no quoting can
    represent.
    """
    lines = []
    for section, entries in sections.items():
        lines.append(f"[{section}]\n")
        lines += [
            f"{name}={_quoted(f'{section}.{name}', text)}\n" for name, text in flat_metadata.leaves(entries)
        ]
    return "".join(lines)


def _quoted(name: str, text: str, former: str = "") -> str:
    """Quotes `text` so that it reads back unchanged, preferring the `former` quotes. Raises InvalidArgument
    if none do.
    """
    for quote in (former, "", '"', '"""' if "\n" in text else "`", "`", '"""'):
        written = _read_value(f"{quote}{text}{quote}\n\n", 0)  # a final backslash joins the second line
        if not written or written.value != text or written.comment:
            continue
        if written.clear is None or (quote and quote == former):
            return f"{quote}{text}{quote}"
    raise errors.InvalidArgument(f"{name}: this value cannot be written in the INI format")


class _ParsedValue(NamedTuple):
    """A parsed INI value. `clear` is go-ini's reading of it, if that differs; `comment` is its inline
    comment's span. `end` is the offset after the value, and `next` that of the next line.
    """

    value: str
    end: int
    quote: str
    clear: str | None
    comment: tuple[int, int] | None
    next: int


def _read_value(text: str, at: int) -> _ParsedValue | None:
    """Parses the value at `at`, with its inline comment. Returns None if other text follows it."""
    quoted = _QUOTED.match(text, at)
    if quoted:
        # The groups of _QUOTED: 1 is three double quotes, 2 backticks, 3 double and 4 single quotes.
        kind = next(number for number in range(1, 5) if quoted[number] is not None)
        value = quoted[kind]
        end = quoted.end()
        quote = ('"""', "`", '"', "'")[kind - 1]
        # go-ini cuts a value at # or ; even inside ordinary quotes.
        is_cut = kind > 2 and _MARK.search(value)
    else:
        value = ""
        end = at
        quote = ""
        while True:  # a line that ends with a backslash goes on
            match = _PLAIN.match(text, end)
            assert match is not None
            value = value + match[0].strip()
            end = match.end()
            if not value.endswith("\\") or end + 1 >= len(text):
                break
            value = value[:-1]
            end += 1
        end = at + len(text[at:end].rstrip())
        is_cut = _MARK.search(value)
    behind = _BEHIND.match(text, end)
    if behind is None:
        return None
    comment = behind.span(1) if behind[1] else None
    clear = _MARK.split(quote + value)[0].strip() if is_cut else None
    return _ParsedValue(value, end, quote, clear, comment, behind.end())


def read(text: str) -> IniDocument:
    """Parses an INI file. Raises InvalidArgument with the number of a malformed line."""
    return _Reader(text if text.endswith("\n") or not text else text + "\n").read()


class _Reader:
    def __init__(self, text: str) -> None:
        self.text = text
        self.sheet = IniDocument(text)
        self.section = _DEFAULT
        self.keys: dict[str, set[str]] = {_DEFAULT: set()}
        self.comments: list[Slot] = []  # that wait for the key or section below them
        self.metadata: dict[str, str] = {}

    def _refused(self, at: int, cause: str) -> errors.InvalidArgument:
        return errors.InvalidArgument(f"line {self.text.count(chr(10), 0, at) + 1}: {cause}")

    def read(self) -> IniDocument:
        at = metadata_from = 0
        while at < len(self.text):
            start = at
            if match := _BLANK.match(self.text, at):
                at = max(match.end(), at + 1)
            elif match := _COMMENTS.match(self.text, at):
                at = match.end()
                self.comments.append(Slot(*match.span(1), (), SopsComment(match[1])))
            elif match := _SECTION.match(self.text, at):
                at = match.end()
                if self.section == METADATA:
                    self.sheet.cuts.append(TextEdit(metadata_from, start, ""))
                metadata_from = start - self.text.endswith("\n\n", 0, start)  # `attach` adds an empty line
                self._begin(match[1].strip(), start)
            else:
                at = self._key(at)
        self._place_comments()
        if self.section == METADATA:
            self.sheet.cuts.append(TextEdit(metadata_from, at, ""))
        if METADATA in self.keys:
            self.sheet.metadata = flat_metadata.unflatten(self.metadata)
        self.sheet.slots.sort(key=lambda slot: slot.place[:1] != (_DEFAULT,))  # `sops` has DEFAULT first
        return self.sheet

    def _begin(self, section: str, at: int) -> None:
        """Starts the section whose heading is at offset `at`."""
        if section in self.keys and (section != _DEFAULT or self.keys[section]):
            raise self._refused(at, f"the section {section[:80]!r} appears twice")
        self.keys[section] = set()
        if section == METADATA:
            self._place_comments()  # those at the end of the file, before it had metadata
        self.section = section
        self._place_comments()
        if section not in (METADATA, _DEFAULT):
            self.sheet.add(Slot(at, at, (section,), EmptyContainer.MAPPING))

    def _place_comments(self) -> None:
        """Adds the waiting comments to the current section; those in the metadata are dropped."""
        for slot in self.comments:
            if self.section != METADATA:
                slot.place = (self.section,)
                self.sheet.add(slot)
        self.comments = []

    def _key(self, at: int) -> int:
        """Parses a key and its value at offset `at`. Returns the offset of the next line."""
        name = _KEY.match(self.text, at)
        if name is None:
            raise self._refused(at, "expected a section, a key with a value, or a comment")
        key = name[1]
        start = name.end()
        parsed = _read_value(self.text, start)
        if parsed is None:
            raise self._refused(at, f"the value of {key[:80]!r} has text after its closing quote")
        if key in self.keys[self.section]:
            raise self._refused(at, f"the key {key[:80]!r} appears twice")
        self.keys[self.section].add(key)
        if self.section == METADATA:
            self.metadata[key] = parsed.value
            return parsed.next
        above: list[Comments] = [([str(slot.value)], 1) for slot in self.comments]
        self._place_comments()
        slot = Slot(
            start, parsed.end, (self.section, key), parsed.value, above, parsed.quote, clear=parsed.clear
        )
        if parsed.clear is not None and not parsed.quote:
            slot.doubt = (
                "contains # or ;, which some parsers take for the start of a comment: put the value in quotes"
            )
        self.sheet.add(slot)
        if parsed.comment:
            comment = SopsComment(self.text[slice(*parsed.comment)])
            slot.above.append(([comment], 1))
            self.sheet.add(Slot(*parsed.comment, (self.section,), comment))
        return parsed.next
