"""The texts of a review that its author has typed and not sent yet.

All boxes on the page of a patch belong to one form, so each of its buttons brings all texts along, and the
next page shows those that were not sent. The daemon stores none of them. The field `body` is the comment on
the whole patch, `body:THREAD` a reply, and `body:REVISION:SIDE:LINE:PATH` the start of a thread, with the
path in hex. `body:message` is the message for a merge.
"""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from aspenfs.features.forge.core.tracker.items import LinePosition

BODY: Final = "body"
MESSAGE: Final = "body:message"
_REPLY: Final = re.compile(r"body:([0-9]{1,9})")
_LINE: Final = re.compile(r"body:([0-9]{1,9}):(old|new):([0-9]{1,9}):((?:[0-9a-f]{2})+)")


class LineComment(NamedTuple):
    field: str
    revision: int
    position: LinePosition


def line_comment(revision: int, at: LinePosition) -> LineComment:
    """Returns the start of a thread on a line, with the name of its field.

    `at` counts the lines of the revision itself, which stay when the target moves.
    """
    return LineComment(f"body:{revision}:{at.side}:{at.line}:{at.path.hex()}", revision, at)


def line_comments(form: Mapping[str, str]) -> list[LineComment]:
    fields = filter(None, map(_LINE.fullmatch, typed(form)))
    return [
        LineComment(field[0], int(field[1]), LinePosition(bytes.fromhex(field[4]), field[2], int(field[3])))
        for field in fields
    ]


def replies(form: Mapping[str, str]) -> dict[str, int]:
    """Returns the thread of each reply, by its field."""
    return {field[0]: int(field[1]) for field in map(_REPLY.fullmatch, typed(form)) if field}


def typed(form: Mapping[str, str]) -> list[str]:
    """Returns the fields that have a text."""
    return [name for name, text in form.items() if name.partition(":")[0] == BODY and text.strip()]
