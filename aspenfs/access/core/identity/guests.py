"""What a guest gets in place of the group `people`: a policy of their own, with the named repositories.

That policy never has a pattern. It goes by names, which a new repository can take over, so `*` in a
repository's roles does not stand for a guest either.
There is no group of all guests, since they would see each other's repositories.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from aspenfs.access.core.identity.built_in import EVERYBODY
from aspenfs.access.core.request import Person


class RepositoryShare(NamedTuple):
    repository: str
    may_write: bool


class RepositoryRoles(Protocol):
    """The forge, acting with the rights of whoever invites."""

    async def check(self, repository: str) -> str:
        """Returns a repository's exact name. Raises unless it exists and the caller may change its roles."""

    async def add(self, person: str, share: RepositoryShare) -> None:
        """Adds a person to the readers or the writers."""


def policy_name(person: str) -> str:
    return f"guest-{person}"


def is_guest(person: Person) -> bool:
    """Whether somebody has a guest's policy, and has not been given that of all people since."""
    return policy_name(person.name.lower()) in person.policies and EVERYBODY not in person.policies


def policy_text(shares: Sequence[RepositoryShare]) -> str:
    lines = ['path "forge-account/*" { capabilities = ["update"] }\n']
    for share in shares:
        capabilities = '"read", "update"' if share.may_write else '"read"'
        lines.append(f'path "forge/{share.repository}" {{ capabilities = [{capabilities}] }}\n')
    return "".join(lines)


def rights_in_words(person: str, shares: Sequence[RepositoryShare]) -> str:
    rights = [f"{'push to' if share.may_write else 'read'} {share.repository}" for share in shares]
    allowed = ", ".join(["manage their account", *rights])
    return f"As a guest, {person} may do this by the policy {policy_name(person)}: {allowed}."
