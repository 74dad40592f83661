"""A webhook's line of text with fields of the event, in the JSON that Slack and Mattermost take.

The two have different markup, and Slack has no escape for its own. Both leave inline code alone, so each
field becomes that. Only their shared forms in angle brackets, such as <!channel>, need entities even there.
"""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from aspenfs.features.events.core.envelope import GAP, StreamEvent

# Mattermost splits a post at 16,383 characters, which could end a field's code. A line stays below that.
TEXT_CHARS_MAX: Final = 1_000
FIELDS_MAX: Final = 10
FIELD_CHARS_MAX: Final = 1_000  # as they are sent

_FIELD: Final = re.compile(r"\{([^{}]*)\}")
_NAME: Final = re.compile(r"id|source|type|subject|time|revision|data(\.\w+)+")
_IN_URL: Final = re.compile(r"(://|\bwww\.)[^\s|>]*\Z")
_CONTROLS: Final = re.compile(r"[\s\x00-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]+")
_IN_CODE: Final = str.maketrans({"&": "&amp;", "<": "&lt;", ">": "&gt;", "`": "'"})
_GAP_TEXT: Final = "A hook has missed the events of revisions {data.from_revision} to {data.to_revision}."


@dataclass(frozen=True, slots=True)
class ChatLine:
    """A text with fields such as {data.user}. Raises ValueError, with what is wrong in it."""

    text: str

    def __post_init__(self) -> None:
        names = _FIELD.findall(self.text)
        if not self.text.strip() or len(self.text) > TEXT_CHARS_MAX or re.search("[\r\n]", self.text):
            raise ValueError(f"must be one line of 1 to {TEXT_CHARS_MAX} characters")
        if len(names) > FIELDS_MAX:
            raise ValueError(f"cannot have more than {FIELDS_MAX} fields")
        for name in names:
            if not _NAME.fullmatch(name):
                known = "id, source, type, subject, time, revision and data.NAME"
                raise ValueError(f"{name!r:.80} is not a valid field; the fields are {known}")
        if re.search("[{}]", _FIELD.sub("", self.text)):
            raise ValueError("can contain braces only around a field, as in {data.user}")
        if re.search(r"`|[\\}]\{", self.text):
            raise ValueError(
                "cannot contain a backtick, or a field directly after a backslash or another field, "
                "because fields are shown as code"
            )

    def body(self, event: StreamEvent) -> bytes:
        text = _GAP_TEXT if event.type == GAP else self.text
        envelope = event.envelope()

        def shown(field: re.Match[str]) -> str:
            value = _CONTROLS.sub(" ", _value(envelope, field[1])).strip() or "-"
            if _IN_URL.search(text, 0, field.start()):
                return quote(value)[:FIELD_CHARS_MAX]
            code = value.translate(_IN_CODE)
            return f"`{code[:FIELD_CHARS_MAX]}…`" if len(code) > FIELD_CHARS_MAX else f"`{code}`"

        # Slack would otherwise fetch and show what an address in a field leads to.
        return json.dumps(
            {"text": _FIELD.sub(shown, text), "unfurl_links": False, "unfurl_media": False}
        ).encode()


def _value(value: object, name: str) -> str:
    for part in name.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return "" if value is None else value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
