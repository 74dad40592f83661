"""The methods that issue and withdraw invitations (`core/logins/invitations.py`), for commands and pages.

identity.invite
    params  name; groups; ttl; until; same_person, which accepts the roles that the name has already;
            link_account, which also links the Unix account of that name; guest, who stays out of
            `people`; read and write, the repositories of a guest
    result  {name, id, groups, common_rights, link, expires_ns, notes}. `link` follows the URL of any
            member's pages
identity.invite-again
    params  name, which is USER or METHOD:USER; ttl; end_password
    result  the same without groups and common_rights
identity.check-name
    params  name; groups, whose names are then checked in its place
    result  {notes}; the error of identity.invite if a name alone would give roles in repositories
identity.withdraw
    params  name, as for invite-again
    result  {name, withdrawn}

A new person and an existing one have a method each. Otherwise inviting a second Ann would hand her the
account of the first.
"""

from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple, Self
from urllib.parse import quote, unquote

import trio

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.acts import recorded
from aspenfs.features.access.core.audit.names import ADMIN
from aspenfs.features.access.core.decision import Act, Subject, decide
from aspenfs.features.access.core.identity import built_in, end_dates, guests, newcomer
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS, EVERYBODY
from aspenfs.features.access.core.identity.guests import RepositoryShare
from aspenfs.features.access.core.identity.names import ENTITY, GROUP, UNIX
from aspenfs.features.access.core.identity.rows import Invitation
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.logins.account_names import AccountName
from aspenfs.features.access.core.logins.invitation_issuers import may_set_password
from aspenfs.features.access.core.logins.invitations import NOT_VALID, SECRET_PREFIX, digest_of
from aspenfs.features.access.core.logins.userpass import PasswordUsers
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.access.core.request import JSON, CallerIdentity, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.service.acting import acting_subject
from aspenfs.monitoring.act_ids import one_call

PAGE: Final = "invitation"
TTL_S: Final = 3 * 86_400  # outlasts a weekend
TTL_S_MAX: Final = 30 * 86_400  # a link stays readable in a chat or mailbox
_METHOD_CHARS_MAX: Final = 256  # it is recorded before the caller is known
_SECRET_BYTES: Final = 24
_GUEST_REPOSITORIES_MAX: Final = 50  # each takes a commit while the inviter waits
_ANY_REPOSITORY: Final = "forge/?"  # no repository has this name, so only a rule for all of them matches
_INVITE: Final = "identity.invite"
_UPDATE: Final = SecretsOperation.UPDATE


class PasswordLogin(NamedTuple):
    """A user of a userpass method. `method` is that method's path below auth/."""

    method: str
    user: str

    @classmethod
    def parse(cls, given: str) -> Self:
        """Parses USER or METHOD:USER. Raises InvalidArgument."""
        method, _, user = given.rpartition(":")
        if len(method) > _METHOD_CHARS_MAX or not method.isprintable():
            raise errors.InvalidArgument("name: must have the form USER or METHOD:USER")
        return cls(method or "userpass", names.checked(user.lower(), "name"))

    @property
    def path(self) -> str:
        return f"auth/{self.method}/users/{self.user}"

    def __str__(self) -> str:
        return f"{self.method}:{self.user}"


def may_invite(authorizer: Authorizer, login: PasswordLogin) -> bool:
    return may_set_password(authorizer.subject, login.path)


def check_group(core: AccessCore, name: str) -> None:
    """Raises InvalidArgument if joining `name` would create the administrators' group without its policy."""
    if name.lower() == ADMINISTRATORS and not core.opened().identities.index.named(GROUP, name):
        raise errors.InvalidArgument(
            "this cluster has no administrator yet: appoint the first one with `aspen account admin NAME`"
        )


def read_link(link: str) -> tuple[PasswordLogin, str]:
    """Returns the login and the secret in a link, or in its fragment. Raises InvalidArgument."""
    login, _, secret = unquote(link.strip().rpartition("#")[2]).rpartition("/")
    method, _, user = login.rpartition("/")
    if not (method and user and secret):
        raise errors.InvalidArgument(NOT_VALID)
    return PasswordLogin(method, user), secret


class _Invitee(NamedTuple):
    """The person whom a request asks for. `until` is their end date, or empty."""

    login: PasswordLogin
    is_guest: bool
    groups: list[str]
    ttl_s: int
    until: str

    def audit_details(self) -> JSON:
        groups = [group for group in self.groups if group != EVERYBODY]
        return {"is_new": True, "guest": self.is_guest, "groups": groups, "until": self.until}


class _Addition(NamedTuple):
    """How an invitee who has passed the checks is to be added."""

    person: newcomer.Newcomer
    shares: list[RepositoryShare]
    links_account: bool
    is_same_person: bool

    def audit_details(self) -> JSON:
        return {
            "link_account": self.links_account,
            "same_person": self.is_same_person and not self.links_account,
            "read": [share.repository for share in self.shares if not share.may_write],
            "write": [share.repository for share in self.shares if share.may_write],
        }


async def invite(core: AccessCore, by: CallerCredentials, params: JSON) -> JSON:
    """Adds a person without a password, and issues their link."""
    invitee = _read_invitee(params, core.clock.time_ns())
    login = invitee.login
    caller = acting_subject(core, by, await _permit(core, by, login))
    # The record of the invitation stands for its requests, so it must name each right that they give.
    details = _audit_details(login, invitee.ttl_s, invitee.audit_details())
    notes: list[str] = []
    with ExitStack() as until_issued:
        # `_issue` records its own outcome.
        with recorded(caller, "cluster", Act(ADMIN, _INVITE, details), if_failed=True):
            addition = await _check_invitee(core, by, invitee, params, notes)
            details |= _audit_details(login, invitee.ttl_s, addition.audit_details())
            until_issued.enter_context(one_call())  # the checks' requests keep records of their own
            rights = await _add_invitee(core, by, invitee, addition, notes)
        issued = await _issue(core, by, login, invitee.ttl_s, details)
    return {**issued, "groups": invitee.groups, "common_rights": rights, "notes": notes}


def _read_invitee(params: JSON, now_ns: int) -> _Invitee:
    """Returns the person in the fields of identity.invite. Raises InvalidArgument."""
    _check_fields(
        params, "name", "groups", "ttl", "until", "same_person", "link_account", "guest", "read", "write"
    )
    name = fields.text(params, "name")
    if rule := newcomer.broken_rule(name):
        raise errors.InvalidArgument(rule)
    is_guest = fields.boolean(params, "guest", False)
    groups = newcomer.groups_to_join(fields.texts(params, "groups"), is_guest=is_guest)
    ttl_s = _ttl_s(params)
    until = fields.show_time(end_dates.requested_s(params, now_ns) * 10**9)
    return _Invitee(PasswordLogin("userpass", name), is_guest, groups, ttl_s, until)


async def _check_invitee(
    core: AccessCore, by: CallerCredentials, invitee: _Invitee, params: JSON, notes: list[str]
) -> _Addition:
    """Raises unless the person can be added as requested. Remarks go to `notes`."""
    name = invitee.login.user
    groups = invitee.groups
    if await _find(core, invitee.login):
        raise errors.AlreadyExists(
            f"there is a user {name} already: choose another name, "
            "or give that person a link for a new password"
        ).because(Reason.USER_EXISTS)
    for group in groups:
        check_group(core, group)
    shares = await _guest_shares(core, by, params)
    links_account = fields.boolean(params, "link_account", False)
    is_same_person = links_account or params.get("same_person") is True
    if invitee.is_guest:
        await _check_stays_guest(core, name, groups, links_account=links_account)
    if links_account:
        await _check_linkable(core, name)
    elif not is_same_person:
        notes += await _check_no_namesake(core, name)
    guest_policy = guests.policy_text(shares) if invitee.is_guest else ""
    person = await _newcomer(core, by, name, groups, guest_policy, notes, is_same_person=is_same_person)
    return _Addition(person, shares, links_account, is_same_person)


async def _add_invitee(
    core: AccessCore, by: CallerCredentials, invitee: _Invitee, addition: _Addition, notes: list[str]
) -> str:
    """Adds the person with their roles, and returns their rights in words. Remarks go to `notes`."""
    name = invitee.login.user
    unknown_password = core.entropy.random_bytes(_SECRET_BYTES).hex()
    await trio.to_thread.run_sync(addition.person.add, invitee.groups, unknown_password, invitee.until)
    notes += await _note_other_groups(core, name, invitee.groups)
    _, users = await _existing(core, invitee.login)
    await users.revoke_password(name)
    if addition.links_account:
        link = {"name": name, "aliases": [f"{UNIX}:{name}"]}
        await core.request(by, _UPDATE, "identity/entity/edit", link)
        notes.append(f"the Unix account {name} is linked")
    notes += await _give_roles(core, by, name, addition.shares)
    return guests.rights_in_words(name, addition.shares) if invitee.is_guest else await common_rights(core)


async def _give_roles(
    core: AccessCore, by: CallerCredentials, name: str, shares: Sequence[RepositoryShare]
) -> list[str]:
    """Gives a guest their roles, and returns a remark for each that has failed."""
    notes = []
    for share in shares:
        try:
            await core.repository_roles(by).add(name, share)
        except errors.AspenError as error:  # the person exists by now, and needs their link
            notes.append(f"{name} may lack their role in {share.repository}, so check its settings: {error}")
    return notes


async def check_name(core: AccessCore, by: CallerCredentials, params: JSON) -> JSON:
    """Checks for namesakes on behalf of `aspen account add`, which adds the person by requests of its own."""
    _check_fields(params, "name", "groups")
    name = fields.text(params, "name")
    if rule := newcomer.broken_rule(name):
        raise errors.InvalidArgument(rule)
    path = PasswordLogin("userpass", name).path

    def may_add(authorizer: Authorizer) -> bool:
        return authorizer.may(SecretsOperation.CREATE, path) or authorizer.may(_UPDATE, path)

    await core.permit(by, SecretsOperation.READ, f"{path}/namesakes", may_add)
    if groups := fields.texts(params, "groups"):
        await _check_new_groups(core, groups)
        return {"notes": []}
    return {"notes": await _check_no_namesake(core, name)}


async def _check_new_groups(core: AccessCore, groups: Sequence[str]) -> None:
    """Raises InvalidArgument if creating one of these groups would be refused for its Unix namesake."""
    for group in groups:
        await core.opened().unix_namesakes.check_group_name(group)


async def _guest_shares(core: AccessCore, by: CallerCredentials, params: JSON) -> list[RepositoryShare]:
    """Returns the repositories of `read` and `write`. Raises unless the caller may share each."""
    wanted = [RepositoryShare(name, may_write=False) for name in fields.texts(params, "read")]
    wanted += [RepositoryShare(name, may_write=True) for name in fields.texts(params, "write")]
    if wanted and not fields.boolean(params, "guest", False):
        raise errors.InvalidArgument(
            "cannot add the user: only guests can be invited to individual repositories; "
            "invite them as a guest, or name no repository"
        )
    if len(wanted) > _GUEST_REPOSITORIES_MAX:
        raise errors.InvalidArgument(
            f"a guest cannot be invited to more than {_GUEST_REPOSITORIES_MAX} repositories"
        )
    by_name = {}  # writing comes last, so it wins for a repository that is named twice
    for share in wanted:
        try:
            name = await core.repository_roles(by).check(share.repository)
        except errors.NotFound as error:
            raise errors.InvalidArgument(f"cannot add the user: {error}") from None
        by_name[name] = share._replace(repository=name)
    return list(by_name.values())


async def _check_stays_guest(core: AccessCore, name: str, groups: list[str], *, links_account: bool) -> None:
    """Raises InvalidArgument if a guest would read all open repositories in some other way."""
    if links_account:
        raise errors.InvalidArgument(
            "cannot link a Unix account to a guest: a Unix account reads every open repository"
        )
    opened = core.opened()
    sources = {f"the existing identity {name}": await opened.people.named(name)}
    for group in groups:
        if group.lower() == EVERYBODY:  # it may not exist yet
            raise errors.InvalidArgument(f"a guest cannot be a member of @{EVERYBODY}")
        if group_id := opened.identities.index.named(GROUP, group):
            sources[f"@{group}"] = await opened.people.in_groups([group_id])
    for source, person in sources.items():
        login = CallerIdentity(name=name, entity=person.name, person=person, policies=())
        subject = Subject(login, await opened.policies.acl(login))
        if decide(subject, SecretsOperation.READ, _ANY_REPOSITORY).is_allowed:
            raise errors.InvalidArgument(f"cannot add the guest: {source} may read every open repository")


async def common_rights(core: AccessCore) -> str:
    """Returns a sentence on what a new person may read through the group that everybody joins."""
    opened = core.opened()
    rows = opened.identities
    groups = (await rows.with_parents([rows.index.named(GROUP, EVERYBODY)])).values()
    grants = {name for group in groups for name in group.grants}
    policies = {name for group in groups for name in group.policies} - grants
    text = await opened.policies.text(EVERYBODY)
    if not groups:  # the first invitation creates it
        policies = {EVERYBODY}
        text = text or built_in.EVERYBODY_POLICY
    parts = []
    if EVERYBODY in policies and text in (built_in.EVERYBODY_POLICY, built_in.FORMER_EVERYBODY_POLICY):
        policies.remove(EVERYBODY)
        parts.append("each repository that does not name its readers")
    if grants:
        parts.append("the secrets that are shared with that group")
    parts += [f"what the policy {name} allows" for name in sorted(policies)]
    return f"Everybody in @{EVERYBODY} may read {', and '.join(parts) or 'nothing by that alone'}."


async def invite_again(core: AccessCore, by: CallerCredentials, params: JSON) -> JSON:
    """Issues a link for an existing user, whose password works until the link is used.

    `end_password` ends it now, since a lost device that has saved it could sign in again meanwhile.
    """
    _check_fields(params, "name", "ttl", "end_password")
    ends_password = fields.boolean(params, "end_password", False)
    login = PasswordLogin.parse(fields.text(params, "name"))
    details = {"end_password": ends_password}
    return {**await _issue(core, by, login, _ttl_s(params), details), "notes": []}


async def withdraw(core: AccessCore, by: CallerCredentials, params: JSON) -> JSON:
    _check_fields(params, "name")
    login = PasswordLogin.parse(fields.text(params, "name"))
    authorizer = await _permit(core, by, login)
    caller = acting_subject(core, by, authorizer)
    act = Act(ADMIN, "identity.withdraw", {"name": str(login)})
    with recorded(caller, "cluster", act, if_failed=True):
        mount, _ = await _existing(core, login)
    invitations = core.opened().logins.invitations
    entity = await core.opened().identities.by_alias(ENTITY, mount.accessor, login.user)
    pending = await invitations.pending(entity) if entity else None
    if entity is None or pending is None or pending.accessor != mount.accessor:
        return {"name": login.user, "withdrawn": False}
    with recorded(caller, "cluster", act):
        await invitations.withdraw(entity)
    return {"name": login.user, "withdrawn": True}


class AccountSearch(NamedTuple):
    """The `uids` of the Unix accounts with one name, by member, and the members that have not answered."""

    uids: dict[str, int]
    silent_hosts: list[str]


async def find_accounts(core: AccessCore, name: str) -> AccountSearch:
    wanted = AccountName(is_group=False, name=name, number=0)  # only the answer to the name matters
    search = AccountSearch({}, [])
    for host, answers in sorted((await core.node.ask_members([wanted])).items()):
        if not answers:
            search.silent_hosts.append(host)
            continue
        _, uid = answers[0]
        if uid is not None:
            search.uids[host] = uid
    return search


async def _check_linkable(core: AccessCore, name: str) -> None:
    """Raises unless a member has the Unix account `name`, and no other identity is linked to it."""
    uids = (await find_accounts(core, name)).uids.values()
    if not uids:
        raise errors.InvalidArgument(f"cannot add the user: no reachable member has a Unix account {name}")
    index = core.opened().identities.index
    for uid in uids:
        if uid == 0:
            raise errors.InvalidArgument(f"cannot add the user: the Unix account {name} is root")
        owner_id = index.of_account(uid, name)
        if owner_id and owner_id != index.named(ENTITY, name):
            raise errors.AlreadyExists(
                f"cannot add the user: the Unix account {name} belongs to {index.name_of(owner_id)}"
            )


async def _check_no_namesake(core: AccessCore, name: str) -> list[str]:
    """Raises AlreadyExists if the name alone could give a new person roles in repositories.

    A Unix account on any member also passes on the roles of its uid and groups. Returns a note for each
    member that could not be asked, since one that is down must not stop an invitation.
    """
    accounts = await find_accounts(core, name)
    notes = [
        f"{host} has not answered: a Unix account {name} there would pass on its roles"
        for host in accounts.silent_hosts
    ]
    if accounts.uids:
        where = ", ".join(accounts.uids) or "this host"  # a single node may have no name
        cause = f"there is a Unix account {name} on {where}, whose repository roles this person would get"
    elif await core.has_repository_role(name):
        cause = f"a repository gives a role to the name {name} already, and this person would inherit it"
    else:
        return notes
    raise errors.AlreadyExists(
        f"{cause}: choose another name, or confirm that it is the same person"
    ).because(Reason.MAY_BE_SAME_PERSON)


async def _newcomer(
    core: AccessCore,
    by: CallerCredentials,
    name: str,
    groups: list[str],
    guest_policy: str,
    notes: list[str],
    *,
    is_same_person: bool,
) -> newcomer.Newcomer:
    """Returns a person who can be added, and sets up what the first one needs. Remarks go to `notes`.

    `Newcomer` blocks, as a command does. So it runs in a thread, which hands each request back to this task.
    """

    def ask(operation: str, path: str, data: JSON) -> JSON:
        response = trio.from_thread.run(core.request, by, SecretsOperation(operation), path, data)
        notes.extend(response.warnings)
        return response.data or {}

    person = newcomer.Newcomer(name, ask, notes.append, guest_policy, is_same_person)
    is_folder_of_others = partial(trio.from_thread.run, core.is_folder_of_others, name)
    if obstacle := await trio.to_thread.run_sync(person.obstacle, is_folder_of_others):
        raise errors.AlreadyExists(f"{obstacle.cause}: choose another name, or {obstacle.advice}").because(
            obstacle.reason
        )
    await _check_new_groups(core, await trio.to_thread.run_sync(person.check_groups, groups))
    if not guest_policy:
        await trio.to_thread.run_sync(person.create_everybody)
    return person


async def _note_other_groups(core: AccessCore, name: str, groups: list[str]) -> list[str]:
    """Returns a remark if the person has more groups than were asked for, as after a refused attempt."""
    rows = core.opened().identities
    entity = await rows.get(ENTITY, rows.index.named(ENTITY, name))
    held = entity.groups if entity else ()
    wanted = {rows.index.named(GROUP, group) for group in groups}
    others = sorted(f"@{rows.index.name_of(id_)}" for id_ in held if id_ not in wanted)
    return [f"the identity {name} existed already, and stays in {', '.join(others)}"] if others else []


async def _issue(
    core: AccessCore, by: CallerCredentials, login: PasswordLogin, ttl_s: int, details: JSON
) -> JSON:
    """Stores a new invitation for an existing user, and returns its link.

    `details` are for its audit record. With `end_password` among them, the user's password ends now.
    """
    # The time is taken before the check, so that the caller's revocation meanwhile covers the link.
    now_ns = core.clock.time_ns()
    authorizer = await _permit(core, by, login)
    act = Act(ADMIN, _INVITE, _audit_details(login, ttl_s, details))
    with recorded(acting_subject(core, by, authorizer), "cluster", act):
        mount, users = await _existing(core, login)
        issuers = core.opened().invitation_issuers
        credential = await issuers.describe(authorizer.identity, core.host())
        if not await issuers.has_right(credential, login.path):
            raise errors.InvalidArgument(
                "a link created with a batch token or a token's last use would not work: use another token"
            )
        if details.get("end_password"):  # after all refusals, and before the link names the password's salt
            entity = await core.opened().identities.by_alias(ENTITY, mount.accessor, login.user)
            if entity and entity.is_disabled:
                raise errors.InvalidArgument(f"{login.user} is disabled: enable them first")
            await users.revoke_password(login.user)
        secret = SECRET_PREFIX + core.entropy.random_bytes(_SECRET_BYTES).hex()
        invitation = Invitation(
            accessor=mount.accessor,
            user=login.user,
            digest=digest_of(secret),
            salt=await users.salt_of(login.user),
            created_ns=now_ns,
            expires_ns=now_ns + ttl_s * 10**9,
            issuer=authorizer.identity.marks[0],
            makers=authorizer.identity.lineage,
            credential=credential,
        )
        entity_id = await core.opened().logins.invitations.store(invitation)
    # Browsers do not send a fragment, so the secret reaches no log of a proxy.
    link = f"/{PAGE}#{quote(login.method)}/{quote(login.user)}/{secret}"
    return {"name": login.user, "id": entity_id, "link": link, "expires_ns": invitation.expires_ns}


def _audit_details(login: PasswordLogin, ttl_s: int, details: JSON) -> dict[str, object]:
    """Returns the fields of an invitation's audit record, with those of the details that apply."""
    applying = {field: value for field, value in details.items() if value}
    return {"name": str(login), "ttl": ttl_s, **applying}


async def _permit(core: AccessCore, by: CallerCredentials, login: PasswordLogin) -> Authorizer:
    """Raises AccessDenied unless the caller may set the password."""

    def allows(authorizer: Authorizer) -> bool:
        if not may_invite(authorizer, login):
            raise errors.AccessDenied(f"permission denied: no policy allows update on {login.path}/password")
        return True

    # The record has a path of its own, or it would read as if the password had been set.
    return await core.permit(by, _UPDATE, f"{login.path}/invitation", allows)


async def _find(core: AccessCore, login: PasswordLogin) -> tuple[EngineMount, PasswordUsers] | None:
    mounts = core.opened().mounts
    if mount := (await mounts.table()).get(f"auth/{login.method}"):
        users = mounts.engine(mount)
        if isinstance(users, PasswordUsers) and await users.exists(login.user):
            return mount, users
    return None


async def _existing(core: AccessCore, login: PasswordLogin) -> tuple[EngineMount, PasswordUsers]:
    if method := await _find(core, login):
        return method
    raise errors.NotFound(f"there is no login {str(login)[:200]!r} with a password")


def _ttl_s(params: JSON) -> int:
    ttl_s = fields.duration_s(params, "ttl") or TTL_S
    if not 0 < ttl_s <= TTL_S_MAX:
        raise errors.InvalidArgument(f"a link cannot be valid for more than {TTL_S_MAX // 86400} days")
    return ttl_s


def _check_fields(params: JSON, *known: str) -> None:
    if unknown := params.keys() - known:
        raise errors.InvalidArgument(
            f"no field is called {min(unknown)!r:.40}; the valid fields are {', '.join(known)}"
        ).because(Reason.UNKNOWN_FIELD)
