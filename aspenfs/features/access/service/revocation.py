"""The methods behind `aspen identity`: they resolve a name, and revoke the credentials of its holder.

A *holder* is a person or a machine (`holders.py`), and `inventory.py` finds its credentials. A *mark* is a
text that names a holder, such as `entity:ID`, `uid:1000` or `token:ACCESSOR`. Each credential has `marks`
for the holder that uses it, and `makers`: the marks of those who created it or its ancestors.

identity.resolve
    params  name            the name to resolve
            with_tokens     also list the holder's tokens, if the caller may revoke them
            to_grant        refuse a former name, and a login without its method (`Resolved.is_exact`)
    result  name            the holder's name
            id              the id of its entity, or "" if it has none
            is_deleted      whether the holder was deleted
            uid, account    its Unix account on this host
            is_linked       whether the entity is linked to a Unix account; if not, `account` only has the
                            same name
            linked_person   the result of `LinkedAccounts.for_sharing`
            has_logins      whether it has a login besides the Unix account
            alias           for a holder without an entity, the ACCESSOR:NAME by which to look for one
            namesake        the entity name to look for if that alias finds none
            tokens          the labels of its own tokens
            notes           sentences about other holders of that name
identity.revoke, identity.revoke-own
    The second spares the credentials that the holder has created for machines.
    params  name
    items   the label of each revoked credential; nil each second, as a keepalive
    result  name, notes     as above
            spared          the credentials of machines that were spared
            left            sentences about what this method cannot revoke
            failed          the credentials whose revocation has failed, each with its error
identity.preview, identity.preview-own
    These report the same, and revoke nothing.
identity.sign-out, identity.preview-sign-out
    params  name; accessor, to sign out only that login
    result  {name, ended, ended_with, stays, notes}: see `sign_out.py`

`METHODS` also has those of `invitations.py`, `link_preview.py` and `removal.py`.
"""

import shlex
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

from aspenfs import errors
from aspenfs.control.command import Call, Command
from aspenfs.control.keepalive import with_keepalive
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.acts import recorded
from aspenfs.features.access.core.audit.names import ADMIN
from aspenfs.features.access.core.decision import Act
from aspenfs.features.access.core.identity.duplicates import Duplicates
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.core.tokens.token_rows import OWN
from aspenfs.features.access.service import inventory, invitations, link_preview, removal
from aspenfs.features.access.service.acting import acting_subject
from aspenfs.features.access.service.holders import Holder, Resolved, known_as, resolve, unknown_name
from aspenfs.features.access.service.sign_out import sign_out
from aspenfs.monitoring.act_ids import one_act, one_call

_REVOKE_PATH: Final = "auth/token/revoke-accessor"
_PASSES_MAX: Final = 10  # a credential can make another before it ends, so the last pass must find none
_UNNAMED: Final = frozenset({"root", "token"})  # the names of tokens that have no holder of their own
_UPDATE: Final = SecretsOperation.UPDATE

_SendItem = Callable[[str], Awaitable[None]]  # streams one item of a method's reply to its caller


def identity_commands(core: AccessCore) -> Mapping[str, Command]:
    async def handle(method: str, call: Call) -> JSON:
        by = CallerCredentials(uid=call.uid, gid=call.gid, pid=call.pid)
        with one_act():
            return await METHODS[method](core, by, call.params, call.item)

    return {name: Command(with_keepalive(partial(handle, name))) for name in METHODS}


async def call_and_collect(
    core: AccessCore, by: CallerCredentials, method: str, params: JSON
) -> tuple[JSON, list[str]]:
    """Calls one of `METHODS`, and returns its result and its items."""
    items: list[str] = []

    async def keep(item: str) -> None:
        items.append(item)

    with one_act():
        return await METHODS[method](core, by, params, keep), items


async def revoke_for_page(
    core: AccessCore, by: CallerCredentials, entity: str, *, offboards: bool, is_preview: bool
) -> JSON:
    """Revokes for the page of people, which gives its own advice. The result has the items as `ended`.

    To offboard is to suspend, and then to revoke while sparing machines. `duplicates` has the identities with
    the same address, which the page links to.
    """
    ended: list[str] = []

    async def keep(item: str) -> None:
        ended.append(item)

    result = await _revoke(
        core,
        by,
        {"name": entity},
        keep,
        spares_machines=offboards,
        is_preview=is_preview,
        suspends=offboards,
        is_for_page=True,
    )
    opened = core.opened()
    duplicates = [
        {
            "id": duplicate.entity.id,
            "login": duplicate.login,
            "address": duplicate.address,
            "disabled": duplicate.entity.is_disabled,
        }
        for duplicate in await Duplicates(opened.identities, opened.mounts).of(entity)
    ]
    return {**result, "ended": ended, "duplicates": duplicates}


def may_revoke(authorizer: Authorizer) -> bool:
    """Whether a caller may revoke a holder. That needs `sudo`, since passwords and machines' logins end."""
    return authorizer.may_sudo(_UPDATE, _REVOKE_PATH)


def may_disable(authorizer: Authorizer, entity: str) -> bool:
    """Whether a caller may disable the entity with this id, or for "" somebody who has none yet."""
    return authorizer.may(
        _UPDATE, f"identity/entity/id/{entity}" if entity else "identity/entity", {"disabled": True}
    )


async def _resolved(core: AccessCore, params: JSON) -> Resolved:
    """Returns the one holder that the parameter `name` denotes. Raises NotFound for none or many."""
    name = fields.text(params, "name")
    resolved = await resolve(core, name)
    if resolved is None:
        raise unknown_name(core, name)
    if resolved.holder.many:
        raise errors.NotFound(f"{name} refers to {resolved.holder.many}: name one of them")
    return resolved


async def _describe(core: AccessCore, by: CallerCredentials, params: JSON, send_item: _SendItem) -> JSON:
    """Answers `identity.resolve`."""
    path = "identity/lookup/entity"
    authorizer = await core.permit(by, _UPDATE, path, lambda caller: caller.may(_UPDATE, path))
    holder, notes, is_exact = await _resolved(core, params)
    if params.get("to_grant") and not is_exact:
        raise errors.InvalidArgument(
            f"a grant needs a current name, or a login with its method: do you mean {holder}?"
        )
    entity = holder.ids[0] if holder.ids else ""
    aliases = [  # that of an AppRole is its role ID, which is a credential
        f"{login.mount.accessor}:{login.alias}"
        for login in holder.logins
        if login.mount.type != "approle"
        or authorizer.may(SecretsOperation.READ, f"{login.mount.path}/role/{login.name}/role-id")
    ]
    with_tokens = params.get("with_tokens") and may_revoke(authorizer) and may_disable(authorizer, entity)
    tokens = await inventory.held_by(core, holder, tokens_only=True) if with_tokens else []
    person = None
    if entity and is_exact:
        person = await core.opened().linked_accounts.for_sharing(entity, fields.text(params, "name"))
    if entity:
        alias = ""
    elif holder.account.isdecimal():
        alias = f"{UNIX}:{holder.uid}"
    else:
        alias = "".join(aliases)  # a holder without an entity has one login at most
    has_own_name = holder.account or holder.name in holder.names
    own_tokens = [token.label for token in tokens if token.is_own]
    return {
        "name": holder.name,
        "id": entity,
        "linked_person": person,
        "is_linked": bool(entity and IdentityIndex(core.store).account_of(entity)),
        "has_logins": bool(holder.logins),
        "is_deleted": holder.is_deleted,
        "uid": holder.uid,
        "account": holder.account if holder.uid is not None else "",
        "alias": alias,
        "namesake": holder.name if has_own_name else "",
        "tokens": own_tokens,
        "notes": notes,
    }


async def _permit(core: AccessCore, by: CallerCredentials) -> Authorizer:
    """Returns the caller if it may revoke holders. Raises AccessDenied."""

    def allows(authorizer: Authorizer) -> bool:
        if not may_revoke(authorizer):
            raise errors.AccessDenied(
                f"permission denied: no policy allows update and sudo on {_REVOKE_PATH}"
            )
        return True

    return await core.permit(by, _UPDATE, _REVOKE_PATH, allows, is_only_check=True)


def _check_may_disable(authorizer: Authorizer, holder: Holder) -> None:
    if not may_disable(authorizer, holder.ids[0] if holder.ids else ""):
        raise errors.AccessDenied(f"permission denied: no policy allows you to disable {holder}")


async def _sign_out(
    core: AccessCore, by: CallerCredentials, params: JSON, send_item: _SendItem, *, is_preview: bool
) -> JSON:
    authorizer = await _permit(core, by)
    if unknown := params.keys() - {"name", "accessor"}:
        raise errors.InvalidArgument(
            f"no field is called {min(unknown)!r:.40}; the valid fields are name and accessor"
        ).because(Reason.UNKNOWN_FIELD)
    only = fields.text(params, "accessor") if "accessor" in params else None
    details = dict(params)
    act = Act(ADMIN, "identity.preview" if is_preview else "identity.sign-out", details)
    with recorded(acting_subject(core, by, authorizer), "cluster", act):
        holder, notes, _ = await _resolved(core, params)
        details["name"] = holder.name
        _check_may_disable(authorizer, holder)
        result = await sign_out(core, holder, only=only, own=authorizer.identity.token, is_preview=is_preview)
    return {"name": holder.name, **result, "notes": notes}


async def _revoke(
    core: AccessCore,
    by: CallerCredentials,
    params: JSON,
    send_item: _SendItem,
    *,
    spares_machines: bool,
    is_preview: bool,
    suspends: bool = False,
    is_for_page: bool = False,
) -> JSON:
    """Ends the credentials of the holder that `params` name, and reports each to `send_item`.

    With `spares_machines`, the credentials that it has made for machines stay. With `is_preview`, all are
    only listed. With `suspends`, its entity is disabled first. `is_for_page` words the advice for the page
    of people.
    """
    authorizer = await _permit(core, by)
    if unknown := params.keys() - {"name"}:  # ignoring it could end more than a newer client has asked for
        raise errors.InvalidArgument(
            f"no field is called {min(unknown)!r:.40}; the only valid field is name"
        ).because(Reason.UNKNOWN_FIELD)
    details = dict(params)
    if spares_machines:
        details["spare_machines"] = True
    if suspends:
        details["offboard"] = True
    act = Act(ADMIN, "identity.preview" if is_preview else "identity.revoke", details)
    with one_call(), recorded(acting_subject(core, by, authorizer), "cluster", act):
        holder, notes, _ = await _resolved(core, params)
        details["name"] = holder.name
        if holder.uid in (0, core.owner) or holder.names & _UNNAMED:
            raise errors.InvalidArgument(
                "root's tokens and unnamed tokens must be revoked by their accessors"
            )
        _check_may_disable(authorizer, holder)
        # The caller is the holder, or uses a token that descends from one of the holder's.
        revokes_caller = not holder.marks.isdisjoint(
            [*authorizer.identity.marks, *authorizer.identity.makers]
        )
        if revokes_caller and not is_preview:
            raise errors.NotPermitted(
                "nothing was revoked, since your own login would be revoked halfway through: ask another "
                "administrator, or end your sessions on the page /account"
            )
        if suspends and not is_preview:  # first, or single sign-on could give a new token meanwhile
            await core.request(by, _UPDATE, f"identity/entity/id/{holder.ids[0]}", {"disabled": True})
        revocation = _Revocation(
            core, by, send_item, holder, spares_machines=spares_machines, is_for_page=is_for_page
        )
        return {"name": holder.name, **await revocation.run(is_preview=is_preview), "notes": notes}


METHODS: Final[Mapping[str, Callable[[AccessCore, CallerCredentials, JSON, _SendItem], Awaitable[JSON]]]] = {
    "identity.resolve": _describe,
    "identity.revoke": partial(_revoke, spares_machines=False, is_preview=False),
    "identity.revoke-own": partial(_revoke, spares_machines=True, is_preview=False),
    "identity.preview": partial(_revoke, spares_machines=False, is_preview=True),
    "identity.preview-own": partial(_revoke, spares_machines=True, is_preview=True),
    "identity.sign-out": partial(_sign_out, is_preview=False),
    "identity.preview-sign-out": partial(_sign_out, is_preview=True),
    "identity.invite": lambda core, by, params, _: invitations.invite(core, by, params),
    "identity.invite-again": lambda core, by, params, _: invitations.invite_again(core, by, params),
    "identity.check-name": lambda core, by, params, _: invitations.check_name(core, by, params),
    "identity.withdraw": lambda core, by, params, _: invitations.withdraw(core, by, params),
    "identity.preview-link": lambda core, by, params, _: link_preview.preview(core, by, params),
    "identity.remove": lambda core, by, params, _: removal.remove(core, by, params),
}


def _name_in(mark: str) -> str:
    """Returns a mark without its type: "1000" for `uid:1000`."""
    _, _, name = mark.partition(":")
    return name


class _Revocation:
    """One run of `identity.revoke`. Each step can be repeated, so an interrupted run can be too."""

    def __init__(
        self,
        core: AccessCore,
        by: CallerCredentials,
        send_item: _SendItem,
        holder: Holder,
        *,
        spares_machines: bool,
        is_for_page: bool,
    ) -> None:
        self._core = core
        self._by = by
        self._send_item = send_item
        self._holder = holder
        self._opened = core.opened()
        self._spares_machines = spares_machines
        self._is_for_page = is_for_page
        self._unrevocable: list[str] = []  # sentences about what it cannot revoke; the result's `left`
        # The result's `failed`: a sentence by the label of each credential, and by None for the whole run.
        self._failures: dict[str | None, str] = {}
        self._reported_count = 0

    async def run(self, *, is_preview: bool) -> dict[str, Any]:
        """Ends the holder's credentials, or only lists them. Returns `spared`, `left` and `failed`."""
        is_named = bool(self._holder.ids or self._holder.names)  # and not only an accessor or a bare uid
        if not is_named:
            await self._note_survivors_of_token()  # while its row exists
        held = await inventory.held_by(self._core, self._holder) if is_preview else await self._end_all()
        # These kinds come last, since a credential could add one of them until it is revoked.
        for find_credentials in self._core.revoked_kinds:
            remains = await find_credentials(self._core, self._holder)
            if is_preview:
                held += remains
            else:
                await self._end(remains)
        await self._report_remaining(held, is_preview=is_preview)
        spared = [
            credential.label for credential in held if self._spares_machines and credential.is_for_machine
        ]
        failed = list(self._failures.values())
        if is_named:
            await self._report_unstored()
            self._note_untraceable()
            await self._note_unlinked_providers()
        elif not (self._holder.is_known or self._reported_count or failed or spared):
            raise unknown_name(self._core, self._holder.name)
        return {"spared": spared, "left": self._unrevocable, "failed": failed}

    def _should_revoke(self, credential: inventory.Held) -> bool:
        if credential.is_for_machine:
            return not self._spares_machines
        return credential.is_own or credential.is_void

    async def _report_remaining(self, held: list[inventory.Held], *, is_preview: bool) -> None:
        """Notes the credentials that cannot be ended, and in a preview reports those that would end."""
        for credential in held:
            if self._is_for_page and credential.kind == inventory.SEPARATE_IDENTITY:
                continue  # see `revoke_for_page`
            if credential.outlives_holder:
                self._unrevocable.append(credential.label)
            elif is_preview and self._should_revoke(credential):
                await self._report(credential.label)

    async def _end_all(self) -> list[inventory.Held]:
        """Ends credentials until a pass finds no more. Returns what that pass has found."""
        # Batch tokens and certificates have no rows, so a cutoff time for each mark revokes them. The cutoff
        # of an entity, a name or a uid also covers its tokens.
        marks = self._holder.marks
        non_token_marks = {mark for mark in marks if not mark.startswith("token:")}
        for _ in range(_PASSES_MAX):
            reported_before = self._reported_count
            held = []
            for mark in sorted(non_token_marks or marks):
                await self._opened.tokens.rows.void_unstored(OWN + mark if self._spares_machines else mark)
            for find_credentials in inventory.kinds(self._core):
                of_kind = await find_credentials(self._core, self._holder)
                held += of_kind
                await self._end([credential for credential in of_kind if self._should_revoke(credential)])
            if self._reported_count == reported_before:
                return inventory.distinct(held)
        self._failures[None] = (
            "it keeps getting new tokens: run `aspen identity disable`, and then repeat this command"
        )
        return inventory.distinct(held)

    async def _end(self, held: list[inventory.Held]) -> None:
        await inventory.revoke_tokens(self._core, held)
        for credential in held:
            try:
                if credential.end is not None:
                    await credential.end(self._by)
            except (errors.AccessDenied, errors.InvalidArgument, errors.NoSpace) as error:
                self._failures[credential.label] = f"{credential.label}: {error}"
            else:
                if not credential.is_void:
                    has_button = self._is_for_page and credential.kind == "password"
                    advice = f": {credential.advice}" if credential.advice and not has_button else ""
                    await self._report(credential.label + advice)

    async def _note_survivors_of_token(self) -> None:
        """Notes what outlasts a token that is revoked by its accessor, since it does not record that.

        Raises InvalidArgument if even the token's descendants do not record it (`CallerIdentity.is_traced`).
        """
        tokens = self._opened.tokens
        for accessor in self._holder.accessors:
            if (stored := await tokens.rows.by_accessor(accessor)) is None:
                continue
            identity = await tokens.identity_of(stored.token)
            owner = identity.person.name or _name_in(identity.marks[0])
            owner = (await known_as(self._core, [(owner, identity.person.id)])).get(owner, owner)
            advice = f"`aspen identity revoke {shlex.quote(owner)}` revokes them, with all that {owner} holds"
            if not identity.is_traced:
                raise errors.InvalidArgument(
                    "nothing was revoked: this token descends from so many logins that its own descendants "
                    f"do not record its accessor. {advice}; auth/token/revoke-accessor revokes only the "
                    "token itself"
                )
            self._unrevocable += [
                "the personal tokens and SSH keys that it has made, and the credentials from its child tokens"
                + ("" if owner in _UNNAMED else f": {advice}"),
                "the credential with which it has logged in, its orphan tokens, and the secrets that it has "
                "read: `aspen audit search` shows these requests",
            ]

    async def _note_unlinked_providers(self) -> None:
        """Notes each OIDC provider that a person is not linked to. They may have another identity there."""
        logins = self._holder.logins
        if not any(login.mount.type == "userpass" for login in logins):
            return
        linked = {login.mount.path for login in logins}
        for mount in (await self._opened.mounts.table()).values():
            if mount.type == "oidc" and mount.path not in linked:
                listing = "the page People" if self._is_for_page else "`aspen identity list`"
                self._unrevocable.append(
                    f"any single sign-on at {mount.path.removeprefix('auth/')}, which is not linked to them: "
                    f"close their account at the provider, and offboard each identity of theirs in {listing}"
                )

    async def _report_unstored(self) -> None:
        """Reports the revoked credentials that have no row of their own: batch tokens and certificates."""
        holder = self._holder
        has_ssh = any(mount.type == "ssh" for mount in (await self._opened.mounts.table()).values())
        unstored = []
        if self._opened.tokens.rows.may_have_batch_tokens:
            unstored.append("all batch tokens that it holds")
        if has_ssh and holder.ids:
            unstored.append("all SSH certificates, for git")
        unstored += [
            f"all client certificates of {login}, for logins"
            for login in holder.logins
            if login.mount.type == "cert"
        ]
        for text in unstored:
            await self._report(text)

    def _note_untraceable(self) -> None:
        """Notes what does not record its maker, and so cannot be found. The page has its own advice."""
        if not self._is_for_page:
            self._unrevocable.append(
                "the secrets that they have read, passwords that they have set for others, and orphan "
                f"tokens: `aspen identity exposed {shlex.quote(self._holder.name)}` lists them, and "
                "`aspen audit search` shows other credentials that do not record their maker"
            )

    async def _report(self, credential: str) -> None:
        self._reported_count += 1
        await self._send_item(credential)
