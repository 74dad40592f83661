"""Formats paragraphs, tables and code as Markdown."""

import re
import textwrap
from collections.abc import Iterable, Sequence

WIDTH = 120


def escaped(text: str) -> str:
    """Protects plain text from being read as markup. Spans in backticks stay code."""
    return re.sub(r"(`[^`]*`)|[*<\\]", lambda found: found[1] or "\\" + found[0], text)


def prose(text: str) -> str:
    """Wraps each paragraph. No line break comes before a word that would start a list or a heading."""
    paragraphs = (" ".join(one.split()) for one in text.strip().split("\n\n"))
    tied = (re.sub(r" (?=([-+#]|\d+[.)]) |>)", "\0", one) for one in paragraphs)
    tied = (re.sub(r"`[^`]*`|\[[^]]*]\(", _unbroken, one) for one in tied)
    wrapper = textwrap.TextWrapper(WIDTH, break_long_words=False, break_on_hyphens=False)
    return "\n\n".join(map(wrapper.fill, tied)).replace("\0", " ")


def _unbroken(span: re.Match[str]) -> str:
    """Keeps a short span of code, or a link, on one line, where a search finds it."""
    return span[0].replace(" ", "\0") if len(span[0]) < WIDTH // 2 else span[0]


def table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Returns "" if there is no row."""
    first, *others = (
        "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in row) + " |"
        for row in (head, *rows)
    )
    return "\n".join([first, "|---" * len(head) + "|", *others]) if others else ""


def names(words: Iterable[str]) -> str:
    return ", ".join(f"`{word}`" for word in words)


def verbatim(lines: Iterable[str]) -> str:
    return "\n".join(["```text", *map(str.rstrip, lines), "```"])
