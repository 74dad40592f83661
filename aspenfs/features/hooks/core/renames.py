"""Lets a hook follow a renamed repository: its filters also match under the repository's former names.

A rename does not rewrite hooks, since they are root's, and a deployment would put the former text back.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Protocol

from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.events.core.selection import EventSelection
from aspenfs.features.hooks.core.declaration import HookDeclaration


class Repositories(Protocol):
    names_version: int  # changes whenever a name does

    def names(self) -> list[str]: ...

    def former_names_since(self, since_ns: int) -> Mapping[str, Sequence[str]]: ...


class HookFilter:
    """Decides which events a hook gets. Read the stream with `selection`, and pass each event to `wants`."""

    def __init__(self, hook: HookDeclaration, repositories: Repositories | None, declared_ns: int) -> None:
        self._hook = hook
        self._declared_ns = declared_ns
        is_about_forge = any(type_.startswith("forge.") for type_ in hook.selection.types)
        self._repositories = repositories if is_about_forge else None
        self.selection = hook.selection
        if self._repositories and hook.selection.prefix.startswith("forge/"):
            self.selection = EventSelection(sorted(hook.selection.types), "forge/")
        # Maps the name in an event to the former names that the hook selects, as of `_names_version`.
        self._followed: dict[str, list[str]] = {}
        self._names_version: int | None = None

    def wants(self, event: StreamEvent) -> bool:
        if self._hook.wants(event):
            return True
        if self._repositories is None or not event.type.startswith("forge."):
            return False
        if self._names_version != self._repositories.names_version:
            self._names_version = self._repositories.names_version
            self._followed = self._find_followed(self._repositories)
        former_names = self._followed.get(event.data["repository"], ())
        return any(self._hook.wants(_under_name(event, former)) for former in former_names)

    def _find_followed(self, repositories: Repositories) -> dict[str, list[str]]:
        """Finds the renamed repositories that the hook is about.

        A hook for all of team/ does not follow team/app to another folder, as long as team/lib exists.
        """
        followed = {}
        renamed = repositories.former_names_since(self._declared_ns)
        present_names = set(repositories.names()) if renamed else set()
        for present, former_names in renamed.items():
            others = present_names.difference(former_names)
            selected = [former for former in former_names if stays_behind(self._hook, former, others)]
            # A waiting event has the name of its time, which may be a former one by now.
            for name in (present, *(former for former in former_names if former not in present_names)):
                followed[name] = selected
        return followed


def _under_name(event: StreamEvent, name: str) -> StreamEvent:
    """Returns an event of a repository as it would be if that had another name."""
    rest = event.subject.removeprefix(f"forge/{event.data['repository']}")
    folders = [f"forge/{name}/"] if event.below else []  # only events of the repository itself have them
    data = {**event.data, "repository": name}
    return replace(event, subject=f"forge/{name}{rest}", data=data, also=folders, below=folders)


def stays_behind(hook: HookDeclaration, former: str, names: Iterable[str]) -> bool:
    """Whether the hook selects events of the repository `former` that it selects for none of `names`."""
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
