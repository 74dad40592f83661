"""The inventory of credentials: what somebody holds or has made, and how each one ends.

`aspen access show`, `aspen identity revoke` and a person's account all read it. A new kind of credential is a
function in `_KINDS`; a feature appends its own to `AccessCore.credential_kinds`. Callers check the rights.

A *mark* is a text such as `entity:ID`, `uid:1000` or `token:ACCESSOR`. A credential has marks for who uses
it, and others for who has made it. It concerns a holder if one of them is among `Holder.marks`.
"""

import shlex
from collections.abc import Awaitable, Callable, Sequence, Set
from contextlib import suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple, Protocol, runtime_checkable

import trio
lazy from cryptography import x509

from aspenfs import errors
from aspenfs.features.access.core.identity.duplicates import Duplicates
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.identity.rows import IdentitySubject, Invitation
from aspenfs.features.access.core.logins.approle import AppRoles
from aspenfs.features.access.core.logins.userpass import PasswordUsers
from aspenfs.features.access.core.request import JSON, SecretsOperation, SecretsRequest, SecretsResponse
from aspenfs.features.access.core.router import AccessCore, CallerCredentials
from aspenfs.features.access.core.tokens.token_rows import ADDRESS, ORPHAN_OF, StoredToken, Token
from aspenfs.features.access.service.holders import Holder, HolderLogin, ScannedTokens, stored_tokens
from aspenfs.features.access.service.rights.credentials import token_label

SEPARATE_IDENTITY: Final = "identity"  # the kind of a `Held` that is a likely duplicate of its holder
_SUBJECTS_MAX: Final = 200  # certificates that are read for their names; further ones have only a number


class Held(NamedTuple):
    """One credential, as seen from a holder. Its `relation` to that holder is one of these:

        own        the holder uses it
        made       a machine uses it, and the holder has made it, or the credential that it descends from
        outside    it does not end with the holder, or may be somebody else's; `label` says what to do
        void       it is not valid, so it is not listed; ending it stops a request that would revive it

    It ends by the revocation of its `token`, and then by `end`, which gets the caller and can be repeated.
    `advice` applies after that. `makers` are marks, as in `CallerIdentity.makers`. A certificate has a
    `serial`.
    """

    kind: str
    label: str
    end: Callable[[CallerCredentials], Awaitable[object]] | None = None
    relation: Literal["own", "made", "outside", "void"] = "own"
    token: StoredToken | None = None
    advice: str = ""
    makers: Sequence[str] = ()
    serial: str = ""
    invitation: Invitation | None = None

    @property
    def accessor(self) -> str:
        return self.token.token.accessor if self.token else ""

    @property
    def is_own(self) -> bool:
        return self.relation == "own"

    @property
    def is_for_machine(self) -> bool:
        return self.relation == "made"

    @property
    def outlives_holder(self) -> bool:
        return self.relation == "outside"

    @property
    def is_void(self) -> bool:
        return self.relation == "void"


CredentialKind = Callable[[AccessCore, Holder], Awaitable[list[Held]]]


@runtime_checkable
class CertificateAuthority(Protocol):
    async def requested_by(self, marks: Set[str]) -> list[str]: ...
    async def authorities_requested_by(self, marks: Set[str]) -> list[str]: ...
    async def issuer_certificates(self) -> list[Any]: ...
    async def handle(self, request: SecretsRequest) -> SecretsResponse: ...


def kinds(core: AccessCore) -> list[CredentialKind]:
    """Returns all kinds, in the order in which they must end."""
    return [*core.credential_kinds, *_KINDS]


async def held_by(
    core: AccessCore, holder: Holder, *, tokens_only: bool = False, scanned: ScannedTokens | None = None
) -> list[Held]:
    """Returns a holder's credentials. With `scanned`, the tokens are not read again. Raises Sealed."""
    credentials: list[Held] = []
    for kind in [*core.credential_kinds, _tokens] if tokens_only else kinds(core):
        if kind is _tokens:
            credentials += await _tokens(core, holder, scanned)
        else:
            credentials += await kind(core, holder)
    valid = [held for held in credentials if not held.is_void]
    return distinct([held for held in valid if held.token or not tokens_only])


def distinct(held: Sequence[Held]) -> list[Held]:
    """Returns each credential once, as the first kind has named it."""
    by_key: dict[str, Held] = {}
    for credential in held:
        by_key.setdefault(credential.accessor or credential.serial or credential.label, credential)
    return list(by_key.values())


async def revoke_tokens(core: AccessCore, held: Sequence[Held]) -> None:
    """Revokes the tokens of these credentials, many with each commit."""
    await core.opened().tokens.rows.revoke(*(credential.token.id for credential in held if credential.token))


def described(core: AccessCore, held: Held) -> dict[str, Any]:
    """Returns a credential for JSON and the pages. What is not recorded is empty or 0."""
    token = held.token.token if held.token else None
    name = ""
    if token:
        meta = token.meta or {}
        name = meta.get("name") or meta.get("client") or token.display_name
    timed = token or held.invitation  # only these two record their times
    return {
        "kind": held.kind,
        "credential": held.label,
        "name": name,
        "relation": held.relation,
        "made_by": _maker_name(core, held.makers),
        "accessor": held.accessor,
        "address": token.login.get(ADDRESS, "") if token else "",
        "created_ns": timed.created_ns if timed else 0,
        "expires_ns": timed.expires_ns if timed else 0,
    }


def _maker_name(core: AccessCore, makers: Sequence[str]) -> str:
    """Returns the name in the first of these marks that is no token's, or ""."""
    mark = next((mark for mark in makers if not mark.startswith("token:")), "")
    kind, _, maker = mark.partition(":")
    if kind == "entity":
        return IdentityIndex(core.store).name_of(maker) or maker
    return f"uid {maker}" if kind == "uid" else maker


async def _write(core: AccessCore, path: str, data: JSON, by: CallerCredentials) -> None:
    await core.request(by, SecretsOperation.UPDATE, path, data)


async def _secret_ids(core: AccessCore, holder: Holder) -> list[Held]:
    """Returns the secret IDs of the holder's own AppRoles, and those that it has made for other roles."""
    mounts = core.opened().mounts
    credentials = []
    for mount in list((await mounts.table()).values()):
        if isinstance(roles := mounts.engine(mount), AppRoles):
            own_roles = {login.name for login in holder.logins if login.mount.accessor == mount.accessor}
            for role, accessor in await roles.secret_ids_held(own_roles, holder.marks):
                path = f"{mount.path}/role/{role}/secret-id-accessor/destroy"
                end = partial(_write, core, path, {"secret_id_accessor": accessor})
                label = f"secret ID {accessor} of {HolderLogin(mount, role, '')}"
                makers = await roles.secret_id_makers(role, accessor)
                credentials.append(
                    Held("secret-id", label, end, "own" if role in own_roles else "made", makers=makers)
                )
    return credentials


async def _tokens(core: AccessCore, holder: Holder, scanned: ScannedTokens | None = None) -> list[Held]:
    """Returns the tokens that a holder uses or has made, each followed by the certificates leased to it.

    A token that is disabled together with the holder counts as its own. An orphan that the holder has made
    does not end with it, so it is listed as `outside`.
    """
    credentials = []
    marks = holder.marks
    async for stored, identity in stored_tokens(core, scanned):
        token = stored.token
        is_own = not marks.isdisjoint(identity.marks) or token.creator in holder.ids
        if is_own or not marks.isdisjoint(identity.makers):
            held = Held(_kind_of(token), token_label(token), token=stored, makers=identity.makers)
            if not is_own:
                label = f"{held.label} of {identity.entity}" if identity.entity else held.label
                held = held._replace(relation="made", label=label)
            credentials.append(held)
            credentials += await leased_to(core, held)
        elif not marks.isdisjoint(makers := token.login.get(ORPHAN_OF, "").splitlines()):
            command = f"aspen secrets write auth/token/revoke-accessor accessor={token.accessor}"
            label = f"the orphan {token_label(token)}: `{command}` ends it"
            credentials.append(Held("token", label, relation="outside", makers=makers))
    return credentials


def _kind_of(token: Token) -> str:
    if token.scope:
        return "personal-token"
    is_login = token.identity and not token.path.startswith("auth/token/")
    return "session" if is_login else "token"


async def leased_to(core: AccessCore, token: Held) -> list[Held]:
    """Returns the certificates that end with a token, whoever uses them."""
    opened = core.opened()
    certificates = list[Held]()
    async for lease in opened.leases.of_token(token.accessor):
        serial = lease.data.get("serial_number")
        # `place[0]` is the mount whose path revokes the lease.
        place = await opened.mounts.find(lease.revoke)
        if serial and place and isinstance(engine := opened.mounts.engine(place[0]), CertificateAuthority):
            subject = await _subject(engine, serial) if len(certificates) < _SUBJECTS_MAX else ""
            label = f"certificate {serial} of {place[0].path}/{subject}, leased to token {token.accessor}"
            certificates.append(Held("certificate", label, relation=token.relation, serial=serial))
    return certificates


async def _invitations(core: AccessCore, holder: Holder) -> list[Held]:
    """Returns a holder's own link, and those that it has issued, since it could use them too."""
    opened = core.opened()

    async def end(entity: IdentitySubject, by: CallerCredentials) -> None:
        await opened.logins.invitations.withdraw(entity)

    links = []
    for id_ in opened.identities.index.below("invited"):
        await trio.lowlevel.checkpoint()
        entity = await opened.identities.get(ENTITY, id_)
        if entity is None or entity.invitation is None:
            continue
        invitation = entity.invitation
        makers = invitation.makers.splitlines()
        is_own = id_ in holder.ids or invitation.issuer in holder.marks
        is_related = is_own or not holder.marks.isdisjoint(makers)
        if is_related and await opened.logins.invitations.pending(entity):
            label = f"the link that sets the password of {invitation.user}"
            links.append(
                Held(
                    "invitation",
                    label,
                    partial(end, entity),
                    "own" if is_own else "made",
                    makers=makers,
                    invitation=invitation,
                )
            )
    return links


async def _passwords(core: AccessCore, holder: Holder) -> list[Held]:
    async def end(users: PasswordUsers, name: str, by: CallerCredentials) -> None:
        await users.revoke_password(name)

    passwords = []
    for login in holder.logins:
        users = core.opened().mounts.engine(login.mount)
        if not isinstance(users, PasswordUsers):
            continue
        path = f"{shlex.quote(login.mount.path)}/users/{login.name}/password"
        passwords.append(
            Held(
                "password",
                f"the password of {login}",
                partial(end, users, login.name),
                "own" if await users.has_password(login.name) else "void",
                advice=f"`aspen secrets write {path} password` sets a new one",
            )
        )
    return passwords


async def _second_factors(core: AccessCore, holder: Holder) -> list[Held]:
    async def end(users: PasswordUsers, name: str, by: CallerCredentials) -> None:
        await users.revoke_password(name)  # if that fails, the factor must go on guarding it
        await users.factors.reset(name)

    factors = []
    for login in holder.logins:
        users = core.opened().mounts.engine(login.mount)
        if isinstance(users, PasswordUsers) and users.factors.has(login.name):
            label = f"the second factor of {login}"
            factors.append(Held("second-factor", label, partial(end, users, login.name)))
    return factors


async def _ssh_keys(core: AccessCore, holder: Holder) -> list[Held]:
    async def end(entity: str, fingerprint: str, by: CallerCredentials) -> None:
        with suppress(errors.NotFound):
            await core.opened().personal.remove_key(entity, fingerprint)

    return [
        Held(
            "ssh-key",
            f"SSH key {key.fingerprint} ({key.title})",
            partial(end, entity, key.fingerprint),
            "own" if entity in holder.ids else "made",
        )
        # The first id is that of its entity. The others are of entities that were merged into it.
        for entity, key in await core.opened().personal.keys_held(holder.ids[:1], holder.marks)
    ]


async def _certificates(core: AccessCore, holder: Holder) -> list[Held]:
    """Returns the certificates that a holder has requested, from each PKI mount that has an issuer.

    It adds `outside` entries for the certificates of PKI and SSH mounts that cannot be traced to a holder.
    """
    mounts = core.opened().mounts
    credentials = list[Held]()
    for mount in list((await mounts.table()).values()):
        engine = mounts.engine(mount)
        if isinstance(engine, CertificateAuthority) and await engine.issuer_certificates():
            for serial in await engine.requested_by(holder.marks):
                end = partial(_write, core, f"{mount.path}/revoke", {"serial_number": serial})
                subject = await _subject(engine, serial) if len(credentials) < _SUBJECTS_MAX else ""
                label = f"certificate {serial} of {mount.path}/{subject}"
                credentials.append(Held("certificate", label, end, "made", serial=serial))
            credentials += await _authorities(engine, mount.path, holder)
            untraced = (
                f"certificates of {mount.path}/ that somebody else has requested, that their role does not "
                "store, or whose requester is not recorded"
            )
            credentials.append(Held("certificate", untraced, relation="outside"))
        elif mount.type == "ssh" and (holder.ids or holder.names):
            label = f"SSH certificates of {mount.path}/ for logins to hosts or as others, until they expire"
            credentials.append(Held("ssh-certificate", label, relation="outside"))
    return credentials


async def _authorities(engine: CertificateAuthority, path: str, holder: Holder) -> list[Held]:
    """Returns the CAs that a holder has had signed. They stay valid, since servers depend on them."""
    authorities = []
    for serial in await engine.authorities_requested_by(holder.marks):
        label = (
            f"the intermediate CA {serial} of {path}/{await _subject(engine, serial)}, which stays valid: "
            f"if they may have its key, replace it, and run "
            f"`aspen secrets write {shlex.quote(path)}/revoke serial_number={serial}`"
        )
        authorities.append(Held("intermediate-ca", label, relation="outside", serial=serial))
    return authorities


async def _subject(engine: CertificateAuthority, serial: str) -> str:
    """Returns a certificate's subject for a label, such as " (CN=web)", or "" if it cannot be read."""
    await trio.lowlevel.checkpoint()
    with suppress(errors.NotFound, ValueError):  # no certificate may stop a revocation
        stored = (await engine.handle(SecretsRequest(SecretsOperation.READ, f"cert/{serial}"))).data or {}
        return f" ({x509.load_pem_x509_certificate(stored['certificate'].encode()).subject.rfc4514_string()})"
    return ""


async def _accounts(core: AccessCore, holder: Holder) -> list[Held]:
    """Returns the ways to log in that need nothing that is stored here."""
    labels = []
    for login in holder.logins:
        if login.mount.type in ("jwt", "oidc"):
            labels.append(f"the provider's account {login}: close it there, or keep this identity disabled")
        elif isinstance(roles := core.opened().mounts.engine(login.mount), AppRoles) and login.name:
            with suppress(errors.NotFound):
                role = await roles.handle(SecretsRequest(SecretsOperation.READ, f"role/{login.name}"))
                if (role.data or {}).get("bind_secret_id") is False:
                    labels.append(f"the role ID of {login}, which needs no secret ID: write a new one")
    if holder.uid is not None and (holder.ids or holder.names):
        labels.append(f"the Unix account {holder.account}: lock it on each host")
    return [Held("account", label, relation="outside") for label in labels]


async def _separate_identities(core: AccessCore, holder: Holder) -> list[Held]:
    """Returns the identities that have the holder's address. They do not end, since they may be another's."""
    opened = core.opened()
    duplicates = await Duplicates(opened.identities, opened.mounts).of(holder.ids[0]) if holder.ids else []
    identities = []
    for duplicate in duplicates:
        login = shlex.quote(duplicate.login)
        state = "disabled " if duplicate.entity.is_disabled else ""
        label = (
            f"the {state}separate identity {duplicate.login} <{duplicate.address}>, which has their address: "
            f"if it is theirs, run `aspen identity disable {login}`, and `revoke` and `exposed` likewise"
        )
        identities.append(Held(SEPARATE_IDENTITY, label, relation="outside"))
    return identities


# In the order in which they must end: secret IDs give tokens, and tokens may be allowed to set a password.
_KINDS: Final[Sequence[CredentialKind]] = (
    _secret_ids,
    _tokens,
    _invitations,
    _passwords,
    _second_factors,
    _ssh_keys,
    _certificates,
    _accounts,
    _separate_identities,
)
