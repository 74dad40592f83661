"""Sums up the reviews and checks of a patch, for lists. It runs no git, so it knows nothing of conflicts."""

from typing import NamedTuple

from aspenfs.features.forge.core.branch_protection import (
    SUCCESS,
    read_checks,
    reviewer_lists,
    rules_of,
    unmet_requirements,
)
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.approvals import ReviewTally
from aspenfs.features.forge.core.tracker.items import OPEN, Review, TrackerItem


class PatchProgress(NamedTuple):
    """What the head of a patch has received.

    `checks` is failure, pending or success, whichever is the worst, or empty without any check. A required
    one without a result is pending. `is_ready` means that the patch meets its rules, that a reviewer or a
    check has accepted it, and that none objects or is pending. `approvals` are those of the author who has
    the fewest.
    """

    checks: str
    failed_checks: tuple[str, ...]
    approvals: int
    required_approvals: int
    has_objection: bool
    is_ready: bool


def tally_of(repository: Repository, patch: TrackerItem) -> ReviewTally:
    """Judges the reviews by all approval rules of the branch together, or else as those of writers."""
    settings = repository.settings
    lists = reviewer_lists(rules_of(repository, settings, patch.ref))
    return ReviewTally(settings, patch, lists, repository.former_names)


def counting_reviews(repository: Repository, patch: TrackerItem) -> list[Review]:
    return tally_of(repository, patch).counting


def progress_of(repository: Repository, patch: TrackerItem) -> PatchProgress:
    settings = repository.settings
    # Today's rules say nothing about a patch that was merged or closed.
    rules = rules_of(repository, settings, patch.ref) if patch.state == OPEN else []
    results = read_checks(repository, patch.head)
    states = {name: "pending" for rule in rules for name in rule.checks}
    states |= {check.name: "failure" if check.state == "error" else check.state for check in results}
    checks = next((state for state in ("failure", "pending", SUCCESS) if state in states.values()), "")

    tally = tally_of(repository, patch)
    approvals = tally.approvals

    is_accepted = checks == SUCCESS if checks else approvals > 0
    meets_rules = not unmet_requirements(settings, rules, patch, results, repository.former_names)
    failed_checks = tuple(name for name, state in states.items() if state == "failure")
    return PatchProgress(
        checks=checks,
        failed_checks=failed_checks,
        approvals=approvals,
        required_approvals=max((rule.approvals for rule in rules), default=0),
        has_objection=bool(tally.objections),
        is_ready=is_accepted and meets_rules and _is_offered(repository, patch),
    )


def _is_offered(repository: Repository, patch: TrackerItem) -> bool:
    """Whether the patch's state and its two branches allow a merge."""
    has_left_branch = patch.source and repository.refs.get(patch.source_ref) != patch.head.encode()
    has_target = repository.refs.get(patch.ref) is not None
    return patch.state == OPEN and not patch.is_draft and has_target and not has_left_branch
