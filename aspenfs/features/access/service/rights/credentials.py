"""Lists the credentials of a cluster, each resolved to its subject by the code that resolves real callers."""

from collections.abc import AsyncIterator, Callable, Iterable, Sequence, Set
from contextlib import suppress
from typing import Final, Literal, NamedTuple

import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.labels import OTHER_USERS
from aspenfs.features.access.core.identity.names import ENTITY, GROUP
from aspenfs.features.access.core.identity.rows import IdentitySubject
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.logins.users import ID_MAX
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation, SecretsRequest
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.core.tokens.token_rows import SPENT, Token
from aspenfs.features.access.service.holders import SHARED_ROLES, ScannedTokens, stored_tokens
from aspenfs.features.access.service.rights.ports import Credential
from aspenfs.host.accounts import find_account, getpwall
from aspenfs.host.local_user import LocalUser

_ROLES: Final = {"approle": "role", "userpass": "users", **SHARED_ROLES}


class StoredCredential(NamedTuple):
    """A `Credential` before its policies are merged, which takes longer than finding it."""

    holder: str
    kind: Literal["token", "login", "ssh-key"]
    label: str
    identity: CallerIdentity
    expires_ns: int = 0


async def known_users(core: AccessCore) -> set[str]:
    """Returns the users that this host lists, and the uids and @gids that entities and rules name."""
    index = IdentityIndex(core.store)
    listed = await trio.to_thread.run_sync(getpwall)
    users = {str(uid) for uid in (core.owner, ID_MAX, *(entry.pw_uid for entry in listed))}
    for id_ in index.below(ENTITY):
        await trio.lowlevel.checkpoint()
        users.add(index.account_of(id_) or index.name_of(id_).lower())
    for rule in await core.opened().users.all() if core.seal.is_open else ():
        users.add(f"@{rule.gid}" if rule.uid is None else str(rule.uid))
    return users


async def all_credentials(
    core: AccessCore,
    hosts: Sequence[str],
    users: Iterable[str],
    scanned: ScannedTokens | None = None,
    is_wanted: Callable[[str, CallerIdentity], bool] = lambda holder, identity: True,
) -> AsyncIterator[Credential]:
    """Yields the wanted credentials of the cluster; on a sealed node only those of its local users.

    `hosts` are the members' names, and `users` are the names, uids or @gids of the local users to include.
    Each credential has its merged policies, which are large, so a caller should keep only those it needs.
    """
    anonymous = Credential("anonymous", "anonymous", "no credential", core.stranger(""))
    for credential in [*await user_credentials(core, {core.host(), *hosts}, users), anonymous]:
        if is_wanted(credential.holder, credential.subject.identity):
            yield credential
    if not core.seal.is_open:
        return
    async for holder, kind, label, identity, expires_ns in stored_credentials(core, scanned):
        if is_wanted(holder, identity):
            yield Credential(holder, kind, label, await core.subject_of(identity), None, expires_ns)


async def stored_credentials(
    core: AccessCore, scanned: ScannedTokens | None = None
) -> AsyncIterator[StoredCredential]:
    """Yields the SSH keys, the logins and the tokens. Raises Sealed."""
    opened = core.opened()
    entities = list[IdentitySubject]()
    for id_ in IdentityIndex(core.store).below(ENTITY):
        await trio.lowlevel.checkpoint()
        if entity := await opened.people.rows.get(ENTITY, id_):
            entities.append(entity)
            for key in entity.ssh_keys:
                person = await opened.people.of_key(key.fingerprint)
                known = CallerIdentity(name=key.fingerprint, entity=person.name, person=person)
                label = f"SSH key {key.fingerprint} ({key.title})"
                yield StoredCredential(entity.name, "ssh-key", label, known)
    for mount in list((await opened.mounts.table()).values()):
        if mount.type in _ROLES:
            async for credential in _of_logins(core, mount, entities):
                yield credential
    async for stored, known in stored_tokens(core, scanned):
        token = stored.token
        if names.INTERNAL_POLICY not in token.policies and token.uses != SPENT:
            yield _of_token(token, known, token_label(token), token.display_name)


def token_label(token: Token) -> str:
    return f"token {token.accessor} ({(token.meta or {}).get('name', token.display_name)})"


async def provider_groups(core: AccessCore) -> list[tuple[Credential, set[str]]]:
    """Returns a stand-in for the members of each group of a provider, with the @names of its groups."""
    opened = core.opened()
    index = IdentityIndex(core.store)
    stand_ins = []
    for mount in list((await opened.mounts.table()).values()):
        for key in index.below("group-alias", mount.accessor) if mount.type in _ROLES else ():
            id_ = index.one("group-alias", mount.accessor, key)
            groups = await opened.identities.with_parents([id_])
            if id_ in groups and (alias := groups[id_].alias_in(mount.accessor)):
                label = f"{mount.path.removeprefix('auth/')}:{alias.name}"
                member = await group_member(core, id_, groups[id_].listed_name, label)
                stand_ins.append((member, {group.listed_name for group in groups.values()}))
    return stand_ins


async def future_logins(core: AccessCore, in_use: Set[str]) -> AsyncIterator[Credential]:
    """Yields a stand-in for each group or person with a share whose policy no credential has `in_use`.

    Without it, no report would show such a share until somebody can use it. Raises Sealed.
    """
    opened = core.opened()
    rows = opened.identities
    for kind in (GROUP, ENTITY):
        for id_ in rows.index.below(kind):
            await trio.lowlevel.checkpoint()
            holder = await rows.get(kind, id_)
            if holder is None or all(policy in in_use for policy in holder.grants):
                continue
            if kind == GROUP:
                yield await group_member(core, id_, holder.listed_name, "a member's future login")
            elif not holder.aliases:
                known = CallerIdentity(name="", person=await opened.people.named(holder.name))
                yield Credential(holder.name, "login", "a future login", await core.subject_of(known))


async def group_member(core: AccessCore, id_: str, name: str, label: str) -> Credential:
    """Returns a login that has nothing but the membership in a group. Raises Sealed."""
    person = await core.opened().people.in_groups([id_])
    subject = await core.subject_of(CallerIdentity(name="", policies=["default"], person=person))
    return Credential(name, "login", label, subject)


def _of_token(token: Token, known: CallerIdentity, label: str, unnamed: str) -> StoredCredential:
    is_inherited = known.entity == "root" and "root" not in known.policies  # root made it for somebody
    entity_name = "" if is_inherited else known.entity
    if token.cidrs:
        label += f" from {', '.join(token.cidrs)}"
    holder = known.person.name or entity_name or unnamed
    return StoredCredential(holder, "token" if token.accessor else "login", label, known, token.expires_ns)


async def _of_logins(
    core: AccessCore, mount: EngineMount, entities: Sequence[IdentitySubject]
) -> AsyncIterator[StoredCredential]:
    """Yields the tokens that logins at an auth method would get."""
    engine = core.opened().mounts.engine(mount)
    folder = _ROLES[mount.type]
    is_shared = mount.type in SHARED_ROLES
    # The ids of the entities that have logged in here: by their last role if many share one, else by alias.
    by_role: dict[str, list[str]] = {}
    for entity in entities:
        if alias := entity.alias_in(mount.accessor):
            last = alias.metadata.get("role" if folder == "role" else "cert_name", "")
            by_role.setdefault(last if is_shared else alias.name, []).append(entity.id)

    async def ask(operation: SecretsOperation, path: str) -> JSON:
        await trio.lowlevel.checkpoint()
        with suppress(errors.NotFound):
            return (await engine.handle(SecretsRequest(operation, path))).data or {}
        return {}

    async def login(path: str, role: JSON, entity: str, unnamed: str, name: str = "") -> StoredCredential:
        await trio.lowlevel.checkpoint()  # thousands may share one role
        token = Token(
            accessor="",
            policies=names.policies(
                role.get("token_policies", ()), default=not role.get("token_no_default_policy")
            ),
            path=mount.path,
            created_ns=core.clock.time_ns(),
            named_ns=core.clock.time_ns(),
            entity=name,
            identity=entity,
            cidrs=role.get("token_bound_cidrs") or (),
        )
        known = await core.opened().tokens.identity_of(token)
        return _of_token(token, known, f"login {mount.path}/{path}", unnamed)

    for name in (await ask(SecretsOperation.LIST, folder)).get("keys", ()):
        path = f"{folder}/{name}"
        alias_name = name
        role_entity = ""
        role = await ask(SecretsOperation.READ, path)
        if mount.type == "approle":
            alias_name = (await ask(SecretsOperation.READ, f"{path}/role-id")).get("role_id")
            role_entity = f"approle:{name}"
        ids = by_role.pop(alias_name, [])
        if is_shared or not ids:
            ids = [*ids, ""]  # somebody who has no entity yet can log in with this role
        for id_ in ids:
            yield await login(path, role, id_, f"{mount.path.removeprefix('auth/')}:{name}", role_entity)
    if is_shared:
        for ids in by_role.values():  # the entities whose role is not known
            for id_ in ids:
                yield await login("", {}, id_, "")


async def user_credentials(core: AccessCore, hosts: Set[str], named: Iterable[str]) -> list[Credential]:
    """Returns a credential for each local user and each set of policies that it has on `hosts`."""
    is_open = core.seal.is_open
    credentials = list[Credential]()
    for user, name in (await trio.to_thread.run_sync(_local_users, set(named))).items():
        await trio.lowlevel.checkpoint()
        label = _user_label(user)
        subjects = {}
        for host in sorted(hosts):
            if is_open:
                subjects[host] = await core.user_subject(user.uid, user.gid, host)
            else:
                subjects[host] = core.local.subject(user.uid, user.gid)
        alike: dict[tuple[str, ...], list[str]] = {}  # the hosts, by the name and policies that it has there
        for host, subject in subjects.items():
            alike.setdefault((subject.identity.entity, *subject.identity.policies), []).append(host)
        for its_hosts in alike.values():
            subject = subjects[its_hosts[0]]
            where = f" on {', '.join(its_hosts)}" if len(alike) > 1 else ""
            holder = subject.identity.person.name or name
            credentials.append(
                Credential(holder, "user", label + where, subject, user if core.host() in its_hosts else None)
            )
    return credentials


def _user_label(user: LocalUser) -> str:
    if user.uid != ID_MAX:
        return f"uid {user.uid}"
    return "its uid" if user.gid == ID_MAX else f"gid {user.gid}"


def _local_users(wanted: set[str]) -> dict[LocalUser, str]:
    """Returns the ids and names of users of this host. It may wait for a directory service.

    ID_MAX stands for a uid or gid that no rule names. A uid without an account has the gid of its number.
    """
    users = {}
    for name in sorted(wanted):
        if account := find_account(name):
            gids = (int(group) for group in account.groups if group.isdecimal())
            users[LocalUser.of(account.uid, *gids)] = account.name
        elif name.isdecimal() and int(name) <= ID_MAX:
            users[LocalUser.of(int(name), int(name))] = OTHER_USERS if int(name) == ID_MAX else name
        elif name.startswith("@") and name[1:].isdecimal() and int(name[1:]) < ID_MAX:
            users[LocalUser.of(ID_MAX, int(name[1:]))] = name
    return users
