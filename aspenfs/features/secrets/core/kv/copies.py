"""Tells which names of secrets are those of editors' copies (`editor_names.py`).

A copy holds its original's password, and must not outlive that secret's protection. So unlink(2) erases a
swap file, and any other copy is for root alone once it is deleted (`VersionStore.is_for_root`). A live copy
may be somebody's own secret, so it stays, and the commands that erase its original name it.
"""

from aspenfs.features.access.core.policies import copy_names
from aspenfs.stored.rollback import is_scratch


def is_scratch_name(path: str) -> bool:
    return is_scratch(path.encode(errors="surrogateescape"))


def is_copy_name(path: str) -> bool:
    return bool(copy_names.originals(path)) or is_scratch_name(path)


def is_copy_of(path: str, original: str, depth: int = copy_names.NESTING_MAX) -> bool:
    """Whether `path` is named as a copy of `original`, or of one of its copies, as .db.old.swp is of db."""
    sources = copy_names.originals(path) if depth else ()
    return any(source == original or is_copy_of(source, original, depth - 1) for source in sources)


def copy_prefixes(path: str) -> list[str]:
    """Returns how the paths of a secret's copies begin, as app/db and app/.db do for app/db."""
    directory, slash, name = path.rpartition("/")
    return sorted({directory + slash + form.lead + name for form in copy_names.FORMS})
