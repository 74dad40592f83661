"""The one table of the names that editors and similar programs give to their files beside the real one.

A name alone proves nothing, since anybody can call a key `db.old`. So each use takes only the forms for which
a mistake is harmless to it. Before you give a form another use, read in `Use` what that changes.
"""

import re
from enum import Flag, auto
from typing import Final, NamedTuple


class Use(Flag):
    # Reading it needs the right to read NAME (`copy_names.py`). docs/reference/access.md lists these forms.
    COPY = auto()
    # A range of etcd's API that could contain it needs that right too.
    COPY_IN_RANGE = auto()
    # Renaming a key to it, and writing the key anew, is one change.
    BACKUP = auto()
    # The key's earlier values also stay open to its readers. Compaction depends on these forms, so another
    # one needs a feature level.
    TRACED_BACKUP = auto()
    # etcd's readers of a prefix skip it (`swap_files.py`). All members must agree on these forms.
    SWAP = auto()
    # It does not return with its folder, and hooks get no events of it.
    SCRATCH = auto()
    # `aspen changes` shows it only with `--all`.
    UNLISTED = auto()
    # The trash treats it like a lock file.
    LOCK = auto()
    # Among the fields of an issue or a patch, it is a draft that is never stored.
    DRAFT = auto()


class NameForm(NamedTuple):
    """`pattern` is a regular expression for a file's name, in which NAME stands for that of the real file."""

    pattern: str
    example: str
    uses: Use


VIM_PROBE: Final = b"4913"  # Vim makes and removes this file, to see whether it may create one

_COPY: Final = Use.COPY | Use.COPY_IN_RANGE
_BACKUP: Final = _COPY | Use.BACKUP | Use.TRACED_BACKUP
_SWAP: Final = Use.SWAP | Use.SCRATCH | Use.UNLISTED
TABLE: Final = (
    # Vim and nano
    NameForm(r"\.NAME\.sw[a-z]", ".NAME.swp", _SWAP | _COPY),
    NameForm(r"\.NAME\.swpx", ".NAME.swpx", _SWAP),
    NameForm(r"\.(?:sw[a-z]|swpx)", ".swp", Use.SWAP | Use.SCRATCH),  # of a buffer without a name
    NameForm(r"(?i:.*\.sw[opx])", "NAME.swp", Use.LOCK),  # also in a directory for swap files
    NameForm(r"\.NAME\.un~", ".NAME.un~", _COPY),
    NameForm(r"NAME~", "NAME~", _BACKUP | Use.SCRATCH | Use.UNLISTED | Use.DRAFT),
    NameForm(r"NAME\.save", "NAME.save", _BACKUP),
    NameForm(r"NAME\.save\.\d+", "NAME.save.1", _COPY),
    # Emacs
    NameForm(r"#NAME#", "#NAME#", _SWAP | _COPY),
    NameForm(r"\.#NAME", ".#NAME", _SWAP),
    NameForm(r"NAME\.~\d+~", "NAME.~1~", _BACKUP),
    # Kate
    NameForm(r"\.NAME\.kate-swp", ".NAME.kate-swp", _SWAP | _COPY),
    # Helix. Nothing marks the end of NAME, so with COPY_IN_RANGE the prefix `app` would need `a` and `ap`.
    NameForm(r"NAME[0-9A-Za-z]{6}\.bck", "NAMEU77clA.bck", Use.COPY | Use.BACKUP),
    # JetBrains' editors
    NameForm(r"NAME___jb_\w+", "NAME___jb_tmp___", Use.DRAFT),
    # Ansible
    NameForm(r"NAME\.\d+\.\d+-\d+-\d+@\d+:\d+:\d+~", "NAME.1.2030-01-31@12:00:00~", _COPY),
    # patch(1)
    NameForm(r"NAME\.orig", "NAME.orig", _BACKUP),
    NameForm(r"NAME\.rej", "NAME.rej", _COPY),
    # Other programs, scripts and people
    NameForm(r"NAME\.bak", "NAME.bak", _BACKUP | Use.DRAFT),
    NameForm(r"NAME\.backup", "NAME.backup", _BACKUP),
    NameForm(r"NAME\.old", "NAME.old", _BACKUP),
    NameForm(r"NAME\.new", "NAME.new", _COPY),
    NameForm(r"NAME\.tmp", "NAME.tmp", _COPY | Use.DRAFT),
    NameForm(r"NAME\.tmp(?:\.\w+)+", "NAME.tmp.1234", Use.DRAFT),
    NameForm(r"[.#].*", ".goutputstream-4KQ2A1", Use.DRAFT),
)


def forms_for(use: Use) -> list[NameForm]:
    return [form for form in TABLE if use in form.uses]


def pattern_for(use: Use, *, name: str = "[^/]+") -> re.Pattern[bytes]:
    """Returns one expression for all forms of a use, with `name` in place of NAME. Use its `fullmatch`."""
    either = "|".join(form.pattern for form in forms_for(use))
    return re.compile(either.replace("NAME", name).encode(), re.DOTALL)


_SCRATCH_OF: Final = pattern_for(Use.SCRATCH | Use.COPY, name="([^/]+)")


def is_scratch_of(other: bytes, name: bytes) -> bool:
    """Whether `other` is the name of a swap file or backup of `name`, such as .conf.swp or conf~."""
    match = _SCRATCH_OF.fullmatch(other)
    if match is None:
        return False
    shares_dot = other.startswith(name + b".") and name.startswith(b".")  # Vim has .env.swp for .env
    return name in match.groups() or (shares_dot and name[1:] in match.groups())
