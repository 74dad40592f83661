"""The rules for the names of entities and groups.

The commands apply them too, also the portable `aspen`, so this module imports nothing of the engine.
"""

import re
from typing import Final

from aspenfs import errors

ENTITY: Final = "entity"
GROUP: Final = "group"
UNIX: Final = "unix_00000000"  # the accessor of auth/unix
NAME_BYTES_MAX: Final = 128
GENERATED: Final = re.compile(r"entity_[0-9a-f]{8}(?:(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|\.root)?")


def is_generated(name: str) -> bool:
    """Whether an entity's name was generated here or by Vault, whose names are unrelated to their ids."""
    return GENERATED.fullmatch(name) is not None


def checked_name(kind: str, name: str) -> str:
    """Returns `name` unless a path, a template or the forge would take it for something else."""
    barred = "*:" if kind == GROUP else "/*:"  # providers name their groups like /engineering/ops
    is_plain = name.isprintable() and name == name.strip() and not set(name) & set(barred)
    if not is_plain or len(name.encode()) > NAME_BYTES_MAX or name in ("+", ".", ".."):
        raise errors.InvalidArgument(
            f"name: must be at most {NAME_BYTES_MAX} bytes of printable characters, without any of {barred}"
        )
    if name.isdigit() or name[0] == "@" or (kind == ENTITY and name.lower() in ("root", "anonymous")):
        raise errors.InvalidArgument(f"name: {name!r} is reserved in the forge")
    return name


def check_mergeable(alias: str, id_: str, name: str, has_settings: bool) -> None:
    """Raises InvalidArgument unless the entity that has `alias` is as a login has generated it."""
    if not is_generated(name):
        raise errors.InvalidArgument(
            f"{alias!r} belongs to {name}: if they are the same, merge them with "
            "`aspen secrets write identity/entity/merge`"
        )
    if has_settings:
        raise errors.InvalidArgument(
            f"{alias!r} belongs to {name}, whose policies and metadata a merge would drop: "
            f"rename it with `aspen secrets write identity/entity/id/{id_} name=NAME`"
        )
