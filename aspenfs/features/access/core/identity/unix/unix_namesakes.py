"""Keeps the repository roles of Unix accounts and groups from passing to their namesakes unnoticed.

The forge has one namespace. A person acts there as the Unix account of their name, and a role `@NAME` that
was given before there was such a group of people admits both groups. Every edit of identity/ comes by here.
A login needs no check, since its entity gets a generated name, or one with a colon.
"""

import shlex
from collections.abc import Callable, Collection, Sequence
from typing import Final, Protocol

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core.identity.former_names import unix_form
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, UNIX, is_generated
from aspenfs.features.access.core.identity.rows import (
    IdentityAlias,
    IdentityEdit,
    IdentityRows,
    IdentitySubject,
)
from aspenfs.features.access.core.logins.account_names import AccountName, AskGroups, AskMembers

_ROLES_NAMED_MAX: Final = 5  # in one refusal


class UnixRoles(Protocol):
    """Finds roles in all repositories. Each is returned in words: "@dev among the writers of shop"."""

    async def of_account(self, name: str, uids: Collection[int], groups: Collection[str]) -> Sequence[str]:
        """Returns the roles of a Unix account: by its name, one of `uids`, or its groups' names and gids."""

    async def of_group(self, name: str) -> Sequence[str]:
        """Returns the roles `@NAME` that admit any group of this name."""


class UnixNamesakes:
    """`roles` returns None on a node without a forge."""

    def __init__(
        self,
        rows: IdentityRows,
        ask_members: AskMembers,
        ask_groups: AskGroups,
        roles: Callable[[], UnixRoles | None],
    ) -> None:
        self._rows = rows
        self._index = rows.index
        self._ask_members = ask_members
        self._ask_groups = ask_groups
        self._roles = roles

    async def check_gains_nothing(self, draft: IdentityEdit) -> None:
        """Raises InvalidArgument if `draft` gives the roles of a Unix account or group to its namesake.

        A new name counts from the first login or member. So Vault's API can create an entity or an external
        group, and then tie it to its namesake by an alias.
        """
        for former, wanted in draft.changes():
            if wanted is None:
                continue
            is_renamed = former is not None and former.listed_name != wanted.listed_name
            had_own_users = former is not None and _has_own_users(former)
            gains_users = _has_own_users(wanted) and not had_own_users
            # Without its link to another account, an entity would act as its namesake.
            had_other_account = former is not None and any(
                alias.accessor == UNIX and not _is_namesake(alias, former) for alias in former.aliases
            )
            may_fall_back = wanted.kind == ENTITY and had_other_account and _has_own_users(wanted)
            if not (is_renamed or gains_users or may_fall_back):
                continue
            if wanted.kind == ENTITY:
                await self._check_person(wanted, is_renamed=is_renamed)
            elif not any(_is_namesake(alias, wanted) for alias in wanted.aliases):
                await self.check_group_name(wanted.name)

    async def _check_person(self, person: IdentitySubject, *, is_renamed: bool) -> None:
        if (roles := self._roles()) is None:
            return
        name = person.listed_name
        if person.alias_in(UNIX) or is_generated(name):  # a linked person acts only as the linked account
            return
        uids = set[int]()
        for uid in await self._numbers(is_group=False, name=name) - {0}:  # root belongs to no entity
            owner = self._index.of_account(uid, name)
            is_own_already = is_renamed and owner == person.id  # they return to their former name
            is_linked_to_another = bool(self._index.account_of(owner))
            if not (is_own_already or is_linked_to_another):
                uids.add(uid)
        if uids and (gained := await roles.of_account(name, uids, await self._ask_groups(name))):
            link = shlex.join(["aspen", "identity", "link", person.name, f"unix:{name}"])
            raise errors.InvalidArgument(
                f"{person.name} would get the roles of the Unix account {name} ({_listed(gained)}): choose "
                f"another name, or if it is the same person, link that account first, as in `{link}`"
            ).because(Reason.MAY_BE_SAME_PERSON)

    async def check_group_name(self, name: str) -> None:
        """Raises InvalidArgument if a group that gets this name would get the roles of a Unix group."""
        if (roles := self._roles()) is None:
            return
        gained = await roles.of_group(name)
        if gained and await self._numbers(is_group=True, name=name):
            advice = f"first write {unix_form(name)} there"
            if not self._index.tells_groups_apart:
                advice = f"upgrade all members and {advice}"
            raise errors.InvalidArgument(
                f"the group {name} would get the roles of the Unix group {name} "
                f"({_listed(gained)}): choose another name, or {advice}"
            )

    async def _numbers(self, *, is_group: bool, name: str) -> set[int]:
        """Returns the uids or gids that a name has on the members that answer."""
        wanted = AccountName(is_group, name, number=0)  # only the answer to the name matters
        answers = (await self._ask_members([wanted])).values()
        return {number for answer in answers for _, number in answer or () if number is not None}

    async def kept_roles(self, draft: IdentityEdit) -> list[str]:
        """Returns a warning for each role that still admits somebody whom `draft` has taken out of its group.

        The draft must be committed.
        """
        if (roles := self._roles()) is None:
            return []
        warnings: list[str] = []
        for former, wanted in draft.changes():
            if former is None or wanted is None or not (left_ids := {*former.groups} - {*wanted.groups}):
                continue
            for group in (await self._rows.with_parents(left_ids)).values():
                if not (shared_roles := await roles.of_group(group.name)):
                    continue
                for entity in self._people_in(wanted):
                    if await self._is_only_in_unix_group(entity, group.name):
                        whom = f"{self._index.name_of(entity)}, who is in the Unix group of that name"
                        warnings += (f"{role} still admits {whom}" for role in shared_roles)
        return list(dict.fromkeys(warnings))

    async def _is_only_in_unix_group(self, entity: str, group: str) -> bool:
        """Whether a person's account is in a Unix group on any member, and they are not in its namesake."""
        index = self._index
        if index.is_disabled(entity) or group in index.group_names(entity, ()):  # by way of another group
            return False
        name = index.name_of(entity).lower()
        linked = index.account_of(entity)
        if not linked and index.of_account(self._rows.uid_of(name), name) != entity:
            return False  # the account of their name is somebody else's
        return group in await self._ask_groups(linked or name)

    def _people_in(self, subject: IdentitySubject) -> list[str]:
        """Returns the id of an entity, or those of a group's members at any depth."""
        if subject.kind == ENTITY:
            return [subject.id]
        people = []
        unvisited = [subject.id]
        while unvisited:
            group = unvisited.pop()
            people += self._index.below(f"{ENTITY}-members", group)
            unvisited += self._index.below(f"{GROUP}-members", group)
        return people


def _is_namesake(alias: IdentityAlias, subject: IdentitySubject) -> bool:
    return alias.accessor == UNIX and alias.name == subject.name


def _has_own_users(subject: IdentitySubject) -> bool:
    """Whether anybody but its Unix namesake can act as an entity, or be in a group."""
    is_internal_group = subject.kind == GROUP and not subject.is_external
    has_other_alias = any(not _is_namesake(alias, subject) for alias in subject.aliases)
    return is_internal_group or has_other_alias or bool(subject.ssh_keys)


def _listed(roles: Sequence[str]) -> str:
    more = f" and {len(roles) - _ROLES_NAMED_MAX} more" if len(roles) > _ROLES_NAMED_MAX else ""
    return ", ".join(roles[:_ROLES_NAMED_MAX]) + more
