"""The control methods `access.who`, `access.show` and `access.check`.

They decide nothing themselves: each feature (`ports.py`) judges each credential (`credentials.py`).
Only a member knows its own users and groups, so `access.who` sends this request to the others:

    access.users   the path   ->   [the allowed rows of its local users, notes]
    access.folder_users   the same for a folder

    access.who, access.show, access.check
        params  path; name; name, action, path
        items   nil each second
        result  what the commands print with `--json`
"""

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.identity.index import IdentityIndex, generated_name
from aspenfs.features.access.core.identity.labels import OTHER_USERS, bare_name
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.logins.account_names import AccountName
from aspenfs.features.access.core.policies.folders import as_typed
from aspenfs.features.access.core.request import JSON, CallerIdentity
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service import inventory
from aspenfs.features.access.service.holders import (
    Holder,
    Resolved,
    ScannedTokens,
    names_for,
    resolve,
    stored_tokens,
    unknown_name,
)
from aspenfs.features.access.service.inquiry import Inquiry, Report, require_auditor
from aspenfs.features.access.service.rights.credentials import (
    all_credentials,
    future_logins,
    group_member,
    known_users,
    provider_groups,
    user_credentials,
)
from aspenfs.features.access.service.rights.folders import is_folder, rights_in
from aspenfs.features.access.service.rights.open_ports import open_ports
from aspenfs.features.access.service.rights.paths import resource_at
from aspenfs.features.access.service.rights.ports import ActionVerdict, Credential, ResourceRights
from aspenfs.host.accounts import find_account
from aspenfs.limits import STORE_KEY_BYTES_MAX
from aspenfs.seams import PeerRequests

POLICY_PATH: Final = "sys/access"
CLOSED_MOUNT: Final = (
    "other local users cannot use their rights here, since only its owner may enter this mount"
)
_USERS: Final = "access.users"
_FOLDER_USERS: Final = "access.folder_users"
_INVENTORY_MAX: Final = 1_000  # in one answer; a service may have requested far more certificates
_ANSWER_S: Final = 20.0  # a member may have to ask a directory service

_UserRights = tuple[list[dict[str, Any]], list[str]]  # rows and notes


class RightsMethods:
    """Answers `aspen access`.

    `features` returns the judges of all features. `admits_users` is whether the mount lets other users in.
    """

    def __init__(
        self,
        core: AccessCore,
        features: Callable[[], Sequence[ResourceRights]],
        hosts: Callable[[], Mapping[int, str]],
        *,
        admits_users: bool,
        mountpoint: Callable[[], str],
        peers: PeerRequests | None,
    ) -> None:
        self._core = core
        self._features = features
        self._hosts = hosts
        self._admits_users = admits_users
        self._mountpoint = mountpoint
        self._peers = peers
        if peers is not None:
            peers.handle(_USERS, self._answer_member)
            peers.handle(_FOLDER_USERS, self._answer_member)

    def reports(self) -> dict[str, Report]:
        return {"access.who": self._who, "access.show": self._show, "access.check": self._check}

    async def _admit(self, call: Inquiry) -> list[str]:
        """Raises unless the caller may ask. Returns the notes on what the answer leaves out."""
        core = self._core
        notes = []
        await core.store.barrier()
        if core.seal.is_open or not call.is_operator:
            require_auditor(await call.rights(), POLICY_PATH)
        elif core.seal.config is not None:
            notes.append("this node is sealed, so tokens, logins, SSH keys and policies are left out")
        if not self._admits_users:
            notes.append(CLOSED_MOUNT)
        if core.seal.is_open and core.opened().tokens.rows.may_have_batch_tokens:
            notes.append("batch tokens are not stored, so they are left out")
        return notes

    def _scope(self, path: str, *, is_local: bool = True) -> list[str]:
        """Returns the notes on what an answer about `path` leaves out."""
        notes = open_ports(self._core.store) if path.startswith("kv/") else []
        notes += (note for feature in self._features() for note in feature.notes(path))
        if path.startswith("kv/") and is_folder(path):
            notes.append("single keys in that directory can have other owners and modes")
        if is_local and path.startswith(("kv/", "forge/", "topics/")) and len(self._hosts()) > 1:
            notes.append(
                f"local users are shown for {self._core.host()} only: ask the other members for theirs"
            )
        return notes

    async def _held(
        self, name: str, scanned: ScannedTokens | None = None
    ) -> tuple[Holder, list[Credential], list[str]]:
        """Returns whom a name denotes, with the credentials and with notes. Raises NotFound.

        It resolves the name, lists all credentials with those of the local users that could be the holder,
        and keeps the holder's. A group of identity/ gets a credential that stands for any member. The notes
        name the limits of the answer. `scanned` are the stored tokens, if the caller has read them already.
        """
        resolved = await resolve(self._core, name)
        holder, notes, _ = resolved or Resolved(Holder(name, names=frozenset({name.lower()})), [])
        if holder.is_deleted:
            raise errors.NotFound(
                f"{name} was deleted, and has no rights: use `aspen audit search` to find its audit records"
            )
        marks = holder.marks

        def is_held(its_holder: str, identity: CallerIdentity) -> bool:
            has_mark = not marks.isdisjoint(identity.marks)
            # Without an entity, a name also stands for the rows that have it, such as those of a shared role.
            has_name = not holder.ids and its_holder.lower() in holder.names
            return has_mark or has_name

        hosts = list(self._hosts().values())
        users = self._possible_users(name, holder)
        held = [
            credential async for credential in all_credentials(self._core, hosts, users, scanned, is_held)
        ]
        if self._has_mere_namesake(name, holder):
            held = [credential for credential in held if not _is_of_unlinked_account(credential)]
            notes.append(
                f"the Unix account {holder.account} is not linked to {name}, so its rights are left out: "
                f"`aspen access show unix:{holder.account}` includes them"
            )
        if holder.group and self._core.seal.is_open:
            held.append(await group_member(self._core, holder.group, holder.name, holder.name))
            notes.append(f"only the rights that policies give to every member of {holder.name} are shown")
        if not held and not resolved:
            raise unknown_name(self._core, name)
        notes += await self._notes_on_accounts(holder)
        return holder, held, notes

    def _has_mere_namesake(self, name: str, holder: Holder) -> bool:
        """Whether `name` is a login, such as userpass:ann, whose holder has an unlinked Unix account."""
        is_login = bare_name(name).lower() in (str(login).lower() for login in holder.logins)
        if not is_login or not holder.ids or holder.uid is None:
            return False
        return not IdentityIndex(self._core.store).account_of(holder.ids[0])

    def _possible_users(self, name: str, holder: Holder) -> list[str]:
        """Returns the names and uids of the local users that could be the holder."""
        users = [name, holder.account]
        if holder.uid is not None:
            users.append(str(holder.uid))
        # A renamed entity can have kept the local user of its former name (`identity/former_names.py`).
        former_names = IdentityIndex(self._core.store).below("former")
        if holder.ids:
            users += (former.removeprefix("user/") for former in former_names if former.startswith("user/"))
        return users

    async def _notes_on_accounts(self, holder: Holder) -> list[str]:
        """Returns the notes on a holder's accounts at providers and on hosts, which limit the answer."""
        notes = [
            f"the groups of {login} are those of its last login, and the provider may have changed them"
            for login in holder.logins
            if login.mount.type in ("jwt", "oidc")
        ]
        if holder.uid is not None and not find_account(str(holder.uid)):
            notes.append(f"uid {holder.uid} has no account here, and is judged with the gid of that number")
        elif holder.uid and not holder.account.isdecimal():
            # On another member, this name may have another uid, or this uid another name.
            user = AccountName(is_group=False, name=holder.account, number=holder.uid)
            by_host = await self._core.node.ask_members([user])
            for host, answers in sorted(by_host.items()):
                if answers and (mismatch := user.mismatch(answers[0])):
                    notes.append(
                        f"on {host}, {mismatch}, so this answer is not about {user.name} there: ask on {host}"
                    )
        return notes

    async def _unlisted(self, path: str) -> list[str]:
        """Returns notes on callers who may reach `path` but cannot be listed, such as a provider's users."""
        if not self._core.seal.is_open:
            return []
        notes = []
        named = self._named(path)
        for member, groups in await provider_groups(self._core):
            if groups & named or await self._allowed(member, path):
                notes.append(
                    f"everybody in the provider's group {member.label} gets the rights of {member.holder} "
                    "here, and is listed only after a login"
                )
        if path.startswith("forge/") and any(
            mount.type == "ssh" for mount in self._core.opened().mounts.known
        ):
            notes.append(
                "SSH certificates are not stored: each has the rights that an SSH key of its entity has"
            )
        return notes

    async def _rows(self, credentials: Sequence[Credential], path: str) -> list[dict[str, Any]]:
        """Returns a row for each credential and each action at `path`, allowed or not."""
        rows = list[dict[str, Any]]()
        features = self._features()
        for credential in credentials:
            await trio.lowlevel.checkpoint()
            for feature in features:
                rows += (
                    _row(credential, path, verdict) for verdict in await feature.verdicts(credential, path)
                )
        return rows

    async def _path(self, call: Inquiry) -> tuple[str, list[str]]:
        """Returns the resource that a request names, and notes. A folder needs no final slash."""
        typed = _text(call, "path")
        if "/" not in typed and self._core.seal.is_open:
            mounted = await self._core.opened().mounts.find(typed)
            if mounted and mounted[0].type == "kv":  # the bare name of a KV mount means its top folder
                typed += "/"
        path = resource_at(typed, self._mountpoint())
        for feature in () if is_folder(path) else self._features():
            folder = await feature.folder_at(path)
            if folder and folder.has_value:
                return path, [f"this leaves out the folder {as_typed(folder.path)}, which has the same name"]
            if folder:
                return folder.path, []
        return path, []

    @property
    def _is_sealed(self) -> bool:
        return self._core.seal.config is not None and not self._core.seal.is_open

    async def _who(self, call: Inquiry) -> JSON:
        """Answers `access.who`: the rights of each member's local users, then of all other credentials."""
        notes = await self._admit(call)
        path, path_notes = await self._path(call)
        notes += path_notes
        core = self._core
        kind = _FOLDER_USERS if is_folder(path) else _USERS
        by_host = {core.host(): await self._user_rights(path, core.host())}
        failed: dict[str, str] = {}

        async def ask(node: int, host: str) -> None:
            assert self._peers is not None
            try:
                by_host[host] = await self._peers.request(node, kind, path, timeout_s=_ANSWER_S)
            except errors.AspenError as error:
                failed[host] = str(error) or type(error).__name__

        # A sealed node has not checked the caller's policies, so it must not show those that others can read.
        if core.members is not None and not self._is_sealed:
            async with trio.open_nursery() as nursery:
                for member in core.members.names().items():
                    nursery.start_soon(ask, *member)
        for host, cause in failed.items():
            # This node answers in place of that member, as far as the policies tell.
            note = f"local users of {host} may be missing ({cause})"
            if named := self._named(path):
                note += f"; {path} names {', '.join(sorted(named))}"
            rows, _ = await self._user_rights(path, host)
            by_host[host] = rows, [note]
        rights, more = _merged(by_host)
        in_use = set[str]()  # the policies of the people who have a credential
        async for credential in all_credentials(core, list(self._hosts().values()), ()):
            rights += await self._allowed(credential, path)
            person = credential.subject.identity.person
            if not person.is_disabled:
                in_use.update(person.policies)
        if core.seal.is_open and path.startswith(("secrets/", "exports/")):
            async for credential in future_logins(core, in_use):
                rights += await self._allowed(credential, path)
        index = IdentityIndex(core.store)
        generated = {row["name"] for row in rights if row["name"].startswith(generated_name(ENTITY, ""))}
        return {
            "path": path,
            "rights": rights,
            **await self._names(call, [(name, index.named(ENTITY, name)) for name in generated]),
            "notes": notes + more + await self._unlisted(path) + self._scope(path, is_local=self._is_sealed),
        }

    async def _names(self, call: Inquiry, entities: Iterable[tuple[str, str]]) -> JSON:
        viewer = await call.rights() if self._core.seal.is_open else None
        return await names_for(self._core, viewer, entities)

    async def _allowed(self, credential: Credential, path: str) -> list[dict[str, Any]]:
        """Returns a credential's rights. In a folder each has its own `path`, and exceptions in `except`."""
        await trio.lowlevel.checkpoint()
        if not is_folder(path):
            return [
                _row(credential, path, verdict)
                for feature in self._features()
                for verdict in await feature.verdicts(credential, path)
                if verdict.decision.is_allowed  # naming the rule of each refusal takes time
            ]
        return [
            _row(credential, right.path, right.verdict) | {"except": right.exceptions}
            for feature in self._features()
            for right in rights_in(await feature.contents(credential, path))
        ]

    def _named(self, path: str) -> set[str]:
        """Returns the users and @groups that the resource's own rules name."""
        return {name for feature in self._features() for name in feature.users(path)}

    async def _answer_member(self, sender: Any, path: Any) -> _UserRights:
        await self._core.store.barrier()
        if self._is_sealed and not path.startswith(("forge/", "topics/")):
            raise errors.Sealed("the member is sealed")
        return await self._user_rights(path, self._core.host())

    async def _user_rights(self, path: str, host: str) -> _UserRights:
        """Returns the rights of the users of a host; for another host, only those that policies give.

        OTHER_USERS stands for each account that nothing names, and that has the same rights.
        """
        named = self._named(path)
        rights = list[dict[str, Any]]()
        excepted = []
        users = await user_credentials(self._core, {host}, await known_users(self._core) | named)
        anybody = next(user for user in users if user.holder == OTHER_USERS)
        common = _reasons(await self._allowed(anybody, path))
        for user in users:
            identity = user.subject.identity
            rows = await self._allowed(user, path)
            is_named = {user.holder, str(identity.uid)} & {OTHER_USERS, *named}
            # A user gets rows of its own if its rights differ from anybody's, or if it has an entity or is
            # named. The others are covered by the rows of OTHER_USERS.
            if _reasons(rows) != common or identity.person.id or is_named:
                rights += rows
            if common and not rows:  # it lacks what anybody else has
                excepted.append(user.holder)
        if not excepted:
            return rights, []
        return rights, [f"{OTHER_USERS} on {host or 'this host'} excludes {', '.join(excepted)}"]

    async def _check(self, call: Inquiry) -> JSON:
        """Answers `access.check`: the decision on one action at one path, for each credential of a holder."""
        notes = await self._admit(call)
        path, path_notes = await self._path(call)
        notes += path_notes
        action = _text(call, "action")
        _, held, holder_notes = await self._held(_text(call, "name"))
        rows = await self._rows(held, path)
        decisions = [row for row in rows if row["action"] == action]
        if rows and not decisions:
            notes.append(
                f"the valid actions for this path are {', '.join(sorted({row['action'] for row in rows}))}"
            )
        inside = []
        if is_folder(path):
            notes.append("the decision is for a new name in that folder")
            inside = [row for credential in held for row in await self._allowed(credential, path)]
        return {
            "path": path,
            "inside": [row for row in inside if row["action"] == action],
            "allowed": any(row["allowed"] for row in decisions),
            "decisions": decisions,
            "notes": notes + holder_notes + self._scope(path),
        }

    async def _show(self, call: Inquiry) -> JSON:
        """Answers `access.show`: a holder's groups, credentials and rights.

        It tries each of the holder's credentials at each path that a feature lists, and keeps the allowed
        actions. The inventory also has the credentials that the holder has made for others. It is empty on a
        sealed node, and for a name that stands for many.
        """
        notes = await self._admit(call)
        name = _text(call, "name")
        index = IdentityIndex(self._core.store)
        scanned = [pair async for pair in stored_tokens(self._core)] if self._core.seal.is_open else None
        holder, held, holder_notes = await self._held(name, scanned)
        rights = await self._rights_at_all_paths(held)
        entity = _entity_of(holder, held)
        local_groups = _local_groups(held)
        inventoried = []
        if self._core.seal.is_open and not holder.many:
            inventoried = await inventory.held_by(self._core, holder, scanned=scanned)
        # What the holder has made for others comes last, so `_INVENTORY_MAX` cuts it off first.
        inventoried.sort(key=lambda entry: entry.relation == "made")
        if len(inventoried) > _INVENTORY_MAX:
            holder_notes.append(
                f"this list is partial: the preview of a revocation lists all {len(inventoried)} credentials"
            )
        return {
            "name": index.name_of(entity) or name,
            "id": entity or None,
            **await self._names(call, [(index.name_of(entity), entity)]),
            "disabled": index.is_disabled(entity),
            "groups": sorted(index.group_names(entity, local_groups)),
            "local_groups": sorted(group for group in local_groups if not group.isdecimal()),
            "credentials": list(map(_described, held)),
            "inventory": [inventory.described(self._core, entry) for entry in inventoried[:_INVENTORY_MAX]],
            "rights": rights,
            "notes": notes + holder_notes,
        }

    async def _rights_at_all_paths(self, held: Sequence[Credential]) -> list[JSON]:
        paths = [path for feature in self._features() for path in await feature.paths()]
        rights: list[JSON] = []
        for path in paths:
            with suppress(errors.NotFound, errors.Stale):  # deleted meanwhile
                rights += (row for row in await self._rows(held, path) if row["allowed"])
        return rights


def _is_of_unlinked_account(credential: Credential) -> bool:
    """Whether a credential is a local user whom no alias ties to an entity."""
    identity = credential.subject.identity
    return identity.uid is not None and not identity.person.is_linked


def _entity_of(holder: Holder, held: Sequence[Credential]) -> str:
    """Returns the id of a holder's entity, or else that of its first credential. A name for many has none."""
    if holder.many:
        return ""
    if holder.ids:
        return holder.ids[0]
    return held[0].subject.identity.person.id if held else ""


def _local_groups(held: Sequence[Credential]) -> set[str]:
    """Returns the names and gids of the groups that the local users among `held` have on this host."""
    groups: set[str] = set()
    for credential in held:
        if credential.user and (account := find_account(str(credential.user.uid))):
            groups.update(account.groups)
    return groups


def _row(credential: Credential, path: str, verdict: ActionVerdict) -> dict[str, Any]:
    return {
        "name": credential.holder,
        "kind": credential.kind,
        "credential": credential.label,
        "path": path,
        "action": verdict.action,
        "way": verdict.way,
        "allowed": verdict.decision.is_allowed,
        "rule": verdict.decision.rule,
    }


def _reasons(rows: Iterable[JSON]) -> set[tuple[str, ...]]:
    """Returns what rows allow and why, without whose they are, so that two users can be compared."""
    return {(row["action"], row["way"], row["rule"], *row.get("except", ())) for row in rows}


def _merged(by_host: Mapping[str, _UserRights]) -> _UserRights:
    """Lists each row once. Its credential names the hosts, unless it holds on all."""
    places: dict[str, set[str]] = {}  # the hosts by a row as JSON
    for host, (rows, _) in by_host.items():
        for row in rows:
            places.setdefault(json.dumps(row), set()).add(host)
    rights = list(map(json.loads, places))
    for row, hosts in zip(rights, places.values(), strict=True):
        row["credential"] += f" on {', '.join(sorted(hosts))}" if len(hosts) < len(by_host) else ""
    return rights, [note for host in sorted(by_host) for note in by_host[host][1]]


def _described(credential: Credential) -> JSON:
    identity = credential.subject.identity
    acl = credential.subject.acl
    return {
        "kind": credential.kind,
        "credential": credential.label,
        "expires": fields.show_time(credential.expires_ns) if credential.expires_ns else None,
        "policies": sorted({*identity.policies, *identity.person.policies}),
        "rules": [
            {"path": path, "capabilities": words, "policies": policies, "additive": is_additive}
            for is_additive, listed in ((False, acl.listed()), (True, acl.listed_additions()))
            for path, words, policies in listed
        ],
    }


def _text(call: Inquiry, name: str) -> str:
    if not 0 < len(text := fields.text(call.params, name)) <= STORE_KEY_BYTES_MAX // 3 or "\0" in text:
        raise errors.InvalidArgument(
            f"{name}: must be 1 to {STORE_KEY_BYTES_MAX // 3} characters long, without NUL"
        )
    return text
