"""What a guest gets in place of the group `people`: a policy of their own, with the named repositories.

That policy never has a pattern, so a repository that admits `*` stays closed to the guest unless it is named.
There is no group of all guests, since they would see each other's repositories.
"""

from collections.abc import Sequence
from typing import NamedTuple, Protocol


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
