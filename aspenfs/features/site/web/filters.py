"""The Jinja filters that the templates of all web pages may use: counts, times, names and URLs."""

import re
import shlex
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Final
from urllib.parse import quote, urlencode

from markupsafe import Markup

from aspenfs.features.site.web import markup
from aspenfs.features.site.web.initials import hue_of, initials_of

_UNITS: Final = (("day", 86400), ("hour", 3600), ("minute", 60))
_RECENT_S: Final = 30 * 86400


def counted(count: int, noun: str) -> str:
    return f"{count:,} {noun if count == 1 else noun + 's'}"


def ago(when: float | str) -> Markup:
    """Formats a time, in seconds since 1970 or RFC 3339, as an element like "3 hours ago" with the exact
    title.
    """
    moment = datetime.fromisoformat(when) if isinstance(when, str) else datetime.fromtimestamp(when, UTC)
    age_s = int(time.time() - moment.timestamp())
    words = f"on {moment:%Y-%m-%d}"
    if -60 < age_s < _RECENT_S:
        words = next((f"{counted(age_s // s, unit)} ago" for unit, s in _UNITS if age_s >= s), "just now")
    return Markup('<time datetime="{0}" title="{0}">{1}</time>').format(f"{moment:%Y-%m-%d %H:%M:%SZ}", words)


def text(name: bytes | str) -> str:
    """Decodes a name for display; bytes that are not UTF-8 become \\xNN."""
    return name.decode(errors="backslashreplace") if isinstance(name, bytes) else name


def breakable(path: bytes) -> Markup:
    """Formats a path so that a narrow page wraps it after a slash."""
    return Markup("/<wbr>").join(text(path).split("/"))


def ticked(message: str) -> Markup:
    """Formats a command's message: what stands between backticks becomes code."""
    parts = enumerate(re.split("`([^`]+)`", message))  # a lone backtick may be a user's text
    return Markup().join(Markup("<code>{}</code>").format(part) if at % 2 else part for at, part in parts)


def changed(query: Mapping[str, str], **fields: object) -> str:
    """Returns a relative URL with `fields` replaced in the query. Paging is reset unless `fields` set it."""
    return "?" + urlencode(
        {
            name: value
            for name, value in {**query, "page": "", "before": "", "after": "", **fields}.items()
            if value
        }
    )


def person(names: object) -> Markup:
    """Marks each generated name in a list of people, for `person_labels.py`. It is not for attributes."""
    marked = Markup('<bdi class="person">{}</bdi>')
    return Markup(", ").join(
        marked.format(name) if name.startswith("entity_") else name for name in str(names).split(", ")
    )


def avatar(name: str) -> Markup:
    """Returns a circle with a person's initials. The style sheet draws them, so they are no part of the text.

    A generated name has no initials, so `person_labels.py` puts in those of its label.
    """
    start = Markup('<span class="avatar hue{}" aria-hidden="true"').format(hue_of(name))
    if name.startswith("entity_"):
        return start + Markup(' data-person="{}"></span>').format(name)
    return start + Markup(' data-initials="{}"></span>').format(initials_of(name))


FILTERS: Final = {
    "ago": ago,
    "avatar": avatar,
    "breakable": breakable,
    "changed": changed,
    "counted": counted,
    "highlight": markup.highlight,
    "hue": hue_of,
    "linked": markup.linked,
    "markdown": markup.markdown,
    "person": person,
    "quote": quote,
    "shell_word": shlex.quote,
    "text": text,
    "ticked": ticked,
}
