"""Removes somebody who was added by mistake, such as under a mistyped name.

identity.remove
    params  name
    result  {name}

A deletion gives the name up: roles and records that have it then count as a deleted person's, and a Unix
account of that name is no longer suspended with them. So this refuses a person who has left any trace, or for
whom the audit trail cannot rule one out. Such a person must be offboarded instead.
"""

import json
from typing import Final

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.acts import recorded
from aspenfs.features.access.core.audit.names import ADMIN
from aspenfs.features.access.core.decision import Act, Subject
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.core.unsealed import TOKENS
from aspenfs.features.access.service import inventory
from aspenfs.features.access.service.acting import acting_subject
from aspenfs.features.access.service.holders import Holder, resolve, unknown_name
from aspenfs.features.access.service.inquiry import Inquiry
from aspenfs.features.access.service.invitations import find_accounts
from aspenfs.monitoring.act_ids import one_call

_DELETE: Final = SecretsOperation.DELETE
_LOOKUP: Final = "identity/lookup/entity"
_RECORDS_MAX: Final = 1_000  # of each trail; more than that can hide a login behind failed ones
_SKEW_NS: Final = 60 * 10**9  # between the clocks of members
_BEFORE_A_LOGIN: Final = ("invitation", "password", "second-factor")  # credentials that need no sign-in


async def remove(core: AccessCore, by: CallerCredentials, params: JSON) -> JSON:
    """Deletes a person's users and their entity. It can be repeated after an interruption."""
    authorizer = await core.permit(
        by,
        SecretsOperation.UPDATE,
        _LOOKUP,
        lambda authorizer: authorizer.may(SecretsOperation.UPDATE, _LOOKUP),
    )
    if unknown := params.keys() - {"name"}:
        raise errors.InvalidArgument(
            f"no field is called {min(unknown)!r:.40}; the only valid field is name"
        ).because(Reason.UNKNOWN_FIELD)
    name = fields.text(params, "name")
    caller = acting_subject(core, by, authorizer)
    with recorded(caller, "cluster", Act(ADMIN, "identity.remove", {"name": name}), if_failed=True):
        resolved = await resolve(core, name)
        if resolved is None:
            raise unknown_name(core, name)
        holder = resolved.holder
        if not (resolved.is_exact and holder.ids):
            raise errors.NotFound(f"no user is currently named {name[:100]!r}: see `aspen account list`")
    users = [login for login in holder.logins if login.mount.type == "userpass"]
    paths = [
        *(f"{user.mount.path}/users/{user.name}" for user in users),
        f"identity/entity/id/{holder.ids[0]}",
    ]
    with one_call(), recorded(caller, "cluster", Act(ADMIN, "identity.remove", {"name": holder.name})):
        for path in paths:
            authorizer.require(_DELETE, path)
        if use := await _use_of_name(core, holder) or await _use_in_trail(core, caller, authorizer, holder):
            raise errors.NotPermitted(f"cannot remove {holder.name}, since {use}: offboard them instead")
        for path in paths:
            await core.request(by, _DELETE, path, {})
    return {"name": holder.name}


async def _use_of_name(core: AccessCore, holder: Holder) -> str:
    """Returns in words what in the state uses a person or their name, or ""."""
    opened = core.opened()
    index = opened.identities.index
    name = holder.name.lower()
    for login in holder.logins:
        if login.mount.type != "userpass":
            return f"they have the login {login}"
    if len(holder.ids) > 1:
        return "another identity was merged into theirs"
    if account := index.account_of(holder.ids[0]):
        return f"they are linked to the Unix account {account}"
    accounts = await find_accounts(core, name)
    if accounts.uids or holder.uid is not None:
        return "a Unix account has their name"
    if accounts.silent_hosts:
        raise errors.Unavailable(
            f"cannot remove the user: {accounts.silent_hosts[0]} did not respond: try again"
        )
    if index.has_row(TOKENS, f"role/forge-{name}"):
        return "a forge token has their name"
    for credential in await inventory.held_by(core, holder):
        if credential.relation != "outside" and credential.kind not in _BEFORE_A_LOGIN:
            return f"they hold {credential.label}"
    if await core.has_repository_role(name):
        return "a repository gives a role to their name"
    if await core.has_forge_record(name):
        return "an issue or a patch has their name"
    return ""


async def _use_in_trail(core: AccessCore, caller: Subject, authorizer: Authorizer, holder: Holder) -> str:
    """Returns in words why the audit trail does not show that a person has never signed in, or ""."""
    records: list[JSON] = []

    async def keep(page: list[str]) -> None:
        records.extend(map(json.loads, page))

    async def rights() -> Subject:
        return authorizer.subject

    entity = await core.opened().personal.get(holder.ids[0])
    since = fields.show_time(max(entity.created_ns - _SKEW_NS, 1))
    wanted = {"name": entity.id, "since": since, "count": _RECORDS_MAX}
    summary = await core.search_audit(Inquiry(wanted, keep, caller, rights))
    for record in records:
        # Whoever opens their link to find a mistyped name has not signed in.
        is_about_link = record["path"].endswith(("/invitation/lookup", "/invitation/accept"))
        if record["result"] == "ok" and not is_about_link:
            return "they have signed in"
    if summary["missing"]:
        raise errors.Unavailable(
            f"cannot remove the user: {min(summary['missing'])} did not respond: try again"
        )
    if summary["gaps"] or len(records) >= _RECORDS_MAX:
        return "the audit trail cannot show that they have never signed in"
    return ""
