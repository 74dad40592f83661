"""The control methods `access.who`, `access.show` and `access.check`.

They decide nothing themselves: they put each credential (`credentials.py`) before each feature (`ports.py`).
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.access.core import fields
from aspenfs.access.core.identity.index import IdentityIndex
from aspenfs.access.core.identity.rows import ENTITY
from aspenfs.access.core.request import JSON
from aspenfs.access.core.router import AccessCore, clean
from aspenfs.access.service.audit.search import require_auditor
from aspenfs.access.service.rights.credentials import all_credentials, known_users
from aspenfs.access.service.rights.ports import Credential, ResourceRights
from aspenfs.control.command import Call, Command
from aspenfs.control.keepalive import with_keepalive
from aspenfs.host.accounts import find_account
from aspenfs.limits import STORE_KEY_BYTES_MAX
from aspenfs.state_machine.levels import FORMER_NAMES

POLICY_PATH: Final = "sys/access"
_TOPS: Final = ("secrets", "kv", "forge", "topics", "exports")


class RightsMethods:
    """`features` makes the features' answers. `admits_users`: the mount lets other users in."""

    def __init__(
        self,
        core: AccessCore,
        features: Callable[[], Sequence[ResourceRights]],
        hosts: Callable[[], Mapping[int, str]],
        *,
        admits_users: bool,
    ) -> None:
        self._core, self._features, self._hosts, self._admits_users = core, features, hosts, admits_users

    def commands(self) -> dict[str, Command]:
        methods = {"access.who": self._who, "access.show": self._show, "access.check": self._check}
        return {
            name: Command(with_keepalive(one), for_users=with_keepalive(one)) for name, one in methods.items()
        }

    async def _admit(self, call: Call) -> list[str]:
        """Raises unless the caller may ask. Returns the notes on what the answer leaves out."""
        core, notes = self._core, []
        await core.store.barrier()
        if core.seal.is_open or call.uid not in (0, core.owner):
            await require_auditor(core, call, POLICY_PATH)
        elif core.seal.config is not None:
            notes.append("this node is sealed, so tokens, logins, SSH keys and policies are left out")
        if not self._admits_users:
            notes.append("this mount lacks allow_other, so other local users cannot use their rights here")
        if not core.store.alone and core.store.level < FORMER_NAMES:
            notes.append("members with release 0.3.0 or older apply deny and disabled to fewer requests")
        return notes

    def _scope(self, path: str) -> list[str]:
        """Returns the notes on what an answer about `path` leaves out."""
        if path.startswith("secrets/") and path.endswith("/*"):
            return ["this is for a new secret in that folder: single secrets can have other rules"]
        if path.startswith(("kv/", "forge/", "topics/")) and len(self._hosts()) > 1:
            return [f"local users are shown for {self._core.host()} only: ask the other members for theirs"]
        return []

    async def _credentials(self, users: Iterable[str]) -> list[Credential]:
        return await all_credentials(self._core, list(self._hosts().values()), users)

    async def _held(self, name: str) -> list[Credential]:
        """Returns the credentials of an entity, a local user, a role or a client, or one token."""
        account, index = find_account(name), IdentityIndex(self._core.store)
        entity = index.named(ENTITY, name) or (name if index.name_of(name) else "")
        users = [name, index.account_of(entity) or index.name_of(entity).lower()]
        users += (
            one.removeprefix("user/") for one in index.below("former") if entity and one.startswith("user/")
        )
        everything = await self._credentials(users)
        if own := next((one for one in everything if one.user and not entity), None):
            entity = own.subject.identity.person.id  # the local user's
        uid = account.uid if account else int(name) if name.isdecimal() else -1
        if entity:
            return [one for one in everything if one.subject.identity.person.id == entity]
        held = [
            one
            for one in everything
            if one.holder.lower() in (name.lower(), f"token-client-{name}")
            or name == (known := one.subject.identity).token
            or uid == (one.user.uid if one.user else known.uid)
        ]
        if not held:
            raise errors.NotFound(
                f"nobody is called {name!r}: give an entity, a local user, a client, "
                "a role such as approle:ci, or a token's accessor"
            )
        return held

    async def _rows(self, credentials: Sequence[Credential], path: str) -> list[dict[str, Any]]:
        rows, features = list[dict[str, Any]](), self._features()
        for credential in credentials:
            await trio.lowlevel.checkpoint()
            for feature in features:
                rows += (
                    {
                        "name": credential.holder,
                        "kind": credential.kind,
                        "credential": credential.label,
                        "path": path,
                        "action": action,
                        "way": way,
                        "allowed": decision.is_allowed,
                        "rule": decision.rule,
                    }
                    for action, way, decision in await feature.verdicts(credential, path)
                )
        return rows

    async def _who(self, call: Call) -> JSON:
        notes, path, rights = await self._admit(call), _path(call), list[JSON]()
        users = (await known_users(self._core)).union(*(one.users(path) for one in self._features()))
        for credential in await self._credentials(users):
            rights += (row for row in await self._rows([credential], path) if row["allowed"])
        return {"path": path, "rights": rights, "notes": notes + self._scope(path)}

    async def _check(self, call: Call) -> JSON:
        notes, path, action = await self._admit(call), _path(call), _text(call, "action")
        rows = await self._rows(await self._held(_text(call, "name")), path)
        asked = [row for row in rows if row["action"] == action]
        if rows and not asked:
            notes.append(
                f"the actions to check here are {', '.join(sorted({row['action'] for row in rows}))}"
            )
        return {
            "path": path,
            "allowed": any(row["allowed"] for row in asked),
            "decisions": asked,
            "notes": notes + self._scope(path),
        }

    async def _show(self, call: Call) -> JSON:
        notes, name, index = await self._admit(call), _text(call, "name"), IdentityIndex(self._core.store)
        held, rights = await self._held(name), list[JSON]()
        for path in [path for feature in self._features() for path in await feature.paths()]:
            with suppress(errors.NotFound, errors.Stale):  # deleted meanwhile
                rights += (row for row in await self._rows(held, path) if row["allowed"])
        entity = index.named(ENTITY, name) or (held[0].subject.identity.person.id if held else name)
        accounts = (find_account(str(one.user.uid)) for one in held if one.user)
        local = {group for account in accounts if account for group in account.groups}
        return {
            "name": index.name_of(entity) or name,
            "id": entity or None,
            "disabled": index.is_disabled(entity),
            "groups": sorted(index.group_names(entity, local)),
            "local_groups": sorted(group for group in local if not group.isdecimal()),
            "credentials": list(map(_described, held)),
            "rights": rights,
            "notes": notes,
        }


def _described(credential: Credential) -> JSON:
    known, acl = credential.subject.identity, credential.subject.acl
    return {
        "kind": credential.kind,
        "credential": credential.label,
        "expires": fields.show_time(credential.expires_ns) if credential.expires_ns else None,
        "policies": sorted({*known.policies, *known.person.policies}),
        "rules": [
            {"path": path, "capabilities": words, "policies": policies}
            for path, words, policies in acl.listed()
        ],
    }


def _text(call: Call, name: str) -> str:
    if not 0 < len(text := fields.text(call.params, name)) <= STORE_KEY_BYTES_MAX // 3 or "\0" in text:
        raise errors.InvalidArgument(f"{name}: it is empty or too long, or has a NUL")
    return text


def _path(call: Call) -> str:
    """Returns the asked path as the mount has it. A path of Vault's API may lack "secrets/"."""
    path = _text(call, "path")
    for prefix in ("kv/", "keys/", "secrets/keys/"):
        if path.startswith(prefix) and path != prefix:
            return f"kv/{path.removeprefix(prefix)}"  # all its slashes belong to the key
    if path.endswith("/") and path.lstrip("/").partition("/")[0] not in _TOPS[1:]:
        path += "*"  # a folder of secrets, as `aspen secrets allow` takes it
    top, _, below = (path := clean(path)).partition("/")
    if top == "files":
        raise errors.InvalidArgument(
            "modes decide in files/: see `namei -l`, `getfacl` and `aspen export list`"
        )
    if not below:
        raise errors.InvalidArgument(
            "name one resource: secret/app/db, kv/KEY, forge/NAME, topics/NAME or exports/NAME"
        )
    return path if top in _TOPS else f"secrets/{path}"
