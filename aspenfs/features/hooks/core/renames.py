"""Tells whether a hook's filters select a repository only under its former name.

A rename does not rewrite hooks: they are root's, and their programs and receivers know the name too.
"""

from collections.abc import Iterable
from fnmatch import fnmatchcase

from aspenfs.features.hooks.core.declaration import HookDeclaration


def stays_behind(hook: HookDeclaration, former: str, names: Iterable[str]) -> bool:
    """Whether the hook selects events of the repository `former` that it selects for none of `names`."""
    if not any(type_.startswith("forge.") for type_ in hook.selection.types):
        return False
    selected = _selected(hook, former)
    return bool(selected) and not any(selected <= _selected(hook, name) for name in names)


def _selected(hook: HookDeclaration, name: str) -> set[str]:
    """Returns the patterns for the rest of the subjects that the hook selects in this repository."""
    top = f"forge/{name}"
    prefix = hook.selection.prefix
    is_within = prefix.startswith(f"{top}/") or top.startswith(prefix)
    if not is_within or not any(fnmatchcase(name, glob) for glob in hook.where.get("data.repository", "*")):
        return set()
    # A pattern is tried at each slash and at its end. For forge/app, forge/*/branches/x leaves /branches/x.
    rests = set()
    for pattern in hook.where.get("subject", "*"):
        for at, letter in enumerate(f"{pattern}/"):
            if letter == "/" and fnmatchcase(top, pattern[:at]):
                rests.add(pattern[at:])
    return rests
