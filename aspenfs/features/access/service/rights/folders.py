"""Condenses the verdicts on the places in a folder to one right for each rule, with its exceptions."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from aspenfs.features.access.core.policies.folders import includes
from aspenfs.features.access.service.rights.ports import ActionVerdict


class FolderRight(NamedTuple):
    """An allowed action on all that `path` matches, apart from `exceptions`. Another right may give those."""

    path: str
    verdict: ActionVerdict
    exceptions: Sequence[str]

    def covers(self, path: str) -> bool:
        return includes(self.path, path) and not any(includes(place, path) for place in self.exceptions)


def is_folder(path: str) -> bool:
    """Whether a result of `resource_at` is a folder of secrets or keys."""
    if path.startswith("kv/"):
        return path.endswith("/")
    return path.startswith("secrets/") and path.endswith("/*")


def rights_in(places: Mapping[str, Sequence[ActionVerdict]]) -> Iterator[FolderRight]:
    """Yields the allowed actions in a result of `ResourceRights.contents`, each with its exceptions.

    A place is left out if the same rule already allows the same action on a wider place that covers it.
    """
    refused: dict[str, list[str]] = {}  # the places by action
    for path, verdicts in places.items():
        allowed = {verdict.action for verdict in verdicts if verdict.decision.is_allowed}
        for action in {verdict.action for verdict in verdicts} - allowed:
            refused.setdefault(action, []).append(path)
    rights: dict[tuple[str, str], list[FolderRight]] = {}  # by action and rule
    for path, verdicts in places.items():
        for verdict in (each_verdict for each_verdict in verdicts if each_verdict.decision.is_allowed):
            alike = rights.setdefault((verdict.action, verdict.decision.rule), [])
            if not any(right.covers(path) for right in alike if right.path != path):
                exceptions = [place for place in refused.get(verdict.action, ()) if includes(path, place)]
                alike.append(FolderRight(path, verdict, exceptions))
                yield alike[-1]
