"""Finds the names that a Markdown text mentions as `@name`, outside code.

The pages' Markdown parser can take unbounded time, so it runs in a process of its own. This runs in the
daemon's loop, and therefore knows only as much CommonMark as it takes to tell code from prose in linear time:
fences and indented code, also within quotes and lists, code spans, and the HTML for code and comments.
"""

import re
from collections import defaultdict, deque
from collections.abc import Iterator
from typing import Final, NamedTuple

MENTIONS_MAX: Final = 50  # different names in one text; further ones are ignored
_NESTING_MAX: Final = 20  # quotes and lists within each other
_CODE_INDENT: Final = "    "
_QUOTE: Final = 0  # among the open containers, where a list item is the width of its marker

_QUOTE_MARKER: Final = re.compile(r" {0,3}> ?")
_LIST_MARKER: Final = re.compile(r" {0,3}(?:[-+*]|[0-9]{1,9}[.)])(?: {1,4}(?! )| |$)")
_FENCE: Final = re.compile(r" {0,3}(`{3,}+(?!.*`)|~{3,})")
_HEADING: Final = re.compile(r" {0,3}#{1,6}(?: |$)")
_BACKTICKS: Final = re.compile(r"(\\*+)(`*+)")
_HTML_CODE: Final = re.compile(r"<!--.*?(?:-->|\Z)|<(code|pre)[\s>].*?(?:</\1>|\Z)", re.S | re.I)
_EMPHASIS: Final = re.compile(r"(?<![\w@\\])_++\S")  # its beginning, as in _thanks, @ann_
_URL: Final = re.compile(r"://\S+")
# Neither ann@example.org, nor the escaped \@ann, nor the package @types/node. A name may be an address.
_MENTION: Final = re.compile(r"(?<![\w@\\])_*+@(\w[\w.+-]*+(?:@\w[\w.-]*+)?+)(?!/\w)")


class _Line(NamedTuple):
    """A line without the markers and indents of its containers, of which it continues the first `depth`."""

    text: str
    depth: int


def mentioned_names(text: str) -> list[str]:
    """Returns the names that a text mentions, in lower case and without the `@`."""
    if "@" not in text:
        return []
    prose = "\n".join(map(_without_code_spans, _paragraphs(text)))
    prose = _URL.sub(" ", _HTML_CODE.sub(" ", prose))
    punctuation = ".+-_" if _EMPHASIS.search(prose) else ".+-"
    names = (name.rstrip(punctuation).lower() for name in _MENTION.findall(prose))
    return list(dict.fromkeys(filter(None, names)))[:MENTIONS_MAX]


def _paragraphs(text: str) -> Iterator[str]:
    """Yields the paragraphs and headings of a text, and leaves out its blocks of code."""
    containers: list[int] = []
    paragraph: list[str] = []
    fence = ""  # the backticks or tildes that have opened the current block of code
    for whole_line in re.split(r"\r\n?|\n", text.expandtabs(4)):
        line, depth = _continue_containers(whole_line, containers)
        if fence and depth == len(containers):
            if _closes(line, fence):
                fence = ""
            continue
        line, opened = _open_containers(line, _NESTING_MAX - depth)
        opening = _FENCE.match(line)
        fence = opening[1] if opening else ""
        is_heading = bool(_HEADING.match(line))
        is_text = bool(line.strip()) and not fence
        if paragraph and is_text and not opened and not is_heading:
            paragraph.append(line)  # however it is indented, it continues the paragraph
            continue
        if paragraph:
            yield "\n".join(paragraph)
            paragraph = []
        containers[depth:] = opened
        if is_heading:
            yield line
        elif is_text and not line.startswith(_CODE_INDENT):
            paragraph = [line]
    yield "\n".join(paragraph)


def _continue_containers(line: str, containers: list[int]) -> _Line:
    for depth, width in enumerate(containers):
        if width == _QUOTE:
            marker = _QUOTE_MARKER.match(line)
            if marker is None:
                return _Line(line, depth)
            line = line[marker.end() :]
        elif line[:width].strip():
            return _Line(line, depth)
        else:
            line = line[width:]
    return _Line(line, len(containers))


def _open_containers(line: str, count_max: int) -> tuple[str, list[int]]:
    """Returns the rest of a line after the markers of new quotes and list items, and those containers."""
    opened: list[int] = []
    while len(opened) < count_max:
        if marker := _QUOTE_MARKER.match(line):
            opened.append(_QUOTE)
        elif marker := _LIST_MARKER.match(line):
            opened.append(marker.end())
        else:
            break
        line = line[marker.end() :]
    return line, opened


def _closes(line: str, fence: str) -> bool:
    marks = line.strip()
    return marks.startswith(fence) and not marks.strip(fence[0]) and not line.startswith(_CODE_INDENT)


def _without_code_spans(paragraph: str) -> str:
    """Replaces each code span by a space. It ends at the next run of as many backticks as have begun it."""
    if "`" not in paragraph:
        return paragraph
    runs = [run for run in _BACKTICKS.finditer(paragraph) if run[2]]
    ends_by_length = defaultdict[int, deque[int]](deque)
    for run in runs:
        ends_by_length[len(run[2])].append(run.end())
    pieces = []
    prose_start = 0
    for run in runs:
        if run.end() <= prose_start:  # it is within the last span, or ends it
            continue
        escaped = len(run[1]) % 2  # a backslash makes the first backtick an ordinary character
        ends = ends_by_length[len(run[2]) - escaped]
        while ends and ends[0] <= run.end():
            ends.popleft()
        if ends:
            pieces.append(paragraph[prose_start : run.start(2)])
            prose_start = ends[0]
    return " ".join([*pieces, paragraph[prose_start:]])
