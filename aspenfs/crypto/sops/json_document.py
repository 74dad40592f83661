"""Parses and edits JSON files. `sops` also stores binary files as JSON, with the single key `data`."""

import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from json.decoder import JSONDecodeError
from json.decoder import scanstring as _scanstring  # type: ignore[attr-defined]  # there, but not in the hints
from typing import Any, Final

from aspenfs import errors
from aspenfs.crypto.sops.document import DEPTH_MAX, METADATA, Slot, SopsDocument, TextEdit, tree
from aspenfs.crypto.sops.values import INT_MAX, EmptyContainer, Value, join_surrogates, text_of

_BLANK: Final = re.compile(r"[ \t\n\r]*")
_WORD: Final = re.compile(r"true|false|null|-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][-+]?[0-9]+)?")
_WORDS: Final[Mapping[str, Value]] = {"true": True, "false": False, "null": None}
_COMMA: Final = re.compile(r"\s*,")
_INDENT: Final = re.compile(r"\{\s*\n([ \t]+)\"")


class JsonDocument(SopsDocument):
    format = "json"
    end = 0  # of the last entry

    def edit(self, slot: Slot, value: Value) -> TextEdit:
        if isinstance(value, str) and join_surrogates(value) != value:
            raise errors.InvalidArgument(f"{slot.name}: the value contains bytes that are not valid text")
        return TextEdit(slot.start, slot.end, write(value))

    def attach(self, metadata: Mapping[str, Any]) -> Sequence[TextEdit]:
        match = _INDENT.match(self.text.lstrip())
        indent = match[1] if match else "\t"
        text = json.dumps({METADATA: metadata}, indent=indent, ensure_ascii=False)[1:-1].rstrip()
        comma = "" if self.text[: self.end].endswith("{") else ","
        return [TextEdit(self.end, self.end, comma + text)]


def write(value: Value) -> str:
    if isinstance(value, float):
        text = text_of(value)
        return text if text[-1].isdigit() else json.dumps(text)  # YAML has infinity, JSON has not
    return json.dumps(value if isinstance(value, int) or value is None else str(value), ensure_ascii=False)


@dataclass(slots=True, eq=False)
class _Container:
    """An object or array that is being parsed. `count` entries are complete; `key` is the latest key."""

    place: tuple[str | int, ...]
    is_list: bool
    start: int
    count: int = 0
    key: str = ""
    keys: set[str] = field(default_factory=set)

    @property
    def next(self) -> tuple[str | int, ...]:
        """The place of the entry that is being read."""
        return (*self.place, self.count if self.is_list else self.key)


def read(text: str) -> JsonDocument:
    """Parses a JSON file. Raises InvalidArgument with the number of a malformed line."""
    return _Reader(text).read()


class _Reader:
    """A JSON parser that records the position of each value. It is iterative, so nesting cannot overflow the
    stack.
    """

    def __init__(self, text: str) -> None:
        self.text = text
        self.sheet = JsonDocument(text)
        self.at = 0
        self.stack: list[_Container] = []
        self.metadata: list[Slot] = []
        self.metadata_from = -1  # the offset of the key `sops` while its value is read, else -1

    def _refused(self, cause: str) -> errors.InvalidArgument:
        return errors.InvalidArgument(f"line {self.text.count(chr(10), 0, self.at) + 1}: {cause}")

    def _next(self) -> str:
        """Skips white space, and returns the next character without consuming it."""
        blank = _BLANK.match(self.text, self.at)
        assert blank is not None
        self.at = blank.end()
        return self.text[self.at : self.at + 1]

    def _string(self) -> str:
        value: str
        try:
            value, self.at = _scanstring(self.text, self.at + 1, True)
        except JSONDecodeError as error:
            self.at = error.pos
            raise self._refused(f"invalid JSON: {error.msg}") from None
        return join_surrogates(value)

    def read(self) -> JsonDocument:
        if self._next() != "{":
            raise self._refused("the top level must be a JSON object")
        self._open()
        while self.stack:
            self._step(self.stack[-1])
        self.sheet.end = len(self.text[: self.at - 1].rstrip())
        if self._next():
            raise self._refused("there is data after the end of the JSON object")
        if self.metadata:
            section = tree(self.metadata, [slot.value for slot in self.metadata])[METADATA]
            self.sheet.metadata = section if isinstance(section, Mapping) else {}
        return self.sheet

    def _open(self) -> None:
        if len(self.stack) == DEPTH_MAX:
            raise self._refused(f"the document is nested more than {DEPTH_MAX} levels deep")
        place = self.stack[-1].next if self.stack else ()
        self.stack.append(_Container(place, self.text[self.at] == "[", self.at))
        self.at += 1

    def _step(self, container: _Container) -> None:
        """Reads one entry of `container`, or its end."""
        char = self._next()
        if char == ("]" if container.is_list else "}"):
            self._close(container)
            return
        if container.count:
            if char != ",":
                raise self._refused("invalid JSON: expected a comma or a closing bracket")
            self.at += 1
            char = self._next()
        if not container.is_list:
            char = self._key(container, char)
        if char in ("{", "["):
            self._open()
            return
        start = self.at
        value, clear, doubt = (self._string(), None, "") if char == '"' else self._word()
        self._add(Slot(start, self.at, container.next, value, clear=clear, doubt=doubt))
        self._complete(container)

    def _key(self, container: _Container, char: str) -> str:
        """Parses a key and its colon. Returns the first character of the value."""
        if char != '"':
            raise self._refused("invalid JSON: expected a key in quotes")
        start = self.at
        container.key = self._string()
        if container.key in container.keys:
            raise self._refused(f"the key {container.key[:80]!r} appears twice")
        container.keys.add(container.key)
        if len(self.stack) == 1 and container.key == METADATA:
            self.metadata_from = start
        if self._next() != ":":
            raise self._refused("invalid JSON: a colon is missing")
        self.at += 1
        return self._next()

    def _word(self) -> tuple[Value, Value, str]:
        """Parses a number, true, false or null. Returns the value, and the `clear` and `doubt` of
        its slot.
        """
        match = _WORD.match(self.text, self.at)
        if match is None:
            raise self._refused("invalid JSON: a value is missing")
        self.at = match.end()
        text = match[0]
        if text in _WORDS:
            return _WORDS[text], None, ""
        number = float(text)
        if abs(number) == float("inf"):
            raise self._refused("a number is too large for a 64-bit float")
        if not text.lstrip("-").isdigit() or text == "-0":
            return number, None, ""
        doubt = (
            "a number has more digits than parsers preserve: put it in quotes"
            if abs(int(text)) > INT_MAX
            else ""
        )
        clear = number if text_of(number) != text else None  # Go takes every number for a float
        return int(text), clear, doubt if clear else ""

    def _close(self, container: _Container) -> None:
        self.at += 1
        if not container.count:
            empty = EmptyContainer.LIST if container.is_list else EmptyContainer.MAPPING
            self._add(Slot(container.start, self.at, container.place, empty))
        self.stack.pop()
        if self.stack:
            self._complete(self.stack[-1])

    def _add(self, slot: Slot) -> None:
        if self.metadata_from < 0:
            self.sheet.add(slot)
        else:
            self.metadata.append(slot)

    def _complete(self, container: _Container) -> None:
        """Counts a finished entry. For the `sops` section, it records the cut of that and one comma."""
        container.count += 1
        if len(self.stack) == 1 and self.metadata_from >= 0:
            before = self.text[: self.metadata_from].rstrip()
            if before.endswith(","):
                self.sheet.cuts.append(TextEdit(len(before) - 1, self.at, ""))
            else:
                after = _COMMA.match(self.text, self.at)
                self.sheet.cuts.append(TextEdit(len(before), after.end() if after else self.at, ""))
            self.metadata_from = -1
