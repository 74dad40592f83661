"""Parses and edits YAML files. ruamel.yaml locates the values, and the text between them is preserved."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from ruamel.yaml.events import (
    DocumentEndEvent,
    DocumentStartEvent,
    Event,
    MappingEndEvent,
    MappingStartEvent,
    ScalarEvent,
    SequenceEndEvent,
    SequenceStartEvent,
)

from aspenfs import errors
from aspenfs.crypto.sops import yaml_scalars as scalars
from aspenfs.crypto.sops.document import METADATA, Comments, Slot, SopsDocument, TextEdit, tree
from aspenfs.crypto.sops.values import EmptyContainer, SopsComment, Value, YamlTime
from aspenfs.crypto.sops.yaml_events import column_of, expand_aliases, line_error, value_of

_COMMENT: Final = re.compile(r"(?<!\S)#([^\n]*)")
_BLANKS: Final = re.compile(r"(?:\s|#[^\n]*\n)*")
_ITEM: Final = re.compile(r"-\s")
_MERGE: Final = "<<"


class _End(NamedTuple):
    """Where a document's metadata is inserted."""

    at: int  # the offset in the text
    column: int  # of the document's keys; -1 in flow style, that is, in braces


class YamlDocument(SopsDocument):
    format = "yaml"

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.ends: list[_End] = []
        self.indent = 0  # the file's own indentation width
        # The places of the lists whose items have all decrypted to comments. They are written as `[]`.
        self._hollow: set[tuple[str | int, ...]] = set()

    def render(self, values: Sequence[Value], metadata: Mapping[str, Any] | None = None) -> str:
        filled = list(zip(self.slots, values, strict=True))
        self._hollow = {slot.place[:-1] for slot, value in filled if _is_listed_comment(slot, value)}
        for slot, value in filled:
            if self._hollow and not isinstance(value, SopsComment):  # no container around it is empty
                self._hollow -= {slot.place[:length] for length in range(len(slot.place))}
        return super().render(values, metadata)

    def edit(self, slot: Slot, value: Value) -> TextEdit:
        if isinstance(slot.value, SopsComment):
            return TextEdit(slot.start, slot.end, scalars.write_comment(str(value)))
        if _is_listed_comment(slot, value):
            dash = self.text.rindex("-", 0, slot.start)
            begins_empty_list = slot.place[:-1] in self._hollow and slot.place[-1] == 0
            start = "[] #" if begins_empty_list else "#"
            return TextEdit(dash, slot.end, start + scalars.write_comment(str(value)))
        try:
            return TextEdit(
                slot.start,
                slot.end,
                scalars.write(value, slot.quote, slot.column, self.indent or scalars.INDENT),
            )
        except errors.InvalidArgument as error:
            raise errors.InvalidArgument(f"{slot.name}: {error}") from None

    def attach(self, metadata: Mapping[str, Any]) -> Sequence[TextEdit]:
        return [TextEdit(end.at, end.at, self._attached(end, metadata)) for end in self.ends]

    def _attached(self, end: _End, metadata: Mapping[str, Any]) -> str:
        if end.column >= 0:
            return scalars.block({METADATA: metadata}, end.column)
        inside = scalars.below({METADATA: metadata}, -1, False)[1:-1]  # without the outer braces
        return inside if self.text[: end.at].rstrip().endswith(("{", ",")) else f", {inside}"


def _is_listed_comment(slot: Slot, value: Value) -> bool:
    """Returns whether a list item decrypted to a comment: `sops` stores the comments in a list as items."""
    return (
        isinstance(value, SopsComment)
        and not isinstance(slot.value, SopsComment)
        and isinstance(slot.place[-1], int)
    )


@dataclass(slots=True, eq=False)
class _Container:
    """A mapping or list that is being parsed."""

    place: tuple[str | int, ...]
    column: int  # -1 in braces
    is_list: bool
    count: int = 0  # of its complete entries
    key: str | None = None  # of the entry whose value comes next
    keys: set[str] = field(default_factory=set)
    comments: list[str] = field(default_factory=list)  # they apply to its next entry
    item: int = 0  # the index of the first slot of its latest entry
    first: tuple[int, int] = (0, 0)  # the range of the slots of its first entry

    @property
    def next(self) -> tuple[str | int, ...]:
        """The place of its next entry."""
        return (*self.place, self.count if self.is_list else self.key or "")


def resolve_merge_keys(data: Any) -> Any:
    """Returns `data` with YAML merge keys (`<<`) resolved recursively."""
    if isinstance(data, list):
        return [resolve_merge_keys(element) for element in data]
    if not isinstance(data, Mapping):
        return data
    merged: dict[str, Any] = {key: resolve_merge_keys(value) for key, value in data.items()}
    others = merged.pop(_MERGE, {})
    for other in others if isinstance(others, list) else [others]:
        inherited = other if isinstance(other, Mapping) else {_MERGE: other}
        merged = {**inherited, **merged}
    return merged


def read(text: str) -> YamlDocument:
    """Parses a YAML file. Raises InvalidArgument with the number of a malformed line."""
    text, parsed_events = expand_aliases(text if text.endswith("\n") else text + "\n")
    reader = _Reader(text)
    for event in parsed_events:
        reader.take(event)
    return reader.finish()


class _Reader:
    """Builds a YamlDocument from the parser's events, and finds the comments in the text between them."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.sheet = YamlDocument(text)
        self.stack: list[_Container] = []  # the open containers, the outermost first
        self.around: Sequence[_Container] = ()  # the containers around the last key or value
        self.behind = (0, 0)  # the range of slots that a trailing comment applies to
        self.at = 0  # up to here the text was searched for comments
        self.end = 0  # of the last value
        self.metadata: list[Slot] = []  # of the first document
        self.metadata_from = -1  # the offset of the key `sops` while its section is being read

    def finish(self) -> YamlDocument:
        sheet = self.sheet
        if not sheet.ends:
            raise errors.InvalidArgument("the file is empty")
        sheet.documents = len(sheet.ends)
        if self.metadata:
            section = tree(self.metadata, [slot.value for slot in self.metadata])[METADATA]
            sheet.metadata = section if isinstance(section, Mapping) else {}
        return sheet

    def take(self, event: Event) -> None:
        start, end = event.start_mark.index, event.end_mark.index
        match event:
            case DocumentStartEvent():
                if event.explicit:
                    self._find_comments(start)
                    self.at = end
            case DocumentEndEvent():
                self._find_comments(start)
                self._end_document(start)
            case MappingStartEvent() | SequenceStartEvent():
                self._open(event, start, end)
            case MappingEndEvent() | SequenceEndEvent():
                if self.stack[-1].column < 0:
                    self._find_comments(start)
                self._close(start, end)
            case ScalarEvent():
                self._find_comments(start)
                self._scalar(event, start, end)

    # --- documents ---

    def _end_document(self, at: int) -> None:
        if len(self.sheet.ends) == self.sheet.documents - 1:
            self.sheet.ends.append(_End(at, 0))  # nothing in it, or comments only
        self.sheet.documents += 1
        self.around = ()

    def _open(self, event: MappingStartEvent | SequenceStartEvent, start: int, end: int) -> None:
        is_list = isinstance(event, SequenceStartEvent)
        if not self.stack and is_list:
            raise line_error(self.text, start, "the top level must be a mapping, not a list")
        parent = self.stack[-1] if self.stack else None
        in_braces = event.flow_style or (parent and parent.column < 0)
        column = -1 if in_braces else column_of(self.text, event)
        if parent and not parent.is_list and parent.key is None:
            raise line_error(self.text, start, "a key must be a string")
        self.stack.append(_Container(parent.next if parent else (), column, is_list))
        # The first container below a key, outside the metadata, shows how the file is indented.
        if parent and not parent.is_list and not self.sheet.indent and self.metadata_from < 0:
            self.sheet.indent = max(column - parent.column, 0)
        self._find_comments(start)
        if parent and parent.is_list:
            parent.item = len(self.sheet.slots)
        if column < 0:
            self.at = end
            self.around = [*self.stack]

    def _close(self, start: int, end: int) -> None:
        if self.stack[-1].column < 0:
            self.at = self.end = end
            self.around = [*self.stack]
            self.behind = self.stack[-1].first
        closed = self.stack.pop()
        if not closed.count:
            empty = EmptyContainer.LIST if closed.is_list else EmptyContainer.MAPPING
            self._add(Slot(start, end, closed.place, empty))
        if self.stack:
            self._complete(self.stack[-1])
        else:
            self.sheet.ends.append(_End(start, closed.column))

    # --- values ---

    def _scalar(self, event: ScalarEvent, start: int, end: int) -> None:
        if event.style in ("|", ">"):
            end = start + len(self.text[start:end].rstrip())
        self.at = self.end = end
        value = value_of(event)
        if not self.stack:
            if value is not None or end > start:
                raise line_error(self.text, start, "the top level must be a mapping, not a single value")
            return
        container = self.stack[-1]
        self.around = [*self.stack]
        if not container.is_list and container.key is None:
            self._key(container, value, start)
            return
        quote = event.style if event.style in ("'", '"') else ""
        above = _comments(self.stack)
        slot = Slot(start, end, container.next, value, above, quote, container.column)
        if event.implicit[0]:
            slot.doubt = scalars.ambiguity(event.value)
        if container.is_list:
            container.item = len(self.sheet.slots)
        self._add(slot)
        self.behind = (len(self.sheet.slots) - 1, len(self.sheet.slots))
        self._complete(container)

    def _key(self, container: _Container, key: Value, start: int) -> None:
        if not isinstance(key, str) or isinstance(key, YamlTime):
            raise line_error(self.text, start, "a key must be a string: put it in quotes")
        if key in container.keys:
            raise line_error(self.text, start, f"the key {key[:80]!r} appears twice")
        container.key = key
        container.item = len(self.sheet.slots)
        container.keys.add(key)
        if len(self.stack) == 1 and key == METADATA:
            self.metadata_from = start

    def _add(self, slot: Slot) -> None:
        slot.document = self.sheet.documents - 1
        if self.metadata_from >= 0:
            if not slot.document and not isinstance(slot.value, SopsComment):
                self.metadata.append(slot)
            return
        self.sheet.add(slot)

    def _complete(self, container: _Container) -> None:
        """Finishes the current entry of `container` once its value has been parsed."""
        if len(self.stack) == 1 and self.metadata_from >= 0:
            self.sheet.cuts.append(self._cut(self.metadata_from, self.end, container.column))
            self.metadata_from = -1
        if not container.count:
            container.first = (container.item, len(self.sheet.slots))
        container.count += 1
        container.key = None
        container.comments = []

    def _cut(self, start: int, end: int, column: int) -> TextEdit:
        """Returns the edit that removes the metadata: its whole lines, or in braces itself and one comma."""
        if column >= 0:
            line = self.text.rfind("\n", 0, start) + 1
            return TextEdit(line, self.text.index("\n", end - 1) + 1, "")
        before = self.text[:start].rstrip()
        if before.endswith(","):
            return TextEdit(len(before) - 1, end, "")
        after = re.compile(r"\s*,?\s*").match(self.text, end)
        return TextEdit(start, after.end() if after else end, "")

    # --- comments ---

    def _find_comments(self, end: int) -> None:
        """Adds a slot for each comment between the last key or value and the offset `end`."""
        blanks = _BLANKS.match(self.text, self.at)
        next_token = blanks.end() if blanks else self.at  # the offset of, say, a colon or a dash
        for match in _COMMENT.finditer(self.text, self.at, end):
            line = self.text.rfind("\n", 0, match.start()) + 1
            before = self.text[line : match.start()]
            # `chain` becomes the containers that the comment lies in.
            chain = self.around if self.around and match.start() < next_token else self.stack
            if before.strip("- "):
                chain = self.around  # behind a key or value
            else:
                column = len(before) - len(before.lstrip(" "))
                has_next_item = _ITEM.match(self.text, next_token) is not None
                chain = chain[: self._depth(chain, column, has_next_item)]
            comment = SopsComment(match[1])
            above = _comments(chain)
            if chain and (match.start() >= next_token or not before.strip()):
                chain[-1].comments.append(comment)
            else:  # behind a value: it counts for that one
                for slot in self.sheet.slots[slice(*self.behind)]:
                    slot.above.append(([comment], 1))
            place = chain[-1].place if chain else ()
            self._add(Slot(match.start(1), match.end(1), place, comment, above))
        self.at = max(self.at, end)

    def _depth(self, chain: Sequence[_Container], column: int, has_next_item: bool) -> int:
        """Returns how many containers of `chain` enclose a comment that has its own line, at `column`.

        A list may have the same column as its key. It then counts only if another item follows.
        """
        for depth in range(len(chain), 1, -1):
            inner = chain[depth - 1]
            outer = chain[depth - 2]
            if inner.column < 0 and inner not in self.stack:
                continue  # its closing brace stands before the comment
            is_unindented_list = inner.is_list and inner.column == outer.column
            if inner.column <= column and (has_next_item or not is_unindented_list):
                return depth
        return min(len(chain), 1)


def _comments(chain: Sequence[_Container]) -> list[Comments]:
    """Returns the comments that apply to the next entry of the innermost container of `chain`."""
    return [(container.comments, len(container.comments)) for container in chain if container.comments]
