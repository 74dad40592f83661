"""Finds the original of a copy that an editor or another program keeps beside it (`editor_names.py`).

On a disk such a copy gets the mode of its original. Policies go by names, so reading a copy needs the right
to read its original too (`decide`).
"""

import re
from typing import Final, NamedTuple

from aspenfs.formats.editor_names import NameForm, Use, forms_for

NESTING_MAX: Final = 4  # copies of copies that are traced; a name can have several originals at each step


class CopyForm(NamedTuple):
    """How a program names a copy of NAME: `lead`, NAME, and a match of the pattern `ending`.

    For Vim's .NAME.swp, the lead is "." and `example` is ".swp". Any beginning of an ending can be completed
    by a tail of `example`.
    """

    lead: str
    ending: str
    example: str


def _around_name(form: NameForm) -> CopyForm:
    lead, _, example = form.example.partition("NAME")
    return CopyForm(lead, form.pattern.partition("NAME")[2], example)


FORMS: Final = tuple(map(_around_name, forms_for(Use.COPY)))
# Vim adds no second dot, so `.env.swp` belongs to `env` or to `.env`.
_PATTERNS: Final = [
    re.compile(f"{start}{form.ending}", re.DOTALL)
    for form in FORMS
    for start in ((r"\.(.+)", r"(\..+)") if form.lead == "." else (f"{form.lead}(.+)",))
]
_ENDING: Final = re.compile(f"(?:{'|'.join(form.ending for form in FORMS)})\\Z")
_LEADS: Final = tuple({form.lead for form in FORMS} - {""})
_RANGE_EXAMPLES: Final = [_around_name(form).example for form in forms_for(Use.COPY_IN_RANGE)]
_TAILS: Final = sorted({example[at:] for example in _RANGE_EXAMPLES for at in range(1, len(example) + 1)})


def originals(path: str) -> list[str]:
    """Returns the paths of which `path` is named as a copy; none for most."""
    directory, slash, name = path.rpartition("/")
    if not _ENDING.search(name):
        return []
    return [directory + slash + match[1] for pattern in _PATTERNS if (match := pattern.fullmatch(name))]


def originals_outside(prefix: str) -> list[tuple[str, bool]]:
    """Returns the originals that lack a prefix although their copies have it, each with whether it is a
    prefix itself. A directory has none.
    """
    directory, slash, start = prefix.rpartition("/")
    candidates = {original for tail in _TAILS for original in originals(prefix + tail)} if start else ()
    paths = [(original, False) for original in sorted(candidates) if not original.startswith(prefix)]
    return [*paths, (directory + slash + start[1:], True)] if start.startswith(_LEADS) else paths
