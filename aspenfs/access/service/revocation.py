"""The control methods behind `aspen identity`: they resolve a name, and end its holder's credentials.

identity.resolve
    params  name; with_tokens; to_grant, which refuses a name that is not `Resolved.is_exact`
    result  {name, id, is_deleted, uid, account, alias, namesake, tokens, notes}. Without an entity, one
            with the `alias` ACCESSOR:NAME, or else with the name `namesake`, would be the holder's
identity.revoke
    params  name
    items   each credential that has ended, in words; nil each second
    result  {name, left: what it cannot end, failed: what it has failed to end, notes}
"""

import shlex
from collections.abc import Mapping, Set
from contextlib import suppress
from typing import Any, Final, Protocol, runtime_checkable

from aspenfs import errors
from aspenfs.access.core import fields
from aspenfs.access.core.audit.acts import ADMIN, by_process, recorded
from aspenfs.access.core.decision import Act
from aspenfs.access.core.identity.index import UNIX
from aspenfs.access.core.logins.approle import AppRoles
from aspenfs.access.core.logins.userpass import PasswordUsers
from aspenfs.access.core.request import JSON, SecretsOperation
from aspenfs.access.core.router import AccessCore, CallerCredentials
from aspenfs.access.core.tokens.token_rows import StoredToken
from aspenfs.access.service.holders import (
    Holder,
    HolderLogin,
    Resolved,
    known_as,
    resolve,
    stored_tokens,
    unknown_name,
)
from aspenfs.access.service.rights.credentials import token_label
from aspenfs.control.command import Call, Command
from aspenfs.control.keepalive import with_keepalive
from aspenfs.state_machine.levels import REVOKED_HOLDERS

_PASSES_MAX: Final = 10  # a credential can make another before it ends, so the last pass must find none
_UNNAMED: Final = frozenset({"root", "token"})  # the names of tokens that have no holder of their own


@runtime_checkable
class CertificateAuthority(Protocol):
    async def requested_by(self, marks: Set[str]) -> list[str]: ...
    async def issuer_certificates(self) -> list[Any]: ...


def identity_commands(core: AccessCore) -> Mapping[str, Command]:
    async def resolved(call: Call, path: str) -> Resolved:
        """Resolves `name` for a caller whose policies allow writing to `path`."""
        by, update = CallerCredentials(uid=call.uid, gid=call.gid, pid=call.pid), SecretsOperation.UPDATE
        await core.permit(by, update, path, lambda who: who.may(update, path))
        if (found := await resolve(core, name := fields.text(call.params, "name"))) is None:
            raise unknown_name(core, name)
        if found.holder.many:
            raise errors.NotFound(f"{name} stands for {found.holder.many}: name one of them")
        return found

    async def describe(call: Call) -> JSON:
        holder, notes, is_exact = await resolved(call, "identity/lookup/entity")
        if call.params.get("to_grant") and not is_exact:
            raise errors.InvalidArgument(
                f"a right needs a present name, or a login with its method: do you mean {holder}?"
            )
        aliases = [f"{one.mount.accessor}:{one.alias}" for one in holder.logins]
        is_number = holder.account.isdecimal()
        tokens = await _tokens(core, holder) if call.params.get("with_tokens") else []
        return {
            "name": holder.name,
            "id": holder.ids[0] if holder.ids else "",
            "is_deleted": holder.is_deleted,
            "uid": holder.uid,
            "account": holder.account if holder.uid is not None else "",
            "alias": "" if holder.ids else f"{UNIX}:{holder.uid}" if is_number else "".join(aliases),
            "namesake": holder.name if holder.account or holder.name in holder.names else "",
            "tokens": [token_label(one.token) for one in tokens],
            "notes": notes,
        }

    async def revoke(call: Call) -> JSON:
        holder, notes, _ = await resolved(call, "auth/token/revoke-accessor")
        if holder.uid in (0, core.owner) or holder.names & _UNNAMED:
            raise errors.InvalidArgument(
                "root's tokens and those without a name are revoked by their accessors"
            )
        subject = by_process(core.local.subject(call.uid, call.gid), call.pid)
        with recorded(subject, "cluster", Act(ADMIN, "identity.revoke", {"name": holder.name})):
            await (revocation := _Revocation(core, call, holder)).run()
        return {"name": holder.name, "left": revocation.left, "failed": revocation.failed, "notes": notes}

    return {
        "identity.resolve": Command(with_keepalive(describe)),
        "identity.revoke": Command(with_keepalive(revoke)),
    }


async def _tokens(core: AccessCore, holder: Holder, makers: Set[str] = frozenset()) -> list[StoredToken]:
    """Returns a holder's tokens, and those that it has made for others and that are disabled with it. It adds
    those that descend, in any number of steps, from credentials that the marks `makers` have created.
    """
    return [
        one
        async for one, known in stored_tokens(core)
        if holder.has(known) or one.token.creator in holder.ids or not makers.isdisjoint(known.makers)
    ]


class _Revocation:
    """One run of `identity.revoke`. Each step can be repeated, so an interrupted run can be too."""

    def __init__(self, core: AccessCore, call: Call, holder: Holder) -> None:
        self._core, self._call, self._holder, self._opened = core, call, holder, core.opened()
        self.left: list[str] = []
        self.failed: list[str] = []
        self._ended = 0

    async def run(self) -> None:
        if not (self._holder.ids or self._holder.names):
            await self._name_the_rest_of_a_token()  # while its row exists
        for _ in range(_PASSES_MAX):
            before = self._ended
            await self._end_keys_and_tokens()
            await self._end_certificates()
            if self._ended == before:
                break
        else:
            self.failed.append(
                "it keeps getting new tokens: run `aspen identity disable`, and then this again"
            )
        self.left, self.failed = list(dict.fromkeys(self.left)), list(dict.fromkeys(self.failed))
        if self._holder.ids or self._holder.names:
            await self._name_the_rest()
        elif not (self._holder.is_known or self._ended or self.failed):
            raise unknown_name(self._core, self._holder.name)

    async def _end_keys_and_tokens(self) -> None:
        holder, opened = self._holder, self._opened
        named = {one for one in holder.marks if not one.startswith("token:")}
        for mark in sorted(named or holder.marks):  # a name covers its tokens
            await opened.tokens.rows.void_unstored(mark)
        await self._end_secret_ids()
        tokens = await _tokens(self._core, holder, holder.marks)
        await opened.tokens.rows.revoke(*(one.id for one in tokens))
        for one in tokens:
            await self._report(token_label(one.token))
        for login in holder.logins:  # after the tokens, which may be allowed to set it
            users = opened.mounts.engine(login.mount)
            if isinstance(users, PasswordUsers) and await users.revoke_password(login.name):
                command = f"aspen secrets write {login.mount.path}/users/{login.name}/password password"
                await self._report(f"the password of {login}: `{command}` sets a new one")
        for entity, key in await opened.personal.keys_held(holder.ids[:1], holder.marks):
            with suppress(errors.NotFound):
                await opened.personal.remove_key(entity, key.fingerprint)
                await self._report(f"SSH key {key.fingerprint} ({key.title})")

    async def _end_secret_ids(self) -> None:
        """Ends the secret IDs of the holder's roles, and those that the holder has created and so seen."""
        for mount in list((await self._opened.mounts.table()).values()):
            if isinstance(roles := self._opened.mounts.engine(mount), AppRoles):
                own = {one.name for one in self._holder.logins if one.mount.accessor == mount.accessor}
                for role, accessor in await roles.secret_ids_held(own, self._holder.marks):
                    login = HolderLogin(mount, role, "")
                    path = f"{mount.path}/role/{role}/secret-id-accessor/destroy"
                    await self._end(f"secret ID {accessor} of {login}", path, secret_id_accessor=accessor)

    async def _end_certificates(self) -> None:
        for mount in list((await self._opened.mounts.table()).values()):
            engine = self._opened.mounts.engine(mount)
            if isinstance(engine, CertificateAuthority) and await engine.issuer_certificates():
                for serial in await engine.requested_by(self._holder.marks):
                    path = f"{mount.path}/revoke"
                    await self._end(f"certificate {serial} of {mount.path}/", path, serial_number=serial)
                self.left.append(
                    f"certificates of {mount.path}/ that somebody else has requested, that their role does "
                    "not store, or that release 0.4.0 or older has issued"
                )

    async def _name_the_rest_of_a_token(self) -> None:
        """Lists what does not record the accessor by which the holder is given.

        Raises InvalidArgument if the descendants of its logins do not either.
        """
        tokens = self._opened.tokens
        for accessor in self._holder.accessors:
            if (stored := await tokens.rows.by_accessor(accessor)) is None:
                continue
            known = await tokens.identity_of(stored.token)
            owner = known.person.name or known.marks[0].partition(":")[2]
            owner = (await known_as(self._core, [(owner, known.person.id)])).get(owner, owner)
            advice = f"`aspen identity revoke {shlex.quote(owner)}` ends them, with all that {owner} holds"
            if not known.is_traced:
                raise errors.InvalidArgument(
                    "nothing has ended: this token descends from so many logins that its own descendants do "
                    f"not record its accessor. {advice}; auth/token/revoke-accessor ends the token alone"
                )
            self.left += [
                "the personal tokens and SSH keys that it has made, and the credentials from its child tokens"
                + ("" if owner in _UNNAMED else f": {advice}"),
                "the credential with which it has logged in, its orphan tokens, and the secrets that it has "
                "read: `aspen audit search` shows these requests",
            ]

    async def _name_the_rest(self) -> None:
        """Reports what has ended without a row of its own, and lists what no revocation here can end."""
        holder, store = self._holder, self._core.store
        mounts = (await self._opened.mounts.table()).values()
        ssh = [one.path for one in mounts if one.type == "ssh"]
        unstored = ["all batch tokens"] if self._opened.tokens.rows.may_have_batch_tokens else []
        unstored += ["all SSH certificates, for git"] if ssh and holder.ids else []
        for login in holder.logins:
            if login.mount.type == "cert":
                unstored.append(f"all client certificates of {login}, for logins")
            elif login.mount.type in ("jwt", "oidc"):
                self.left.append(f"the provider's account {login}: close it there, or disable this identity")
            elif login.mount.type == "approle":
                role = await self._read("read", f"{login.mount.path}/role/{login.name}")
                if role.get("bind_secret_id") is False:
                    self.left.append(f"the role ID of {login}, which needs no secret ID: write a new one")
        for text in unstored:
            await self._report(text)
            if not store.is_only_member and store.level < REVOKED_HOLDERS:
                self.left.append(f"{text}, at members with release 0.4.0 or older")
        self.left += [
            f"SSH certificates of {path}/ for logins to hosts or as others, until they expire" for path in ssh
        ]
        if holder.uid is not None:
            self.left.append(f"the Unix account {holder.account}: lock it on each host")
        self.left.append(
            "its orphan tokens, the secret IDs that it has created at release 0.4.0 or older, the tokens "
            "that those releases have given for its secret IDs and certificates, and the secrets that it "
            "has read: `aspen audit search` shows these requests"
        )

    async def _send(self, operation: str, path: str, data: JSON) -> JSON:
        by = CallerCredentials(uid=self._call.uid, gid=self._call.gid, pid=self._call.pid)
        return (await self._core.request(by, SecretsOperation(operation), path, data)).data or {}

    async def _read(self, operation: str, path: str) -> JSON:
        with suppress(errors.NotFound):
            return await self._send(operation, path, {})
        return {}

    async def _end(self, credential: str, path: str, **data: str) -> None:
        try:
            await self._send("update", path, data)
        except (errors.AccessDenied, errors.InvalidArgument, errors.NoSpace) as error:
            self.failed.append(f"{credential}: {error}")
        else:
            await self._report(credential)

    async def _report(self, credential: str) -> None:
        self._ended += 1
        await self._call.item(credential)
