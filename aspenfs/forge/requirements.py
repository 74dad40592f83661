"""What a commit still lacks to enter a protected branch: approvals of its patch, and results of checks."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs.forge import rows
from aspenfs.forge.items import APPROVE, Item, Review
from aspenfs.forge.ledger import unpack
from aspenfs.forge.packed import SYMBOLIC
from aspenfs.forge.policy import Rule, Settings, allows
from aspenfs.forge.repository import Repository

SUCCESS: Final = "success"
CHECK_STATES: Final = ("pending", SUCCESS, "failure", "error")
SYMBOLIC_DEPTH_MAX: Final = 5  # git follows no more


class Check(NamedTuple):
    """The latest result of one check for one commit. `url` is empty, or begins with http:// or https://."""

    name: str
    state: str
    url: str
    description: str
    author: str
    created_ns: int


def checks_key(repository: Repository, commit: str) -> bytes:
    return rows.CHECKS + repository.id + bytes.fromhex(commit)


def read_checks(repository: Repository, commit: str) -> list[Check]:
    record = repository.store.get(checks_key(repository, commit))
    return [Check(*one) for one in unpack(record.value)] if record else []


def followed(repository: Repository, name: bytes) -> list[bytes]:
    """A ref's name and, if it is symbolic, the names that it leads to."""
    names = [name]
    while len(names) <= SYMBOLIC_DEPTH_MAX and names[-1] in repository.refs.symbolic:
        names.append(repository.refs.known[names[-1]].removeprefix(SYMBOLIC))
    return names


def rules_of(repository: Repository, settings: Settings, name: bytes) -> list[Rule]:
    """The rules of a ref, and those of the symbolic refs that would move with it."""
    if not settings.rules:
        return []
    names = [name, *(one for one in repository.refs.symbolic if name in followed(repository, one))]
    return [rule for rule in settings.rules if any(map(rule.matches, names))]


def counting(settings: Settings, patch: Item, reviewers: Sequence[str] = ()) -> list[Review]:
    """Reviews of the head by `reviewers` (none: by writers) who have pushed no revision of the patch."""
    authors = {revision.author for revision in patch.revisions}
    return [
        review
        for review in patch.reviews
        if review.commit == patch.head
        and review.author not in authors
        and (allows(reviewers, review.who) if reviewers else settings.may_write(review.who))
    ]


def lacking(
    settings: Settings, rules: Sequence[Rule], patch: Item | None, checks: Sequence[Check]
) -> list[str]:
    """One phrase for each requirement that is not met. `patch`: the one whose head the commit is."""
    found, states = [], {check.name: check.state for check in checks}
    for rule in rules:
        if rule.approvals and patch is None:
            found.append("it takes approved patches only: push to refs/for/<branch>")
        elif rule.approvals and patch is not None:
            reviews = counting(settings, patch, rule.reviewers)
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
