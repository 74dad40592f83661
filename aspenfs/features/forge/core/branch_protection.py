"""Branch protection: which rules apply to a ref, and which required approvals and check results a commit
lacks. `refs/update.py` enforces them, and refuses pushes that are no fast-forward.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs.access.core.identity.former_names import DELETED, FormerNames
from aspenfs.features.forge.core import rows
from aspenfs.features.forge.core.policy import RefRule, RepositorySettings, allows
from aspenfs.features.forge.core.refs.packed import SYMBOLIC
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.core.tracker.issue_store import unpack
from aspenfs.features.forge.core.tracker.items import APPROVE, IMPORTED, MIGRATED, Review, TrackerItem

SUCCESS: Final = "success"
CHECK_STATES: Final = ("pending", SUCCESS, "failure", "error")
IS_DRAFT: Final = "it is a draft"
SYMBOLIC_DEPTH_MAX: Final = 5  # git follows no more


class CheckResult(NamedTuple):
    """The latest result of one check for one commit. `url` is empty, or begins with http:// or https://."""

    name: str
    state: str
    url: str
    description: str
    author: str
    created_ns: int


def checks_key(repository: Repository, commit: str) -> bytes:
    return rows.CHECKS + repository.id + bytes.fromhex(commit)


def read_checks(repository: Repository, commit: str) -> list[CheckResult]:
    record = repository.store.get(checks_key(repository, commit))
    return [CheckResult(*one) for one in unpack(record.value)] if record else []


def symbolic_ref_chain(repository: Repository, name: bytes) -> list[bytes]:
    """Returns `name`, followed by the name of each ref that it points to through symbolic refs."""
    names = [name]
    while len(names) <= SYMBOLIC_DEPTH_MAX and names[-1] in repository.refs.symbolic:
        names.append(repository.refs.known[names[-1]].removeprefix(SYMBOLIC))
    return names


def rules_of(repository: Repository, settings: RepositorySettings, name: bytes) -> list[RefRule]:
    """Returns the rules that match a ref, or any symbolic ref that points to it."""
    if not settings.rules:
        return []
    names = [name, *(one for one in repository.refs.symbolic if name in symbolic_ref_chain(repository, one))]
    return [rule for rule in settings.rules if any(map(rule.matches, names))]


def counting(
    settings: RepositorySettings,
    patch: TrackerItem,
    reviewers: Sequence[str] = (),
    names: FormerNames | None = None,
) -> list[Review]:
    """Returns the reviews that count: the standing ones by `reviewers`, or by writers if that is empty.

    Approvals by anybody who has pushed a revision do not count, nor do those by the namesake of an
    imported author, who is probably the same person. With `names`, a renamed reviewer counts once, and a
    deleted one not at all.
    """
    authors = {revision.author for revision in patch.revisions}
    authors |= {name.partition(":")[2].lower() for name in authors if name.startswith((IMPORTED, MIGRATED))}
    if names:
        authors |= {names.follow(revision.author, revision.created_ns) for revision in patch.revisions}
    latest = {}
    for review in patch.standing_reviews:
        author = review.author
        who = review.who
        if names:
            author = names.follow(author, review.created_ns)
            present = frozenset(names.follow(name, review.created_ns) for name in who.names)
            who = who._replace(names=present, ids=frozenset(map(names.id_of, present)))
        is_reviewer = allows(reviewers, who) if reviewers else settings.may_write(who)
        objects = review.verdict != APPROVE and review.author != patch.author
        is_independent = objects or authors.isdisjoint((author, review.author))
        if is_reviewer and is_independent and not author.startswith(DELETED):
            latest[author] = review
    return list(latest.values())


def unmet_requirements(
    settings: RepositorySettings,
    rules: Sequence[RefRule],
    patch: TrackerItem | None,
    checks: Sequence[CheckResult],
    names: FormerNames | None = None,
) -> list[str]:
    """Returns a phrase for each unmet requirement of `rules`. `patch` is the patch with that head, if any."""
    found = []
    states = {check.name: check.state for check in checks}
    for rule in rules:
        if rule.approvals and patch is None:
            found.append("it takes approved patches only: push to refs/for/<branch>")
        elif rule.approvals and patch is not None:
            found += [IS_DRAFT] if patch.is_draft else []
            reviews = counting(settings, patch, rule.reviewers, names)
            found += [f"{one.author} requests changes" for one in reviews if one.verdict != APPROVE]
            if (count := sum(one.verdict == APPROVE for one in reviews)) < rule.approvals:
                by = ", ".join(rule.reviewers) or "writers"
                found.append(
                    f"{count} of {rule.approvals} required approvals (by {by}; authors do not count)"
                )
        found += [
            f"check {name}: {states.get(name, 'no result')}"
            for name in rule.checks
            if states.get(name) != SUCCESS
        ]
    return list(dict.fromkeys(found))
