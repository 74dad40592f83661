"""Condenses the verdicts on the places in a folder to one right for each rule, with its exceptions."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from aspenfs.access.core.policies.folders import includes
from aspenfs.access.service.rights.ports import ActionVerdict


class FolderRight(NamedTuple):
    """An allowed action on all that `path` matches, apart from `exceptions`. Another right may give those."""

    path: str
    verdict: ActionVerdict
    exceptions: Sequence[str]

    def covers(self, path: str) -> bool:
        return includes(self.path, path) and not any(includes(one, path) for one in self.exceptions)


def is_folder(path: str) -> bool:
    """Whether a result of `resource_at` is a folder of secrets or keys."""
    if path.startswith("kv/"):
        return path.endswith("/")
    return path.startswith("secrets/") and path.endswith("/*")


def rights_in(places: Mapping[str, Sequence[ActionVerdict]]) -> Iterator[FolderRight]:
    """Takes a result of `ResourceRights.contents`, and leaves out what a wider place's right explains."""
    refused: dict[str, list[str]] = {}  # the places by action
    for path, verdicts in places.items():
        allowed = {one.action for one in verdicts if one.decision.is_allowed}
        for action in {one.action for one in verdicts} - allowed:
            refused.setdefault(action, []).append(path)
    found: dict[tuple[str, str], list[FolderRight]] = {}  # by action and rule
    for path, verdicts in places.items():
        for verdict in (one for one in verdicts if one.decision.is_allowed):
            alike = found.setdefault((verdict.action, verdict.decision.rule), [])
            if not any(one.covers(path) for one in alike if one.path != path):
                exceptions = [one for one in refused.get(verdict.action, ()) if includes(path, one)]
                alike.append(FolderRight(path, verdict, exceptions))
                yield alike[-1]
