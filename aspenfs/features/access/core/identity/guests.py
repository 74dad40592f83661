"""What a guest gets in place of the group `people`: a policy of their own, with the named repositories.

That policy never has a pattern. It goes by names, which a new repository can take over, so `*` in a
repository's roles does not stand for a guest either.
There is no group of all guests, since they would see each other's repositories.

A reader gets only `read`, with which the forge lets a guest comment.
"""

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, Protocol

from aspenfs.features.access.core.identity.built_in import EVERYBODY
from aspenfs.features.access.core.request import Person

if TYPE_CHECKING:  # the portable `aspen` imports this module, and has no store
    from aspenfs.features.access.core.identity.former_names import FormerNames

_PREFIX: Final = "guest-"
_SHARE: Final = re.compile(r'path "forge/([^"*+{]+)" .*?(, "update")?\] }\n(path "forge-checks/\1" )?')


class RepositoryShare(NamedTuple):
    repository: str
    may_write: bool
    may_report: bool = False


class RepositoryRoles(Protocol):
    """The forge, acting with the rights of whoever invites."""

    async def check(self, repository: str) -> str:
        """Returns a repository's exact name. Raises unless it exists and the caller may change its roles."""

    async def add(self, person: str, share: RepositoryShare) -> None:
        """Adds a person to the readers or the writers."""


def policy_name(person: str) -> str:
    return _PREFIX + person


def namesakes_of(policy: str, names: FormerNames) -> set[str]:
    """Returns the ids of the entities whose guest's policy this can be: those that have or had its name."""
    if not policy.startswith(_PREFIX):
        return set()
    name = policy.removeprefix(_PREFIX)
    return {names.id_of(name), *names.former_owners(name)} - {""}


def own_policy(person: Person, names: FormerNames) -> str:
    """Returns the name of a guest's policy, which stays when they are renamed, and "" for anybody else.

    Somebody who has been given the policy of all people is no guest any more.
    """
    if person.is_narrowed:  # its token lacks the guest's policy, but must not count as one of `*` for that
        assert person.limit is not None
        person = person.limit
    if EVERYBODY in person.policies:
        return ""
    return next((policy for policy in person.policies if person.id in namesakes_of(policy, names)), "")


def share_rules(share: RepositoryShare) -> list[str]:
    """Returns the lines of a policy for one repository."""
    capabilities = '"read", "update"' if share.may_write else '"read"'
    rules = [f'path "forge/{share.repository}" {{ capabilities = [{capabilities}] }}']
    if share.may_report:
        rules.append(f'path "forge-checks/{share.repository}" {{ capabilities = ["update"] }}')
    return rules


def policy_text(shares: Sequence[RepositoryShare]) -> str:
    rules = ['path "forge-account/*" { capabilities = ["update"] }']
    for share in shares:
        rules += share_rules(share)
    return "".join(f"{rule}\n" for rule in rules)


def shares_in(text: str) -> list[RepositoryShare] | None:
    """Returns the shares for which `policy_text` gives this text, or None if it was edited in another way."""
    shares = [
        RepositoryShare(name, bool(update), bool(checks)) for name, update, checks in _SHARE.findall(text)
    ]
    return shares if policy_text(shares) == text else None


def rights_in_words(person: str, shares: Sequence[RepositoryShare]) -> str:
    rights = [f"{'push to' if share.may_write else 'read'} {share.repository}" for share in shares]
    allowed = ", ".join(["manage their account", *rights])
    return f"As a guest, {person} may do this by the policy {policy_name(person)}: {allowed}."
