"""Compares the name by which a grant was made with the name that its uid or gid has on a host.

Packages number their accounts in the order of installation, so a uid can be postgres on one member and redis
on the next.
"""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import NamedTuple

HostAnswer = tuple[str, int | None]  # a host's name for a number, or "", and its number for a name
LookUp = Callable[[bool, str, int], HostAnswer]  # takes an `AccountName`


class AccountName(NamedTuple):
    """A user or group as an administrator has named it, with the number that the name had there."""

    is_group: bool
    name: str
    number: int

    def is_foreign(self, found: HostAnswer) -> bool:
        """Whether the number is somebody else's on a host. A number without a name is not."""
        host_name, host_number = found
        return host_number != self.number and host_name.lower() not in ("", self.name.lower())

    def mismatch(self, found: HostAnswer) -> str:
        """Returns in words how a host differs, or ""."""
        kind = "gid" if self.is_group else "uid"
        host_name, host_number = found
        parts = [f"{kind} {self.number} is {host_name}"] if self.is_foreign(found) else []
        parts += [f"{self.name} has {kind} {host_number}"] if host_number not in (None, self.number) else []
        return " and ".join(parts)


# Returns the answers of each member by its name, or None for a member that gives none.
AskMembers = Callable[[Sequence[AccountName]], Awaitable[Mapping[str, Sequence[HostAnswer] | None]]]
# Returns the names and gids of the groups that a user, by name or uid, has on any member that answers.
AskGroups = Callable[[str], Awaitable[Collection[str]]]


def no_names(is_group: bool, name: str, number: int) -> HostAnswer:
    """Is the `LookUp` of a core without a host."""
    return "", None


async def no_members(names: Sequence[AccountName]) -> Mapping[str, Sequence[HostAnswer] | None]:
    return {}


async def no_groups(user: str) -> Collection[str]:
    return ()
