"""Parses YAML text into a stream of events, with aliases expanded.

`sops` expands aliases when it encrypts, since each value is bound to its path. `expand_aliases` does the
same, with limits, because a small file can expand beyond any amount of memory.
"""

import base64
import re
from collections.abc import Iterator, Sequence
from typing import Any, Final

from ruamel.yaml import YAML
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.events import (
    AliasEvent,
    Event,
    MappingEndEvent,
    MappingStartEvent,
    ScalarEvent,
    SequenceEndEvent,
    SequenceStartEvent,
)

from aspenfs import errors
from aspenfs.crypto.sops import yaml_scalars as scalars
from aspenfs.crypto.sops.document import DEPTH_MAX, SLOTS_MAX, TextEdit, apply_text_edits
from aspenfs.crypto.sops.values import Value, join_surrogates

TEXT_CHARS_MAX: Final = 4 << 20
_EVENTS_MAX: Final = 3 * SLOTS_MAX
_HEADER_COMMENT: Final = re.compile(r"[|>][-+0-9]*([ \t]+#[^\n]*)\n")
_CORE: Final = "tag:yaml.org,2002:"
_ANCHOR: Final = re.compile(r" &\S+")


def line_error(text: str, at: int, cause: str) -> errors.InvalidArgument:
    return errors.InvalidArgument(f"line {text.count(chr(10), 0, at) + 1}: {cause}")


def events(text: str) -> Iterator[Event]:
    """Yields the parser events of `text`. Raises InvalidArgument if it is not YAML, too large or nested too
    deeply.
    """
    depth = 0
    try:
        for number, event in enumerate(YAML(typ="safe", pure=True).parse(text)):
            if isinstance(event, MappingStartEvent | SequenceStartEvent):
                depth += 1
            elif isinstance(event, MappingEndEvent | SequenceEndEvent):
                depth -= 1
            if number > _EVENTS_MAX or depth > DEPTH_MAX:
                cause = (
                    f"the document is nested more than {DEPTH_MAX} levels deep"
                    if depth > DEPTH_MAX
                    else f"the document has too many values (limit {SLOTS_MAX:,})"
                )
                raise line_error(text, event.start_mark.index, cause)
            yield event
    except MarkedYAMLError as error:
        # A missing colon or quote is noticed only on a later line.
        is_late = error.context in ("while scanning a simple key", "while scanning a quoted scalar")
        mark = error.context_mark if is_late else error.problem_mark
        line = mark.line + 1 if mark else 1
        problem = re.split(", but| '!", str(error.problem or ""))[0]  # what follows may show the text
        raise errors.InvalidArgument(f"line {line}: invalid YAML: {problem}") from None
    except YAMLError, ValueError, RecursionError:
        raise errors.InvalidArgument("invalid YAML: it contains characters that are not allowed") from None


def expand_aliases(text: str) -> tuple[str, Sequence[Event]]:
    """Replaces each alias in `text` by its anchor's value. Returns the new text and its parser events."""
    if len(text) > TEXT_CHARS_MAX:
        raise errors.InvalidArgument(f"the YAML text is too long: the limit is {TEXT_CHARS_MAX:,} characters")
    parsed = list(events(text))
    edits = [*_expansions(text, parsed), *_header_comments(text, parsed)]
    if not edits:
        return text, parsed
    text = apply_text_edits(text, edits)
    return text, list(events(text))


def value_of(event: ScalarEvent) -> Value:
    """Returns the typed value of a scalar, as Go's YAML parser resolves it."""
    text = join_surrogates(event.value)
    kind = str(event.tag or "").removeprefix(_CORE)
    if kind == "binary":
        try:
            return base64.b64decode("".join(text.split()), validate=True).decode("utf-8", "surrogateescape")
        except ValueError:
            return text
    is_plain = event.implicit[0]  # unquoted, and no tag names its type
    if is_plain or kind in ("int", "float", "bool", "null", "timestamp"):
        return scalars.plain(text)
    return text


# --- aliases ---


class _Node:
    """A mapping or list that is being parsed, with the total size and depth of its content."""

    def __init__(self, anchor: str | None, column: int, is_list: bool) -> None:
        self.anchor = anchor
        self.column = column
        self.size = 1
        self.depth = 1
        self.data: Any = [] if is_list else {}
        self.key: str | None = None

    def add(self, value: Any, size: int, depth: int) -> None:
        self.size, self.depth = self.size + size, max(self.depth, depth + 1)
        if isinstance(self.data, list):
            self.data.append(value)
        elif self.key is None:
            self.key = str(value)
        else:
            self.data[self.key] = value
            self.key = None


def _expansions(text: str, found: Sequence[Event]) -> Iterator[TextEdit]:
    """Yields the edits that replace each alias by its anchor's value, and remove containers' anchors."""
    if not any(isinstance(event, AliasEvent) for event in found):
        return
    anchors: dict[str, tuple[Any, int, int]] = {}  # by name: the value, its size and its depth
    stack = [_Node(None, 0, True)]
    total = 0  # the values that the aliases so far stand for
    chars = 0  # and their characters
    for event in found:
        match event:
            case MappingStartEvent() | SequenceStartEvent():
                column = -1 if event.flow_style else column_of(text, event)
                stack.append(_Node(event.anchor, column, isinstance(event, SequenceStartEvent)))
                if event.anchor and (found_anchor := _ANCHOR.match(text, event.start_mark.index - 1)):
                    yield TextEdit(*found_anchor.span(), "")  # nothing refers to it any more
                continue
            case MappingEndEvent() | SequenceEndEvent():
                node = stack.pop()
                value = node.data
                size = node.size
                depth = node.depth
                anchor = node.anchor
            case ScalarEvent():
                value = value_of(event)
                size = 1
                depth = 0
                anchor = event.anchor
            case AliasEvent():
                at = event.start_mark.index
                if event.anchor not in anchors:
                    raise line_error(text, at, "an alias must refer to an anchor that is defined before it")
                value, size, depth = anchors[event.anchor]
                anchor = None
                total += size
                if total > SLOTS_MAX or chars > TEXT_CHARS_MAX or len(stack) + depth > DEPTH_MAX:
                    raise line_error(
                        text,
                        at,
                        "the document's aliases expand to too many values, levels or characters: "
                        f"the limits are {SLOTS_MAX:,} values, {DEPTH_MAX} levels "
                        f"and {TEXT_CHARS_MAX:,} characters",
                    )
                expanded = scalars.below(value, stack[-1].column, isinstance(stack[-1].data, list))
                chars += len(expanded)
                # A value that begins on a new line also replaces the blank before the alias.
                yield TextEdit(at - expanded.startswith("\n"), event.end_mark.index, expanded)
            case _:
                continue
        if anchor:
            anchors[anchor] = value, size, depth
        stack[-1].add(value, size, depth)


def column_of(text: str, event: Event) -> int:
    """Returns the column of a block mapping or list, skipping an anchor or tag before it."""
    start = event.start_mark
    column: int = (event.end_mark if text[start.index : start.index + 1] in ("&", "!") else start).column
    return column


def _header_comments(text: str, found: Sequence[Event]) -> Iterator[TextEdit]:
    """Yields edits that move a comment after `|` or `>` to its own line above the key, since encryption drops
    that header.
    """
    for event in found:
        if isinstance(event, ScalarEvent) and event.style in ("|", ">"):
            start = event.start_mark.index
            header = _HEADER_COMMENT.search(text, start, text.index("\n", start) + 1)
            if header:
                line = text.rfind("\n", 0, start) + 1
                indent = len(text[line:start]) - len(text[line:start].lstrip(" "))
                yield TextEdit(line, line, f"{' ' * indent}{header[1].strip()}\n")
                yield TextEdit(header.start(1), header.end(1), "")
