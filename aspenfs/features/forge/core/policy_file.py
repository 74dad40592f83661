"""Renders and parses a repository's policy as TOML (docs/reference/forge.md). Comments are not preserved."""

import json
import tomllib
from dataclasses import asdict
from typing import Any, Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.forge.core.policy import (
    GIT,
    ROLES,
    SETTINGS_BYTES_MAX,
    RefRule,
    RepositorySettings,
    change_settings,
)
from aspenfs.unfinished_text import settled_toml

FILE_NAME: Final = "policy.toml"  # in the copy of a repository from a backup
FILE_BYTES_MAX: Final = 4 * SETTINGS_BYTES_MAX
FIELDS: Final = (*ROLES, "rules")
MEANINGS: Final = {
    "readers": "clone, open issues, comment",
    "contributors": "also push to refs/for/<branch>",
    "writers": "also push, merge, label",
    "reporters": "read, and report results of checks",
    "admins": "everything, and change this policy",
}
_EXAMPLE: Final = """
# [[rules]]
# refs = "refs/heads/main"
# fast_forward = true
# approvals = 1
# checks = ["tests"]"""


def render(settings: RepositorySettings) -> str:
    lines = ['# People are "user", "@group", or "*" for everybody.']
    lines += [f"{role} = {_value(getattr(settings, role))}  # {MEANINGS[role]}" for role in ROLES]
    for rule in settings.rules:
        lines += ["", "[[rules]]"]
        lines += [f"{name} = {_value(value)}" for name, value in asdict(rule).items() if value]
    return "\n".join(lines if settings.rules or settings.kind != GIT else [*lines, _EXAMPLE]) + "\n"


def described(settings: RepositorySettings) -> dict[str, Any]:
    """Returns a policy for the answer to a request: as the text of its file, and as fields."""
    values = asdict(settings)
    return {"text": render(settings), "policy": {name: values[name] for name in FIELDS}}


def parse(text: str) -> dict[str, Any]:
    """Parses a policy file into a dict with every policy field; `change_settings` validates the values.

    Raises InvalidArgument if the file is malformed, and TooLarge if it is too long.
    """
    if len(text) > FILE_BYTES_MAX:
        raise errors.TooLarge(f"policy: the file is too large; the limit is {FILE_BYTES_MAX} bytes")
    try:
        policy = tomllib.loads(text.removeprefix("\ufeff"))
    except ValueError as error:
        raise errors.InvalidArgument(f"policy: {error}") from None
    except RecursionError:
        raise errors.InvalidArgument("policy: lists are nested too deeply") from None
    if unknown := policy.keys() - FIELDS:
        name = min(unknown)
        advice = f"there are {', '.join(FIELDS)}"
        if name in RefRule.__annotations__:
            advice = "it belongs below [[rules]], so append a whole rule with one `>>`"
        raise errors.InvalidArgument(f"no field is called {name!r}; {advice}").because(Reason.UNKNOWN_FIELD)
    # So an empty file, or one with rules alone, neither opens the repository nor locks its admins out.
    for name in ("readers", "writers", "admins"):
        if name not in policy:
            raise errors.InvalidArgument(
                f"{name}: must be set above the first rule; write `{name} = []` for nobody"
            )
    return dict.fromkeys(FIELDS, ()) | policy


def check_start(settings: RepositorySettings, text: str) -> None:
    """Checks the beginning of a policy that is still being written, as by `>>`.

    It raises only an error that no further text could mend.
    """
    if (lines := settled_toml(text)) is None:
        return
    wanted = parse(lines)
    match wanted["rules"]:
        case [*_, dict() as last_rule]:  # the lines with these fields may still follow
            last_rule.setdefault("refs", "refs/*")
            last_rule.setdefault("approvals", 1)
    change_settings(settings, wanted)


def _value(value: object) -> str:
    """Formats a TOML value as JSON, which is the same for lists, numbers, booleans and printable strings."""
    return json.dumps(value, ensure_ascii=False)
