"""Finds the Unix account that is linked to an entity, and decides whether both have one grant.

A person's grant serves their logins and that account. A service keeps the two apart, since a grant to its
account must not reach whoever has its AppRole or its certificate.

A *namesake* is an account that has a person's name and is not linked. It can be a service's, so its grant
changes only on request. It can also be the person's, so the end of a share reports what it still reads.
"""

from dataclasses import dataclass

from aspenfs.features.access.core.identity.built_in import EVERYBODY
from aspenfs.features.access.core.identity.login_roles import login_roles
from aspenfs.features.access.core.identity.names import ENTITY, UNIX
from aspenfs.features.access.core.identity.rows import IdentityRows, IdentitySubject
from aspenfs.features.access.core.logins.grant_effects import GrantJudge, NamedCaller
from aspenfs.features.access.core.logins.users import ID_MAX, UnixUser, UnixUsers
from aspenfs.features.access.core.mounts import MountTable
from aspenfs.features.access.core.request import JSON


@dataclass(frozen=True, slots=True)
class LinkedAccounts:
    rows: IdentityRows
    users: UnixUsers
    mounts: MountTable
    judge: GrantJudge

    async def for_sharing(self, id_: str, name: str) -> JSON | None:
        """Returns for `aspen secrets allow` whether a grant of an entity's account is limited to some hosts.

        `name` has resolved to the entity `id_`. Returns None unless that is a person with an account, and the
        name is the person's own or a login.
        """
        entity = await self.rows.get(ENTITY, id_)
        if entity is None or not (uid := await self._uid(entity)) or not await self._is_person(entity):
            return None
        method, _, login = name.partition(":")
        is_login = bool(login) and method != "unix"
        is_own = name.lower() in (entity.name.lower(), entity.id)
        is_other_account = self.rows.uid_of(name) not in (None, uid)
        if is_other_account or not (is_own or is_login):
            return None
        return {"has_host_limit": any("*" not in rule.hosts for rule in await self._grants(uid))}

    async def with_grants(self, holder: IdentitySubject) -> UnixUser | None:
        """Returns a rule that stands for a person's account, if that has grants of its own."""
        uid = await self._uid(holder)
        if not uid or not await self._is_person(holder):
            return None
        return await self._granted_account(uid, self.rows.index.account_of(holder.id))

    async def has_namesake(self, holder: IdentitySubject) -> bool:
        return await self._namesake_uid(holder) is not None

    async def namesake_with_grants(self, holder: IdentitySubject) -> UnixUser | None:
        """Returns a rule that stands for a person's namesake, if that has grants."""
        uid = await self._namesake_uid(holder)
        return await self._granted_account(uid, holder.name.lower()) if uid else None

    async def namesake_processes(self, holder: IdentitySubject) -> list[NamedCaller]:
        """Returns what `processes` does, for a person's namesake."""
        uid = await self._namesake_uid(holder)
        return await self._processes(uid, holder.name.lower()) if uid else []

    async def _namesake_uid(self, holder: IdentitySubject) -> int | None:
        if holder.kind != ENTITY or holder.alias_in(UNIX):
            return None
        name = holder.name.lower()
        uid = await self._uid_of_account(name)
        is_namesake = uid and self.rows.index.of_account(uid, name) == holder.id
        return uid if is_namesake and await self._is_person(holder) else None

    async def _granted_account(self, uid: int, linked: str) -> UnixUser | None:
        """Returns a rule that stands for the account `linked` (a name or a uid); None if it has no grants."""
        grants = await self._grants(uid)
        # On another member the uid can be somebody else's, whose grants are bound to their name.
        own_grants = [rule for rule in grants if linked.isdecimal() or rule.account in ("", linked)]
        if not own_grants:
            return None
        return UnixUser(
            name=own_grants[0].holder.lower(), uid=uid, account="" if own_grants == grants else linked
        )

    async def processes(self, holder: IdentitySubject) -> list[NamedCaller]:
        """Returns a process of an entity's account for each set of policies that it has on some host."""
        uid = await self._uid(holder)
        return await self._processes(uid, self.rows.index.account_of(holder.id)) if uid else []

    async def _processes(self, uid: int, account: str) -> list[NamedCaller]:
        rules = await self.users.all()
        [ids] = await self.judge.ids_served(UnixUser(name="", uid=uid))
        usual = await self.judge.process(ids, rules, "*")
        name = f"the Unix account {account}"
        callers = [NamedCaller(name, usual)]
        for host in self.judge.hosts_of(ids, rules):
            process = await self.judge.process(ids, rules, host)
            if process.policies != usual.policies:
                callers.append(NamedCaller(f"{name} on {host}", process))
        return callers

    async def _is_person(self, entity: IdentitySubject) -> bool:
        if EVERYBODY in self.rows.index.group_names(entity.id, ()):  # also before an invitation is accepted
            return True
        logins = await login_roles(self.mounts, entity)
        return any(mount.type == "userpass" or role.get("role_type") == "oidc" for mount, role in logins)

    async def _uid(self, holder: IdentitySubject) -> int | None:
        alias = holder.alias_in(UNIX) if holder.kind == ENTITY else None
        if alias is None:
            return None
        if alias.name.isdecimal():
            return int(alias.name) if int(alias.name) <= ID_MAX else None
        return await self._uid_of_account(alias.name)

    async def _uid_of_account(self, name: str) -> int | None:
        # A member that lacks the account knows its uid from a grant that was made on another.
        granted = (rule.uid for rule in await self.users.all() if rule.holder == f"user-{name.lower()}")
        return self.rows.uid_of(name) or next(granted, None)

    async def _grants(self, uid: int) -> list[UnixUser]:
        return [rule for rule in await self.users.all() if rule.uid == uid and rule.name.startswith("user-")]
