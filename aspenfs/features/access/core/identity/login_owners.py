"""Keeps entities in step with the auth methods, so that no right outlasts the login that it came from.

A deleted user or role loses its entity, and a membership ends when its provider no longer confirms it.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from aspenfs.features.access.core.identity.names import ENTITY, GROUP
from aspenfs.features.access.core.identity.people import People
from aspenfs.features.access.core.identity.rows import IdentityEdit
from aspenfs.features.access.core.logins.approle import AppRoles
from aspenfs.features.access.core.logins.jwt.method import JwtMethod
from aspenfs.features.access.core.logins.method import Login, LoginRefusal
from aspenfs.features.access.core.mounts import EngineMount, MountTable
from aspenfs.features.access.core.request import Person

_USUAL_MOUNT: Final = "auth/approle"  # its roles have the first claim to the names approle:ROLE


class LoginOwners:
    """The `LoginEvents` of all auth methods."""

    def __init__(self, people: People, mounts: MountTable) -> None:
        self._rows = people.rows
        self._index = people.rows.index
        self._people = people
        self._mounts = mounts
        self._due: dict[str, tuple[int, int]] = {}  # by accessor: groups_ttl, and the next expiry, in ns

    async def log_in(self, mount: EngineMount, login: Login) -> Person:
        """Returns the entity of a login."""
        may_take_name = True
        if login.entity and not await self._is_known(mount, login):
            roles = await self._roles(login.entity)
            may_take_name = mount.path == _USUAL_MOUNT or all(
                other.path != _USUAL_MOUNT for other, _ in roles
            )
            if may_take_name:
                await self._free_name(login.entity)
        return await self._people.log_in(mount.accessor, login, may_take_name=may_take_name)

    async def _is_known(self, mount: EngineMount, login: Login) -> bool:
        return bool(self._index.revision and await self._rows.by_alias(ENTITY, mount.accessor, login.alias))

    async def _roles(self, name: str) -> list[tuple[EngineMount, Login]]:
        """Returns the AppRoles of all mounts whose tokens have this name."""
        logins = []
        for mount in list((await self._mounts.table()).values()):
            if mount.type != "approle":
                continue
            roles = self._mounts.engine(mount)
            if isinstance(roles, AppRoles) and (login := await roles.login_named(name)):
                logins.append((mount, login))
        return logins

    async def add_role_entity(self, name: str) -> None:
        """Creates the entity approle:ROLE if that role has none yet."""
        if not self._index.named(ENTITY, name) and not self._index.name_of(name):
            for mount, login in await self._roles(name):
                await self.log_in(mount, login)

    async def has_login(self, entity: str, mount: EngineMount) -> bool:
        subject = await self._rows.get(ENTITY, entity)
        return subject is not None and subject.alias_in(mount.accessor) is not None

    async def deleting_user(self, mount: EngineMount, name: str) -> None:
        if entity := await self._rows.by_alias(ENTITY, mount.accessor, name):
            await self._unlink(entity.id, mount, disables=not self._people.is_local_user(entity))

    async def deleting_role(self, mount: EngineMount, login: Login) -> None:
        # The role's rights need an entity to stay with.
        with suppress(LoginRefusal):  # its role ID is too long for a login
            await self._unlink((await self.log_in(mount, login)).id, mount)

    async def creating_role(self, mount: EngineMount, login: Login) -> None:
        holder = await self._rows.get(ENTITY, self._index.named(ENTITY, login.entity))
        alias = holder.alias_in(mount.accessor) if holder else None
        if holder and alias and alias.metadata == login.alias_metadata:  # an older release has left it
            await self._unlink(holder.id, mount)
        await self._free_name(login.entity)

    async def _unlink(self, id_: str, mount: EngineMount, *, disables: bool = False) -> None:
        """Removes an entity's alias in `mount`. With `disables`, one without another alias is disabled."""

        async def edit(draft: IdentityEdit) -> None:
            if entity := await draft.get(ENTITY, id_):
                aliases = entity.aliases_outside(mount.accessor)
                is_disabled = entity.is_disabled or (disables and not aliases)
                draft.put(replace(entity, aliases=aliases, is_disabled=is_disabled))

        await self._rows.change(edit)

    async def _free_name(self, name: str) -> None:
        """Renames the entity of a deleted role. It takes its rights along, since its tokens stay valid."""

        async def edit(draft: IdentityEdit) -> None:
            entity = await draft.get(ENTITY, self._index.named(ENTITY, name))
            if entity and not entity.aliases:
                draft.put(replace(entity, name=f"former:{name[:30]}:{self._rows.new_id()[:8]}"))

        await self._rows.change(edit)

    # --- memberships from a provider ---

    async def claimed(self, mount: EngineMount, alias: str, groups: Sequence[str]) -> None:
        if entity := await self._rows.by_alias(ENTITY, mount.accessor, alias):
            named = [await self._rows.by_alias(GROUP, mount.accessor, name) for name in groups]
            claimed_ids = {group.id for group in named if group}
            await self._rows.change(
                partial(_leave, entity.id, mount.accessor, claimed_ids, None), is_login=True
            )

    async def expire(self, now_ns: int) -> None:
        """Ends the memberships that no login has confirmed within the `groups_ttl` of their mount."""
        for mount in list((await self._mounts.table()).values()):
            method = self._mounts.engine(mount) if mount.path.startswith("auth/") else None
            if isinstance(method, JwtMethod) and (ttl_ns := await method.groups_ttl_s() * 10**9):
                known_ttl_ns, due_ns = self._due.get(mount.accessor, (0, 0))
                if ttl_ns != known_ttl_ns or not now_ns < due_ns <= now_ns + ttl_ns:
                    oldest_ns = await self._expire(mount.accessor, now_ns - ttl_ns, now_ns)
                    self._due[mount.accessor] = ttl_ns, oldest_ns + ttl_ns

    async def _expire(self, accessor: str, until_ns: int, oldest_ns: int) -> int:
        """Ends the memberships from logins up to `until_ns`. Returns the time of the oldest other one."""
        index = self._index
        groups = [index.one("group-alias", accessor, key) for key in index.below("group-alias", accessor)]
        for id_ in sorted({id_ for group in groups for id_ in index.below("entity-members", group)}):
            if (entity := await self._rows.get(ENTITY, id_)) and (alias := entity.alias_in(accessor)):
                if alias.updated_ns > until_ns:
                    oldest_ns = min(oldest_ns, alias.updated_ns)
                else:
                    await self._rows.change(partial(_leave, id_, accessor, (), until_ns), is_login=True)
        return oldest_ns


async def _leave(
    id_: str, accessor: str, kept_ids: Collection[str], until_ns: int | None, draft: IdentityEdit
) -> None:
    """Takes an entity out of a provider's groups but `kept_ids`, unless it has logged in after `until_ns`."""
    entity = await draft.get(ENTITY, id_)
    alias = entity.alias_in(accessor) if entity else None
    if entity is None or alias is None:
        return
    if until_ns is None or alias.updated_ns <= until_ns:
        staying = {*kept_ids, *await draft.groups_apart_from(entity, accessor)}
        draft.put(replace(entity, groups=tuple(group for group in entity.groups if group in staying)))
