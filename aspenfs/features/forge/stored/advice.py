"""Says what the copy of a repository from a backup lacks, and which commands bring it back into a cluster."""

import shlex
from collections.abc import Iterator
from typing import Final

from aspenfs.features.forge.core import policy_file, rows
from aspenfs.features.forge.core.policy import PIJUL, RepositorySettings
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.issue_store import IssueStore
from aspenfs.features.forge.core.tracker.items import ISSUE, PATCH
from aspenfs.state_machine.types import prefix_end
from aspenfs.stored.reader import RepositoryAdvice

# Maps the kinds of rows that a copy has no file for to what a user calls them.
_NOT_COPIED: Final = {
    rows.CHECKS: "results of checks",
    rows.LFS_LOCK: "LFS locks",
    rows.MIRROR: "its mirroring",
    rows.REFLOG: "the reflog",
}


def advise(repository: Repository, copy: str) -> RepositoryAdvice:
    """Returns the advice for the copy at the absolute path `copy`."""
    settings = repository.settings
    name = settings.name
    policy = f"{copy}/{policy_file.FILE_NAME}"
    options = list(_options(settings))
    if settings.kind == PIJUL:
        commands = [
            shlex.join(["aspen", "forge", "create", name, "--pijul", *options]),
            shlex.join(["aspen", "forge", "policy", name, policy]),
            "# only then push its changes with pijul",
        ]
    else:
        commands = [shlex.join(["aspen", "forge", "import", copy, name, "--policy", policy, *options])]
    return RepositoryAdvice(name, list(_lacking(repository)), commands)


def _options(settings: RepositorySettings) -> Iterator[str]:
    """Yields the options for the settings that are neither in the policy nor at their defaults."""
    usual = RepositorySettings(settings.name)
    if settings.description:
        yield from ("--description", settings.description)
    if settings.fsck != usual.fsck:
        yield from ("--fsck", settings.fsck)
    if settings.keep_unreachable_s != usual.keep_unreachable_s:
        yield from ("--keep-unreachable", f"{settings.keep_unreachable_s}s")


def _lacking(repository: Repository) -> Iterator[str]:
    for kind, label in (ISSUE, "issues"), (PATCH, "patches with their reviews"):
        if count := sum(IssueStore(repository).counts(kind).values()):
            yield f"{label} ({count})"
    for prefix, label in _NOT_COPIED.items():
        start = prefix + repository.id
        if list(repository.store.range(start, prefix_end(start), limit=1)):
            yield label
