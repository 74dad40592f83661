"""Reduces the HTML of a Markdown text to its harmless part, with nh3. This runs in a rendering process."""

import re
import signal
from collections.abc import Callable
from typing import Final

import nh3

ANCHOR: Final = "text-"  # before the ids in a text, which must not take those of the page
FATAL_S: Final = 5.0  # of CPU time; no signal handler can interrupt nh3, so the process ends then
_TAGS: Final = {
    "a", "abbr", "b", "blockquote", "br", "caption", "cite", "code", "dd", "del", "details", "div", "dl",
    "dt", "em", "figcaption", "figure", "h1", "h2", "h3", "h4", "h5", "h6", "hr", "i", "img", "ins", "kbd",
    "li", "mark", "ol", "p", "pre", "q", "rp", "rt", "ruby", "s", "samp", "small", "span", "strike", "strong",
    "sub", "summary", "sup", "table", "tbody", "td", "tfoot", "th", "thead", "tr", "tt", "u", "ul", "var",
}  # fmt: skip
_CELL: Final = {"colspan", "rowspan", "valign", "width"}
_ATTRIBUTES: Final = {
    "*": {"align", "dir", "id", "lang", "title"},
    "a": {"href", "name"},
    "details": {"open"},
    "img": {"alt", "height", "src", "width"},
    "ol": {"start"},
    "td": _CELL,
    "th": _CELL,
}
_ALIGNMENTS: Final = {"left", "center", "right"}
# What `markup.py` writes.
_CLASSES: Final = {"span": {*"cfknst", "mention", "own"}, "td": _ALIGNMENTS, "th": _ALIGNMENTS}
_SCHEME: Final = re.compile(r"[^/?#]*:")
_OTHER_TAG: Final = re.compile(rf"<(?!!--|/?(?:{'|'.join(sorted(_TAGS))})[\s/>])")


def with_other_tags_as_text(html: str) -> str:
    """Escapes the tags that `sanitized` would drop, and those in capitals, so that List<S> stays readable."""
    return _OTHER_TAG.sub("&lt;", html)


def is_absolute(address: str) -> bool:
    return address.startswith("//") or _SCHEME.match(address) is not None


def sanitized(html: str, page_of: Callable[[str], str], image_of: Callable[[str], str]) -> str:
    """Returns well-formed HTML without scripts, styles, forms, frames and pictures of other sites.

    `page_of` and `image_of` resolve the relative addresses of links and pictures.
    """

    def rewrite(_: str, name: str, value: str) -> str | None:
        if name in ("id", "name"):
            return ANCHOR + value.removeprefix(ANCHOR)
        if name == "src":
            return None if is_absolute(value) else image_of(value)
        return page_of(value) if name == "href" and not is_absolute(value) else value

    signal.setitimer(signal.ITIMER_VIRTUAL, FATAL_S)
    try:
        return nh3.clean(
            html,
            tags=_TAGS,
            attributes=_ATTRIBUTES,
            attribute_filter=rewrite,
            link_rel="nofollow",
            url_schemes={"http", "https", "mailto"},
            allowed_classes=_CLASSES,
        )
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
