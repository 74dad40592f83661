"""The names under which editors and other programs keep a copy of a file beside it.

On a disk such a copy gets the mode of its original. Policies go by names, so reading a copy needs the right
to read its original too (`decide`). docs/reference/access.md has the same table.
"""

import re
from typing import Final, NamedTuple

NESTING_MAX: Final = 4  # copies of copies that are traced; a name can have several originals at each step


class CopyForm(NamedTuple):
    """A copy is called `lead`, NAME, and a match of `ending`. Whatever begins such a match can be completed
    by a tail of `example`.
    """

    lead: str
    ending: str
    example: str


_WORDS: Final = "bak backup old orig rej save new tmp".split()  # noqa: SIM905 – shorter so
FORMS: Final = (
    CopyForm(".", r"\.sw[a-z]", ".swp"),
    CopyForm(".", r"\.un~", ".un~"),
    CopyForm(".", r"\.kate-swp", ".kate-swp"),
    CopyForm("#", "#", "#"),
    CopyForm("", "~", "~"),
    CopyForm("", r"\.~\d+~", ".~1~"),
    CopyForm("", r"\.\d+\.\d+-\d+-\d+@\d+:\d+:\d+~", ".1.2030-01-31@12:00:00~"),
    CopyForm("", r"\.save\.\d+", ".save.1"),
    *(CopyForm("", rf"\.{word}", f".{word}") for word in _WORDS),
)
# Vim adds no second dot, so `.env.swp` belongs to `env` or to `.env`.
_PATTERNS: Final = [
    re.compile(f"{start}{form.ending}", re.DOTALL)
    for form in FORMS
    for start in ((r"\.(.+)", r"(\..+)") if form.lead == "." else (f"{form.lead}(.+)",))
]
_ENDING: Final = re.compile(f"(?:{'|'.join(form.ending for form in FORMS)})\\Z")
_LEADS: Final = tuple({form.lead for form in FORMS} - {""})
_TAILS: Final = sorted({form.example[at:] for form in FORMS for at in range(1, len(form.example) + 1)})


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
    found = {one for tail in _TAILS for one in originals(prefix + tail)} if start else ()
    paths = [(one, False) for one in sorted(found) if not one.startswith(prefix)]
    return [*paths, (directory + slash + start[1:], True)] if start.startswith(_LEADS) else paths
