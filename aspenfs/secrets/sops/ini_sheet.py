"""INI files with slots, as the original's reader (go-ini) has them: quotes, values of several lines, comments
behind a value. What stands ahead of the first section belongs to the section DEFAULT."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.secrets.sops import flat
from aspenfs.secrets.sops.sheet import METADATA, Comments, Edit, Sheet, Slot
from aspenfs.secrets.sops.values import Comment, Empty, Sealed, Value, text_of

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


class IniSheet(Sheet):
    format = "ini"

    def edit(self, slot: Slot, value: Value) -> Edit:
        if isinstance(slot.value, Comment):
            return Edit(slot.start, slot.end, str(value))
        if isinstance(value, Sealed):
            return Edit(slot.start, slot.end, f"{slot.quote}{value}{slot.quote}")
        return Edit(slot.start, slot.end, _quoted(slot.name, text_of(value), slot.quote))

    def attach(self, metadata: Mapping[str, Any]) -> Sequence[Edit]:
        lines = [f"{name} = {value}\n" for name, value in sorted(flat.flatten(metadata))]
        end = len(self.text)
        gap = "\n" if self.text.strip() else ""
        return [Edit(end, end, f"{gap}[{METADATA}]\n{''.join(lines)}")]


def write(sections: Mapping[str, Any]) -> str:
    """A new file. InvalidArgument for a value that no quotes can hold."""
    lines = []
    for section, entries in sections.items():
        lines.append(f"[{section}]\n")
        lines += [f"{name}={_quoted(f'{section}.{name}', text)}\n" for name, text in flat.leaves(entries)]
    return "".join(lines)


def _quoted(name: str, text: str, former: str = "") -> str:
    """`text` in quotes that read back unchanged, the `former` ones if possible. InvalidArgument."""
    for quote in (former, "", '"', '"""' if "\n" in text else "`", "`", '"""'):
        written = _read_value(f"{quote}{text}{quote}\n\n", 0)  # a final backslash joins the second line
        if not written or written.value != text or written.comment:
            continue
        if written.clear is None or (quote and quote == former):
            return f"{quote}{text}{quote}"
    raise errors.InvalidArgument(f"{name}: INI has no way to write this value")


class _Found(NamedTuple):
    """A value in the text. `clear`: as go-ini reads it, if that is something else. `comment`: where the one
    behind it stands."""

    value: str
    end: int
    quote: str
    clear: str | None
    comment: tuple[int, int] | None
    next: int


def _read_value(text: str, at: int) -> _Found | None:
    quoted = _QUOTED.match(text, at)
    if quoted:
        kind = next(number for number in range(1, 5) if quoted[number] is not None)
        value, end, quote = quoted[kind], quoted.end(), ('"""', "`", '"', "'")[kind - 1]
        is_cut = kind > 2 and _MARK.search(value)
    else:
        value, end, quote = "", at, ""
        while True:  # a line that ends with a backslash goes on
            found = _PLAIN.match(text, end)
            assert found is not None
            value, end = value + found[0].strip(), found.end()
            if not value.endswith("\\") or end + 1 >= len(text):
                break
            value, end = value[:-1], end + 1
        end = at + len(text[at:end].rstrip())
        is_cut = _MARK.search(value)
    behind = _BEHIND.match(text, end)
    if behind is None:
        return None
    comment = behind.span(1) if behind[1] else None
    clear = _MARK.split(quote + value)[0].strip() if is_cut else None
    return _Found(value, end, quote, clear, comment, behind.end())


def read(text: str) -> IniSheet:
    """InvalidArgument names the line."""
    return _Reader(text if text.endswith("\n") or not text else text + "\n").read()


class _Reader:
    def __init__(self, text: str) -> None:
        self.text, self.sheet = text, IniSheet(text)
        self.section = _DEFAULT
        self.keys: dict[str, set[str]] = {_DEFAULT: set()}
        self.comments: list[Slot] = []  # that wait for the key or section below them
        self.metadata: dict[str, str] = {}

    def _refused(self, at: int, cause: str) -> errors.InvalidArgument:
        return errors.InvalidArgument(f"line {self.text.count(chr(10), 0, at) + 1}: {cause}")

    def read(self) -> IniSheet:
        at = metadata_from = 0
        while at < len(self.text):
            start = at
            if found := _BLANK.match(self.text, at):
                at = max(found.end(), at + 1)
            elif found := _COMMENTS.match(self.text, at):
                at = found.end()
                self.comments.append(Slot(*found.span(1), (), Comment(found[1])))
            elif found := _SECTION.match(self.text, at):
                at = found.end()
                if self.section == METADATA:
                    self.sheet.cuts.append(Edit(metadata_from, start, ""))
                metadata_from = start - self.text.endswith("\n\n", 0, start)  # `attach` adds an empty line
                self._begin(found[1].strip(), start)
            else:
                at = self._key(at)
        self._place_comments()
        if self.section == METADATA:
            self.sheet.cuts.append(Edit(metadata_from, at, ""))
        if METADATA in self.keys:
            self.sheet.metadata = flat.unflatten(self.metadata)
        self.sheet.slots.sort(key=lambda slot: slot.place[:1] != (_DEFAULT,))  # the original has it first
        return self.sheet

    def _begin(self, section: str, at: int) -> None:
        if section in self.keys and (section != _DEFAULT or self.keys[section]):
            raise self._refused(at, f"the section {section[:80]!r} is there twice")
        self.keys[section] = set()
        if section == METADATA:
            self._place_comments()  # those at the end of the file, before it had metadata
        self.section = section
        self._place_comments()
        if section not in (METADATA, _DEFAULT):
            self.sheet.add(Slot(at, at, (section,), Empty.MAPPING))

    def _place_comments(self) -> None:
        for slot in self.comments:
            if self.section != METADATA:
                slot.place = (self.section,)
                self.sheet.add(slot)
        self.comments = []

    def _key(self, at: int) -> int:
        """Reads a key and its value; where the next line begins."""
        name = _KEY.match(self.text, at)
        if name is None:
            raise self._refused(at, "neither a section, a key with a value, nor a comment")
        key, start = name[1], name.end()
        found = _read_value(self.text, start)
        if found is None:
            raise self._refused(at, f"the value of {key[:80]!r}: something follows its quotes")
        if key in self.keys[self.section]:
            raise self._refused(at, f"the key {key[:80]!r} is there twice")
        self.keys[self.section].add(key)
        if self.section == METADATA:
            self.metadata[key] = found.value
            return found.next
        above: list[Comments] = [([str(slot.value)], 1) for slot in self.comments]
        self._place_comments()
        slot = Slot(start, found.end, (self.section, key), found.value, above, found.quote, clear=found.clear)
        if found.clear is not None and not found.quote:
            slot.doubt = "holds # or ;, where a comment begins for some readers: put the value in quotes"
        self.sheet.add(slot)
        if found.comment:
            comment = Comment(self.text[slice(*found.comment)])
            slot.above.append(([comment], 1))
            self.sheet.add(Slot(*found.comment, (self.section,), comment))
        return found.next
