"""Resolves a name to a *holder*: the person or machine that has credentials under it.

`aspen identity`, `access`, `audit` and `secrets allow` all use this resolver. A name can denote several
holders. They come in this order, and the commands use the first and mention the others:

1. an entity, by its name or id
2. a login, as METHOD:NAME
3. a local user, by name or uid, or by the name of a rule of auth/unix
4. the holder of tokens that have this name; a client; a token by its accessor; an SSH key's owner
5. a user or role of any auth method, without METHOD
6. the entity or user that has had the name last, also a deleted one
7. many at once: a group, a role that many share, or the callers that nothing names

A name may be inside a label (`identity/labels.py`). A sealed node knows only entities and local users.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.access.core.decision import Subject, decide
from aspenfs.features.access.core.identity import provider_emails
from aspenfs.features.access.core.identity.former_names import DELETED, USED
from aspenfs.features.access.core.identity.index import TOKEN, IdentityIndex
from aspenfs.features.access.core.identity.labels import (
    ANONYMOUS,
    LOGIN,
    OTHER_USERS,
    bare_name,
    without_origin,
)
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, UNIX, is_generated
from aspenfs.features.access.core.identity.rows import alias_name
from aspenfs.features.access.core.logins.approle import AppRoles
from aspenfs.features.access.core.logins.userpass import PasswordUsers
from aspenfs.features.access.core.logins.users import ID_MAX
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import CallerIdentity, SecretsOperation, SecretsRequest
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.tokens.token_rows import StoredToken
from aspenfs.host.accounts import find_account, getgrnam, look_up

_NAME_BYTES_MAX: Final = 256  # a longer name would not fit into the name of a row
_TOKENS_A_STEP: Final = 128  # after which other tasks run
_LABEL_BYTES_MAX: Final = 4096
SHARED_ROLES: Final = {"cert": "certs", "jwt": "role", "oidc": "role"}  # their folders, by type of method
_CLIENT: Final = "token-client-"  # and its name: the display name of a client's token


class HolderLogin(NamedTuple):
    """A user or role in an auth method. `alias` is what that method knows it by, and may be a credential."""

    mount: EngineMount
    name: str
    alias: str

    def __str__(self) -> str:
        return f"{self.mount.path.removeprefix('auth/')}:{self.name}"


@dataclass(frozen=True, slots=True)
class Holder:
    """A person or machine. `ids` are those of its entity and of the entities that were merged into it.

    `account` is its local user, whose number on this host is `uid`. `names` are those that its tokens and
    records have in place of an entity, in lower case. A bare number that nothing names is not `is_known`.
    If the name stands for several, `many` describes them; a group then has its `gid`, or its id as `group`.
    """

    name: str
    ids: Sequence[str] = ()
    account: str = ""
    uid: int | None = None
    logins: Sequence[HolderLogin] = ()
    names: frozenset[str] = frozenset()
    accessors: Sequence[str] = ()
    is_deleted: bool = False
    is_known: bool = True
    many: str = ""
    gid: int | None = None
    group: str = ""

    @property
    def marks(self) -> frozenset[str]:
        """The `CallerIdentity.marks` of its credentials."""
        marks = [f"entity:{id_}" for id_ in self.ids]
        marks += [f"name:{name}" for name in self.names]
        marks += [f"token:{accessor}" for accessor in self.accessors]
        if self.uid is not None:
            marks.append(f"uid:{self.uid}")
        return frozenset(marks)

    def has(self, credential: CallerIdentity) -> bool:
        return not self.marks.isdisjoint(credential.marks)

    def __str__(self) -> str:
        """Returns words that tell this holder from others of its name."""
        if self.ids:
            is_named = not self.logins or not is_generated(self.name)
            name = self.name if is_named else self.logins[0]
            return f"the {'deleted ' if self.is_deleted else ''}entity {name} ({self.ids[0]})"
        if self.logins:
            return str(self.logins[0])
        return f"uid {self.uid}" if self.uid is not None else f"the tokens {', '.join(self.accessors[:3])}"


class Resolved(NamedTuple):
    """Whom a name denotes first, and notes on the others.

    It is not `is_exact` for a former name, nor for a login without its method, whose name a stranger may have
    chosen at a provider. No right may be given by those.
    """

    holder: Holder
    notes: list[str]
    is_exact: bool = True


async def resolve(core: AccessCore, given: str) -> Resolved | None:
    """Returns the first holder that a name denotes, or None for a name that the state does not know."""
    if len(given.encode(errors="replace")) > _LABEL_BYTES_MAX or "\0" in given:
        return None
    if core.seal.is_open:
        await core.seal.prepare()
    search = _Search(core)
    label = bare_name(given)
    # The label is tried as it is, and then without its origin if it has one.
    for name in dict.fromkeys((label, without_origin(label))):
        if 0 < len(name.encode(errors="replace")) <= _NAME_BYTES_MAX:
            many = await search.many(name)
            single = await _resolve_one(search, given, name)
            # A provider's user may be called like a role. Only the label of a login then means the role.
            if many and (not single or given.startswith(LOGIN)):
                return Resolved(many, [f"{name} stands for {many.many}"])
            if single:
                return single
    return None


async def known_as(core: AccessCore, entities: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Takes names of entities with their ids, and returns for each generated one what people call it.

    That is the name that it has got since, or else a login. An entity that has neither is left out.
    """
    search = _Search(core)
    index = IdentityIndex(core.store)
    labels = {}
    generated = {(name, id_) for name, id_ in entities if id_ and is_generated(name)}
    for name, recorded_id in generated:
        await trio.lowlevel.checkpoint()
        id_ = index.one("merged", recorded_id) or recorded_id
        present = index.name_of(id_)
        if present and not is_generated(present):
            labels[name] = present
        elif logins := [login for login in await search.logins_of(id_) if login.name]:
            labels[name] = str(logins[0])
        elif account := index.account_of(id_):
            labels[name] = f"unix:{account}"
    return labels


async def names_for(
    core: AccessCore, viewer: Subject | None, entities: Iterable[tuple[str, str]]
) -> dict[str, dict[str, str]]:
    """Returns the fields `known_as` and `addresses` of a report, which `people_labels` puts together.

    A provider's verified address is only for its owner, and for a viewer who may read that identity.
    """
    entities = set(entities)
    addresses: dict[str, str] = {}
    names = {"known_as": await known_as(core, entities), "addresses": addresses}
    if viewer is None or not core.seal.is_open:
        return names
    rows = core.opened().identities
    for name, id_ in entities:
        if name not in names["known_as"]:
            continue
        await trio.lowlevel.checkpoint()
        entity = await rows.get(ENTITY, rows.index.one("merged", id_) or id_)
        if entity is None or not is_generated(entity.name):  # a chosen name says who it is
            continue
        is_owner = viewer.identity.person.id == entity.id
        may_see = (
            is_owner or decide(viewer, SecretsOperation.READ, f"identity/entity/id/{entity.id}").is_allowed
        )
        if may_see and (verified := await provider_emails.verified_of(rows, entity)):
            addresses[name] = verified[0]
    return names


async def _resolve_one(search: _Search, given: str, name: str) -> Resolved | None:
    """Resolves a name by steps 1 to 6 of the module's list. A holder that several steps find counts once."""
    holders = list[Holder]()
    by_present_name = [] if name.startswith(DELETED) else await search.present(name)
    logins = await search.logins(name)
    former = await search.former(name.removeprefix(DELETED))
    for holder in filter(None, [*by_present_name, *logins, *former]):
        if all(holder.marks.isdisjoint(other.marks) for other in holders):
            holders.append(holder)
    if not holders:
        return None
    holders.sort(key=lambda holder: not holder.is_known)  # a bare number that nothing names comes last
    others = (holder for holder in holders[1:] if holder.is_known)
    notes = [f"{given} also denotes {other}, which is left out" for other in others]
    return Resolved(holders[0], notes, is_exact=holders[0] in by_present_name)


def unknown_name(core: AccessCore, given: str) -> errors.NotFound:
    is_sealed = core.seal.config is not None and not core.seal.is_open
    caveat = ", as far as this sealed member can tell" if is_sealed else ""
    return errors.NotFound(
        f"unknown name {given[:100]!r}{caveat}: give an entity, "
        "a local user, a @group, a client, a login such as userpass:ann or approle:ci, or a token's accessor"
    )


ScannedTokens = Sequence[tuple[StoredToken, CallerIdentity]]  # some results of `stored_tokens`


async def stored_tokens(
    core: AccessCore, scanned: ScannedTokens | None = None
) -> AsyncIterator[tuple[StoredToken, CallerIdentity]]:
    """Yields each valid token with its identity, or those that the request has `scanned` before.

    Raises Sealed.
    """
    if scanned is not None:
        for number, pair in enumerate(scanned):
            if not number % _TOKENS_A_STEP:
                await trio.lowlevel.checkpoint()
            yield pair
        return
    tokens = core.opened().tokens
    async for page in tokens.rows.pages():
        await trio.lowlevel.checkpoint()
        for stored in page:
            yield stored, await tokens.identity_of(stored.token)


class _Search:
    """The steps of the module's list. In their results, None stands for a step that has found nobody."""

    def __init__(self, core: AccessCore) -> None:
        self._core = core
        self._index = IdentityIndex(core.store)
        self._opened = core.opened() if core.seal.is_open else None

    async def present(self, name: str) -> list[Holder | None]:
        """Returns the holders that have this name now: steps 1 to 4."""
        index = self._index
        method, _, after_colon = name.partition(":")
        id_ = index.named(ENTITY, name) or index.one("merged", name) or name
        is_entity = index.named(ENTITY, index.name_of(id_)) == id_  # and not a group's id, or no id at all
        holders = [await self._entity(id_) if is_entity else None]
        mounts = await self._methods()
        if after_colon and method == "unix":
            holders.append(
                await self._user(after_colon)
                or await self._entity(index.one("entity-alias", UNIX, after_colon))
            )
        elif after_colon and (mount := mounts.get(method)):
            holders.append(await self._login(mount, after_colon))
        holders.append(await self._user(name))
        if self._opened is not None and not any(holder and holder.ids for holder in holders):
            holders += await self._of_tokens(after_colon if method == "token" and after_colon else name)
        return [*holders, await self._entity(index.key_owner(name))]

    async def logins(self, name: str) -> list[Holder | None]:
        """Returns the user or role of this name in each auth method: step 5."""
        return [await self._login(mount, name) for mount in (await self._methods()).values()]

    async def former(self, name: str) -> list[Holder | None]:
        """Returns the entities that have had this name last, as their own or in userpass: step 6."""
        given_up = [name.lower()]
        method, _, after_colon = name.partition(":")
        for path, mount in (await self._methods()).items():
            if self._opened is not None and mount.type == "userpass" and (not after_colon or method == path):
                key = await self._opened.identities.key_of(mount.accessor, (after_colon or name).lower())
                given_up.append(f"{USED}{mount.accessor}/{key}")
        holders: list[Holder | None] = []
        for old_name in given_up:
            if not old_name.startswith("@") and (times := self._index.below("former", old_name)):
                id_ = self._index.one("former", old_name, times[-1])
                id_ = self._index.one("merged", id_) or id_
                holders.append(await self._entity(id_) or Holder(name, [id_], is_deleted=True))
        return holders

    async def many(self, name: str) -> Holder | None:
        """Returns the group, shared role or class of callers with this name: step 7."""
        if name == ANONYMOUS:
            return Holder(name, names=frozenset({name}), many="all callers without a credential")
        if name == OTHER_USERS:
            many = "the users that no rule names, whose records have their own uids"
            return Holder(name, account=str(ID_MAX), names=frozenset({name}), many=many)
        method, colon, after_colon = name.partition(":")
        group = self._index.named(GROUP, name.removeprefix("@"))
        if method == "@group" and self._index.named(GROUP, self._index.name_of(after_colon)) == after_colon:
            group = after_colon
        if self._opened is not None and colon and (mount := (await self._methods()).get(method)):
            if await self._is_shared_role(mount, after_colon):
                many = "all callers that log in with that role, whose records have their own names"
                return Holder(name, names=frozenset({name.lower()}), many=many)
            aliased = await self._opened.identities.by_alias(GROUP, mount.accessor, after_colon)
            group = aliased.id if aliased else group
        local = await self._local_group(name[1:].removeprefix("unix:")) if name.startswith("@") else None
        if not group:
            return local
        many = f"the entities that are in the group {self._index.name_of(group)} now"
        if local:
            return replace(local, many=f"{many}, and {local.many}", group=group, is_known=True)
        return Holder(f"@{self._index.name_of(group)}", many=many, group=group)

    async def _is_shared_role(self, mount: EngineMount, name: str) -> bool:
        """Whether many can log in with a role of this name. The empty name stands for an unknown role."""
        assert self._opened is not None
        if mount.type in SHARED_ROLES:
            listing = SecretsRequest(SecretsOperation.LIST, SHARED_ROLES[mount.type])
            with suppress(errors.NotFound):
                engine = self._opened.mounts.engine(mount)
                return not name or name in ((await engine.handle(listing)).data or {})["keys"]
        return False

    async def _local_group(self, name: str) -> Holder | None:
        """Returns a group of this host, or one that a grant has named on another."""
        rules = await self._opened.users.all() if self._opened is not None else ()
        granted = {rule.gid: rule.account_name for rule in rules if rule.gid is not None}
        gid = next((gid for gid, named in granted.items() if named and named.name == name), None)
        with suppress(KeyError, ValueError):
            gid = int(name) if name.isdecimal() else getgrnam(name).gr_gid
        if gid is None or gid >= ID_MAX:
            return None
        return Holder(
            f"@{name}",
            account=f"@{gid}",
            names=frozenset({f"@{gid}"}),
            # The first result of `look_up` is this host's name for the gid.
            is_known=gid in granted or bool(look_up(True, name, gid)[0]),
            many=f"the processes whose primary group is {gid}",
            gid=gid,
        )

    async def logins_of(self, id_: str) -> list[HolderLogin]:
        """Returns an entity's aliases, without that of its local user."""
        entity = await self._opened.identities.get(ENTITY, id_) if self._opened else None
        logins = []
        for mount in (await self._methods()).values():
            if entity and (alias := entity.alias_in(mount.accessor)) and mount.accessor != UNIX:
                shown = alias.name
                if self._opened and isinstance(roles := self._opened.mounts.engine(mount), AppRoles):
                    shown = await roles.name_of(alias.name) or alias.metadata.get("role_name", "")
                logins.append(HolderLogin(mount, shown, alias.name))
        return logins

    async def _methods(self) -> dict[str, EngineMount]:
        """Returns the auth methods by their paths below auth/. A sealed node has none."""
        table = await self._opened.mounts.table() if self._opened is not None else {}
        return {
            path.removeprefix("auth/"): mount for path, mount in table.items() if path.startswith("auth/")
        }

    async def _entity(self, id_: str) -> Holder | None:
        """Returns the holder for the entity with this id, or None if there is none."""
        index = self._index
        if not id_ or not (name := index.name_of(id_)):
            return None
        merged = [former for former in index.below("merged") if index.one("merged", former) == id_]
        account = index.account_of(id_) or name.lower()
        logins = await self.logins_of(id_)
        uid, account_name = _account(account)
        # A local user of the same name may belong to another entity, or to none.
        uid = uid if index.of_account(uid, account_name) == id_ else None
        others = (login.alias if login.mount.accessor == TOKEN else str(login) for login in logins)
        names = {text.lower() for text in (name, *others)}
        names |= await self._rule_names(uid)
        return Holder(
            name, ids=[id_, *merged], account=account, uid=uid, logins=logins, names=frozenset(names)
        )

    async def _user(self, name: str) -> Holder | None:
        """Returns the holder for a local user's name or uid, or a rule's name: its entity, if it has one."""
        uid, user_name = _account(name)
        if uid is None and self._opened is not None and (rule := await self._opened.users.named(name)):
            uid, user_name = _account(str(rule.uid))
        if uid is None:
            return None
        if entity := await self._entity(self._index.of_account(uid, user_name)):
            return replace(entity, uid=uid)
        names = frozenset({user_name.lower()} - {""} | await self._rule_names(uid))
        account = user_name or str(uid)
        return Holder(account, account=account, uid=uid, names=names, is_known=bool(names))

    async def _rule_names(self, uid: int | None) -> set[str]:
        """Returns the names in the rules of auth/unix for a uid. The tokens that it creates carry those."""
        rules = await self._opened.users.all() if self._opened is not None and uid is not None else ()
        return {rule.holder.lower() for rule in rules if rule.uid == uid}

    async def _login(self, mount: EngineMount, name: str) -> Holder | None:
        """Returns the holder for the user or role `name` of an auth method, or None.

        That is its entity. A user of userpass or an AppRole that has none yet is a holder by itself.
        """
        assert self._opened is not None
        engine = self._opened.mounts.engine(mount)
        alias = alias_name(mount.accessor, name)
        names = set[str]()
        exists = isinstance(engine, PasswordUsers) and await engine.exists(name)
        if isinstance(engine, AppRoles):
            if (role := await engine.login_named(f"approle:{name.lower()}")) is None:
                return None
            exists = True
            alias = role.alias
            names = {role.entity} if mount.path == "auth/approle" else set()
        if entity := await self._opened.identities.by_alias(ENTITY, mount.accessor, alias):
            return await self._entity(entity.id)
        login = HolderLogin(mount, name.lower(), alias)
        return Holder(str(login), logins=[login], names=frozenset({str(login), *names})) if exists else None

    async def _of_tokens(self, name: str) -> list[Holder | None]:
        """Returns the holder of the tokens with this name, the client of this name, and this one token."""
        assert self._opened is not None
        accessors: dict[str, list[str]] = {name.lower(): [], _CLIENT + name.lower(): []}
        holders: list[Holder | None] = []
        async for _, identity in stored_tokens(self._core):
            for spelling, its_accessors in accessors.items():
                if f"name:{spelling}" in identity.marks:
                    its_accessors.append(identity.token)
            if identity.token == name:
                holders.append(Holder(name, accessors=[name]))
        has_role = await self._opened.tokens.exists(f"roles/forge-{name.lower()}")  # of `aspen forge token`
        for spelling, its_accessors in accessors.items():
            if its_accessors or (has_role and spelling == name.lower()):
                shown = spelling.removeprefix(_CLIENT)
                holders.append(Holder(shown, names=frozenset({spelling}), accessors=its_accessors))
        return holders


def _account(user: str) -> tuple[int | None, str]:
    """Returns the uid and the name of a user of this host. A number needs no account."""
    if account := find_account(user):
        return account.uid, account.name
    return (int(user), "") if user.isdecimal() and int(user) <= ID_MAX else (None, "")
