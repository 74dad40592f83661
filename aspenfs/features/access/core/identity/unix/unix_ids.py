"""Decides which of this host's numbers a login gets through the link to a Unix account.

Each member numbers its accounts for itself, while files and roles have one number for the whole cluster. So
the uid that is Kim's on one member can be Ann's on the next. The store therefore records the account of each
link, and the gid of each group of a linked account. A login gets only the numbers that equal those records.
It keeps the names of the account and its groups, which mean the same on every member.

A link without a record is from release 0.11.0 or earlier, and gets all numbers. `service/link_records.py`
adds the missing records. They are rows of their own, which those releases ignore, so they need no feature
level. Reading them needs no key, so a sealed member decides like the others.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple, Protocol

from aspenfs.features.access.core.identity.index import IdentityIndex, segment
from aspenfs.features.access.core.logins.account_names import AccountName, LookUp

# The record of a link that was made on a member without its account. It equals no account.
AWAITED: Final = AccountName(is_group=False, name="", number=-1)
GROUPS_AT_ONCE: Final = 32  # that one commit records, with up to two rows each
_USER_ROWS: Final = "unix-uid"
_GROUP_ROWS: Final = "unix-gid"


class Account(Protocol):
    """A user of this host. `groups` has the name and the gid of each of its groups."""

    @property
    def uid(self) -> int: ...
    @property
    def name(self) -> str: ...
    @property
    def groups(self) -> Sequence[str]: ...


Accounts = Callable[[str], Account | None]  # by name or uid


def no_accounts(user: str) -> None:
    """Returns None: the `Accounts` of a core without a host."""


class HostIds(NamedTuple):
    """An account and its groups, as this host numbers them. A gid without a name is not among `groups`."""

    user: AccountName
    groups: tuple[AccountName, ...]


class LoginIds(NamedTuple):
    """Whether a login gets the uid of this host's account, and the gids that it does not get, as texts."""

    has_uid: bool
    withheld_groups: frozenset[str]


def host_ids(name: str, uid: int, gids: Iterable[int], look_up: LookUp) -> HostIds:
    """Returns an account's numbers with this host's names for its groups."""
    groups = []
    for gid in gids:
        group_name, _ = look_up(True, "", gid)
        if group_name:
            groups.append(AccountName(is_group=True, name=group_name, number=gid))
    return HostIds(AccountName(is_group=False, name=name, number=uid), tuple(groups))


def user_row(linked: str, user: AccountName) -> str:
    """Returns the row that records `user` for the alias `linked`, which is a name or a uid."""
    return f"{_USER_ROWS}/{segment(linked)}/{segment(user.name)}:{user.number}"


def group_row(group: AccountName) -> str:
    return f"{_GROUP_ROWS}/{segment(group.name)}/{group.number}"


class UnixIds:
    """Reads the records, and compares them with this host's accounts."""

    def __init__(self, index: IdentityIndex, accounts: Accounts, look_up: LookUp) -> None:
        self._index = index
        self._accounts = accounts
        self._look_up = look_up

    def recorded_user(self, linked: str) -> AccountName | None:
        """Returns the record of the alias `linked`, which is a name or a uid."""
        if not (text := self._index.one(_USER_ROWS, linked)):
            return None
        name, _, uid = text.rpartition(":")
        return AccountName(is_group=False, name=name, number=int(uid))

    def recorded_group(self, name: str) -> AccountName | None:
        gid = self._index.one(_GROUP_ROWS, name)
        return AccountName(is_group=True, name=name, number=int(gid)) if gid else None

    def on_host(self, linked: str) -> HostIds | None:
        """Looks up the account with this name or uid, which may wait for a directory service."""
        account = self._accounts(linked)
        return self._ids_of(account) if account else None

    def _ids_of(self, account: Account) -> HostIds:
        gids = (int(group) for group in account.groups if group.isdecimal())
        return host_ids(account.name, account.uid, gids, self._look_up)

    def withheld_gids(self, linked: str, ids: HostIds) -> set[int]:
        """Returns the gids of this host's account that a login does not get through the alias `linked`."""
        if self.recorded_user(linked) is None:
            return set()
        return {group.number for group in ids.groups if group != self.recorded_group(group.name)}

    def for_login(self, linked: str, account: Account) -> LoginIds | None:
        """Returns what a login gets of the account that this host has for the alias `linked`.

        Returns None if that is a uid, and has another name here: the account is then somebody else's.
        """
        recorded = self.recorded_user(linked)
        if recorded is None:
            return LoginIds(has_uid=True, withheld_groups=frozenset())
        if linked.isdecimal() and account.name != recorded.name:
            return None
        ids = self._ids_of(account)
        withheld_groups = frozenset(map(str, self.withheld_gids(linked, ids)))
        return LoginIds(has_uid=ids.user == recorded, withheld_groups=withheld_groups)

    def groups_for_login(self, linked: str, account: Account) -> list[str]:
        """Returns those of `account.groups` that a login gets through the alias `linked`."""
        login = self.for_login(linked, account)
        return [group for group in account.groups if group not in login.withheld_groups] if login else []
