"""Finds the entity behind a login, a token or a local user, with its groups, policies and template values.

A caller is *linked* to an entity by an alias. A token's `entity_alias` and a local user's name also denote
the entity of that name, since the forge and templates have one namespace. Such a namesake is the same person
and is disabled and denied with the entity, but gains nothing by its policies: its rights were chosen without
them.
"""

from collections.abc import Hashable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.identity.former_names import ALIAS
from aspenfs.features.access.core.identity.index import TOKEN, generated_name
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, NAME_BYTES_MAX, UNIX
from aspenfs.features.access.core.identity.reused_names import withheld_values, withholding
from aspenfs.features.access.core.identity.rows import IdentityEdit, IdentityRows, IdentitySubject
from aspenfs.features.access.core.identity.unix.unix_ids import Accounts
from aspenfs.features.access.core.logins.method import Login, LoginRefusal
from aspenfs.features.access.core.logins.users import UnixUsers
from aspenfs.features.access.core.request import NOBODY, CallerIdentity, Person
from aspenfs.features.access.core.tokens.token_rows import Token
from aspenfs.lru import Lru

CACHE_NS: Final = 5_000_000_000  # after which the host's users and groups are looked up again
PEOPLE_KEPT: Final = 10_000
ALIAS_CHARS_MAX: Final = 1024
CONFIRM_NS: Final = 3600 * 10**9  # after which a login stores that it has confirmed the same groups
_DELETED: Final = Person(is_disabled=True)


class People:
    """Resolves callers. While no identity exists, that costs one read of the store."""

    def __init__(self, rows: IdentityRows, users: UnixUsers, accounts: Accounts) -> None:
        self._rows = rows
        self._index = rows.index
        self._users = users
        self._accounts = accounts
        # The results of `_cached` and `called`: the index's revision, the end of validity, and the person.
        self._known: Lru[Hashable, tuple[int, int, Person]] = Lru(PEOPLE_KEPT)

    @property
    def rows(self) -> IdentityRows:
        return self._rows

    async def of_token(self, token: Token) -> Person:
        """Returns a token's holder.

        It counts as disabled if its entity or its creator's is disabled or deleted. The holder of a narrowed
        token gains nothing by the policies of the entity and its groups, but their `deny` rules bind it.
        """
        person = NOBODY
        if token.identity or token.entity not in ("", "root"):
            key = token.identity, "" if token.identity else token.entity, None
            person = self.called(await self._cached(key, token.named_ns), token.entity)
        if token.is_narrowed and person.is_linked:
            person = replace(person, policies=(), limit=person)
        if token.creator and await self._is_gone(token.creator):
            return replace(person, is_disabled=True)
        return person

    async def _is_gone(self, id_: str) -> bool:
        entity = await self._entity(id_)
        return entity is None or entity.is_disabled or entity.has_ended(self._rows.clock.time_ns())

    async def of_user(self, uid: int, gid: int) -> Person:
        return await self._cached(("", str(uid), gid)) if uid else NOBODY

    async def of_process(self, known: CallerIdentity) -> CallerIdentity:
        """Returns the identity that rules of auth/unix give a local process, with its person."""
        assert known.uid is not None
        assert known.gid is not None
        person = self.called(await self.of_user(known.uid, known.gid), known.entity)
        if person is NOBODY:
            return known
        return replace(known, entity=person.name_for(known.entity), person=person)

    async def of_key(self, fingerprint: str) -> Person:
        """Returns the entity that has this SSH key, or NOBODY."""
        entity = await self._rows.get(ENTITY, self._index.key_owner(fingerprint[:NAME_BYTES_MAX]))
        if entity is None or all(key.fingerprint != fingerprint for key in entity.ssh_keys):
            return NOBODY
        return await self._cached((entity.id, "", None))

    async def named(self, name: str) -> Person:
        """Returns the entity of this name with its policies, or NOBODY."""
        id_ = self._index.named(ENTITY, name[: NAME_BYTES_MAX + 1])
        person = await self._cached((id_, "", None)) if id_ else NOBODY
        return person if person.name.lower() == name.lower() else NOBODY

    async def in_groups(self, ids: Sequence[str]) -> Person:
        """Returns somebody without an entity who is in these groups."""
        return await self._with_groups(NOBODY, ids, {})

    def called(self, person: Person, own: str) -> Person:
        """Returns `person` for a caller whose token or rule has the name `own`, which may be a reused one."""
        name = person.name_for(own)
        if name in ("", "root") or (person.is_linked and name == person.name):
            return person
        revision = self._index.revision
        known = self._known.get((person, name))
        if known is None or known[0] != revision:
            restricted = withholding(person, name, (person.limit or person).values, self._rows.former_names)
            known = self._known.keep((person, name), (revision, 0, restricted))
        return known[2]

    def is_local_user(self, entity: IdentitySubject) -> bool:
        """Whether this host has a user who belongs to the entity by its name."""
        account = self._accounts(entity.listed_name)
        return account is not None and self._index.of_account(account.uid, account.name) == entity.id

    async def _cached(self, key: tuple[str, str, int | None], named_ns: int = 0) -> Person:
        """Returns the person for one of three forms of key.

        (ID, "", None)      an entity
        ("", NAME, None)    a token that has only a name, which it got at `named_ns`
        ("", UID, gid)      a local user
        """
        id_, name, gid = key
        revision = self._index.revision  # 0 while no identity exists
        if not revision and not id_:
            return NOBODY
        now_ns = self._rows.clock.monotonic_ns()
        known = self._known.get((key, named_ns))
        if known is not None and known[0] == revision and now_ns < known[1]:
            return known[2]
        if id_:
            entity = await self._entity(id_)
            person = await self._linked(entity) if entity is not None else _DELETED
        else:
            person = await (self._of_name(name, named_ns) if gid is None else self._of_user(int(name), gid))
            if person.id and not person.is_linked:
                person = replace(person, limit=await self._cached((person.id, "", None)))
        if self._index.ends_by(person.id, self._rows.clock.time_ns()):  # and no member has disabled it yet
            person = replace(person, is_disabled=True)
        # It expires together with the caches that are built on it, at the end of an `AccessCore.period`.
        ends_ns = (now_ns // CACHE_NS + 1) * CACHE_NS
        self._known.keep((key, named_ns), (revision, ends_ns, person))
        return person

    async def _entity(self, id_: str) -> IdentitySubject | None:
        """Returns the entity with this id, or the one into which it was merged."""
        if entity := await self._rows.get(ENTITY, id_):
            return entity
        heir = await self._rows.get(ENTITY, self._index.one("merged", id_))
        return heir if heir is not None and id_ in heir.merged else None

    async def _of_name(self, name: str, named_ns: int) -> Person:
        """Returns the holder of a token that has only a name: an `entity_alias`, or a rule of auth/unix."""
        rule = await self._users.named(name)
        user = str(rule.uid) if rule is not None else name.lower()
        account = self._accounts(user)
        uid = rule.uid if rule else None
        account_name = user
        if account:
            uid = account.uid
            account_name = account.name
        names = self._rows.former_names
        spellings = {name.lower(), account_name, str(uid)}
        if any(names.owner(ALIAS + spelling, named_ns) for spelling in spellings):
            return _DELETED  # an entity with that alias was deleted since the token got its name
        former = names.owner(account_name, named_ns)  # who has given the name up since then
        entity = await self._rows.by_alias(ENTITY, TOKEN, name)
        alias = entity.alias_in(TOKEN) if entity else None
        if entity and alias:
            # An alias that another entity has got after that must not take over the former owner's tokens.
            is_meant = not former or former.id == entity.id or alias.created_ns < former.until_ns
            if is_meant:
                return await self._linked(entity)
        if former:
            entity = await self._entity(former.id)
            return replace(_namesake(entity), is_named=account_name == name.lower()) if entity else _DELETED
        id_ = self._index.of_account(uid, account_name) or self._index.named(ENTITY, name)
        of_role = name if ":" in name else ""  # an AppRole's name is also its entity's id
        return _namesake(await self._entity(id_ or of_role))

    async def _of_user(self, uid: int, gid: int) -> Person:
        account = self._accounts(str(uid))
        name, groups = (account.name, account.groups) if account else ("", ())
        entity = await self._rows.get(ENTITY, self._index.of_account(uid, name))
        alias = entity.alias_in(UNIX) if entity is not None else None
        local = await self._local_groups([*groups, str(gid)])
        if entity is not None and alias is not None and alias.name in (str(uid), name):
            return await self._person(entity, local)
        return await self._with_groups(_namesake(entity), local, {})

    async def _linked(self, entity: IdentitySubject) -> Person:
        alias = entity.alias_in(UNIX)
        account = self._accounts(alias.name) if alias is not None else None
        groups = []
        if alias is not None and account is not None and account.uid:
            groups = self._rows.unix_ids.groups_for_login(alias.name, account)
        return await self._person(entity, await self._local_groups(groups))

    async def _local_groups(self, names: Iterable[str]) -> list[str]:
        return [group.id for name in names if (group := await self._rows.by_alias(GROUP, UNIX, name))]

    async def _person(self, entity: IdentitySubject, local_groups: Sequence[str]) -> Person:
        values = template_values(entity) | withheld_values(entity, self._rows.former_names)
        is_named = entity.name != generated_name(ENTITY, entity.id)
        person = replace(_namesake(entity), is_linked=True, is_named=is_named, policies=entity.policies)
        return await self._with_groups(person, [*entity.groups, *local_groups], values)

    async def _with_groups(self, person: Person, direct: Sequence[str], values: dict[str, str]) -> Person:
        policies = set(person.policies)
        for group in (await self._rows.with_parents(direct)).values():
            policies.update(group.policies)
            values |= template_values(group) | withheld_values(group, self._rows.former_names)
        return replace(person, policies=tuple(sorted(policies)), values=frozenset(values.items()))

    async def log_in(self, accessor: str, login: Login, *, may_take_name: bool = True) -> Person:
        """Returns the entity of a login, which it creates the first time, and updates its external groups.

        A new entity's name never comes from the caller. Raises LoginRefusal if the alias is unusable.
        """
        if not 0 < len(login.alias) <= ALIAS_CHARS_MAX:
            raise LoginRefusal(f"the alias name must be 1 to {ALIAS_CHARS_MAX} characters long")
        attempts = 0
        # Unchanged groups are stored again after a hundredth of their lifetime, or after `CONFIRM_NS`.
        confirm_ns = min(login.groups_ttl_s * 10**9 // 100 or CONFIRM_NS, CONFIRM_NS)

        async def edit(draft: IdentityEdit) -> str:
            nonlocal attempts
            attempts += 1
            entity = await self._entity_for(draft, accessor, login, may_take_name)
            if entity.is_disabled:
                return entity.id
            claimed = [await self._rows.by_alias(GROUP, accessor, name) for name in set(login.groups)]
            groups = {
                *await draft.groups_apart_from(entity, accessor),
                *(group.id for group in claimed if group),
            }
            alias = entity.alias_in(accessor)
            if alias is None or alias.name != login.alias:
                alias = await self._rows.new_alias(accessor, login.alias)
            elif groups == set(entity.groups) and (attempts > 1 or alias.metadata == login.alias_metadata):
                age_ns = abs(self._rows.clock.time_ns() - alias.updated_ns)
                if not any(claimed) or age_ns < confirm_ns:
                    return entity.id  # of simultaneous logins, any one may leave its metadata
            alias = replace(alias, metadata=login.alias_metadata, updated_ns=self._rows.clock.time_ns())
            aliases = (*entity.aliases_outside(accessor), alias)
            draft.put(replace(entity, aliases=aliases, groups=tuple(sorted(groups))))
            return entity.id

        with suppress(errors.TooLarge, errors.TxnTooLarge):
            id_ = await self._rows.change(edit, is_login=True)
            return await self._cached((id_, "", None))
        raise LoginRefusal("the login has too many groups or too much metadata")

    async def _entity_for(
        self, draft: IdentityEdit, accessor: str, login: Login, may_take_name: bool
    ) -> IdentitySubject:
        """Returns the entity with the login's alias, or a new one.

        That of an AppRole has the role's `Login.entity` as its name if that is free, and as its id if no
        entity has ever had that. It stays the same when the role gets a new role ID.
        """
        known = await self._rows.by_alias(ENTITY, accessor, login.alias)
        if known is None:
            known = await self._of_role(accessor, login)
        if known is not None and (entity := await draft.get(ENTITY, known.id)):
            return entity
        if not login.entity:
            return self._rows.new(ENTITY)
        new = self._rows.new(ENTITY)
        name = login.entity
        names = self._rows.former_names
        holder = await draft.get(ENTITY, self._index.named(ENTITY, name))
        if not may_take_name or (holder and holder.aliases):
            return new
        if holder:  # that of a role which an earlier release has deleted without renaming it
            return holder
        if names.owner(name, 0) or names.owner(ALIAS + name, 0):  # it had another owner, so it is no new id
            draft.exclude_logins()  # or the roles of two mounts could both take the name
            return new if self._index.named(ENTITY, name) else replace(new, name=name)
        return new if await self._entity(name) else replace(new, id=name, name=name)

    async def _of_role(self, accessor: str, login: Login) -> IdentitySubject | None:
        """Returns the entity that an AppRole has had under a former role ID."""
        for key in self._index.below("entity-alias", accessor) if login.entity else ():
            entity = await self._rows.get(ENTITY, self._index.one("entity-alias", accessor, key))
            if entity and (alias := entity.alias_in(accessor)) and alias.metadata == login.alias_metadata:
                return entity
        return None


def _namesake(entity: IdentitySubject | None) -> Person:
    return Person(id=entity.id, name=entity.name, is_disabled=entity.is_disabled) if entity else NOBODY


def template_values(one: IdentitySubject) -> dict[str, str]:
    """Returns the values that an entity or group gives to the templates of policies."""
    if one.kind == GROUP:
        by_id = _values(f"identity.groups.ids.{one.id}", one.id, one.name, one.metadata)
        return by_id | _values(f"identity.groups.names.{one.name}", one.id, one.name, one.metadata)
    values = _values("identity.entity", one.id, one.name, one.metadata)
    for alias in one.aliases:
        place = f"identity.entity.aliases.{alias.accessor}"
        values |= _values(place, alias.id, alias.name, alias.metadata)
        values |= {f"{place}.custom_metadata.{name}": text for name, text in alias.custom_metadata.items()}
    return values


def _values(place: str, id_: str, name: str, metadata: Mapping[str, str]) -> dict[str, str]:
    id_and_name = {f"{place}.id": id_, f"{place}.name": name}
    return id_and_name | {f"{place}.metadata.{key}": text for key, text in metadata.items()}
