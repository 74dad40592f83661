"""The routes, login and renewal of auth/cert. Paths and fields are Vault's.

Nothing here knows TLS. A login takes the chain in `CallerCredentials.certificates`, and relies on whoever put
it there to have proved that the caller holds the private key of the first certificate. The HTTPS address does
that by its handshake (`web/client_certificates.py`). Any other transport makes its own proof, bound to the
connection so that it cannot be replayed, and then calls:

    caller = CallerCredentials(remote=address, certificates=(own_der, *intermediates_der))
    await core.request(caller, SecretsOperation.UPDATE, "auth/cert/login", {"name": role})

It need check nothing else of the chain. A renewal needs the same `certificates` beside the token, unless the
mount has `disable_binding`. Never fill that field from a header or a body: certificates are public.

    cert/NAME       a role (`roles.py`)
    config          the mount's settings
    crl/NAME        see `revocation.py`
"""

import base64
import json
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.serialization import Encoding

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor
from aspenfs.features.access.core.logins import names, role_fields
from aspenfs.features.access.core.logins.cert import chains
from aspenfs.features.access.core.logins.cert.revocation import Revocations
from aspenfs.features.access.core.logins.cert.roles import CertRole, common_name
from aspenfs.features.access.core.logins.method import (
    TOKEN_FIELDS,
    AuthMethodType,
    Login,
    LoginRefusal,
    MethodContext,
    TokenParameters,
)
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields
from aspenfs.features.access.core.tokens.token_rows import Token
from aspenfs.state_machine.retry import Retry

ROLES_TRIED_MAX: Final = 200  # by a login that names none
# Vault's older names of fields, each with the present one.
_OLDER: Final = {
    "policies": "token_policies",
    "ttl": "token_ttl",
    "max_ttl": "token_max_ttl",
    "period": "token_period",
    "bound_cidrs": "token_bound_cidrs",
}
_NO_OCSP: Final = {
    "ocsp_ca_certificates": "",
    "ocsp_enabled": False,
    "ocsp_fail_open": False,
    "ocsp_max_retries": 4,
    "ocsp_query_all_servers": False,
    "ocsp_servers_override": [],
    "ocsp_this_update_max_age": 0,
}
_NO_SETTINGS: Final = {"enable_metadata_on_failures": False, "ocsp_cache_size": 0, "role_cache_size": 0}
_ROLE: Final = TOKEN_FIELDS | Fields(
    "allowed_common_names allowed_dns_sans allowed_email_sans allowed_metadata_extensions allowed_names "
    "allowed_organizational_units allowed_organizations allowed_uri_sans bound_cidrs certificate "
    "display_name max_ttl period policies required_extensions ttl",
    alias_metadata=None,
    lease=0,
    **_NO_OCSP,
)
_CONFIG: Final = Fields(
    "disable_binding enable_identity_alias_metadata",
    enable_metadata_on_failures=False,
    ocsp_cache_size=(0, 100),  # Vault shows 0, and documents 100
    role_cache_size=(0, 200),
)
_A_ROLE: Final = "auth/cert/certs/{name}"
_A_CRL: Final = "auth/cert/crls/{name}"
_ROUTES: Final = (
    ApiRoute("auth/cert/login", update=Fields("name"), is_login=True),
    ApiRoute("auth/cert/certs", list=NONE),
    ApiRoute(_A_ROLE, read=NONE, update=_ROLE, delete=NONE),
    ApiRoute("auth/cert/config", read=NONE, update=_CONFIG),
    ApiRoute("auth/cert/crls", list=NONE),
    ApiRoute(_A_CRL, read=NONE, update=Fields("crl", url=""), delete=NONE),
)


@dataclass(frozen=True, slots=True)
class CertConfig:
    """A mount's settings. The fields have Vault's names."""

    disable_binding: bool = False
    enable_identity_alias_metadata: bool = False


class _Match(NamedTuple):
    name: str
    role: CertRole
    path: chains.Chain  # from the client's own certificate to one that the role trusts


class CertLogins:
    """The engine of a mount of the cert method."""

    def __init__(self, context: MethodContext) -> None:
        self._context = context
        self._storage = context.storage
        self._revocations = Revocations(context)

    async def login(self, request: SecretsRequest) -> Login:
        wanted = fields.text(request.data, "name", "").lower()
        if not request.caller.certificates:
            raise errors.InvalidArgument("client certificate must be supplied: connect to the HTTPS address")
        checked_ns = self._context.clock.time_ns()  # a certificate's own start is backdated
        name, role, path = await self._match(request.caller.certificates, wanted, self._context.login_work)
        metadata = role.metadata(name, path[0])
        chain = " ".join(base64.b64encode(link.public_bytes(Encoding.DER)).decode() for link in path)
        return Login(
            alias=common_name(path[0]),
            parameters=role,
            metadata=metadata,
            alias_metadata=metadata if (await self._config()).enable_identity_alias_metadata else {},
            display_name=role.display_name,
            # A batch token is never renewed, and has no room for a chain.
            renewal={} if role.kind(self._context.tuned()) == "batch" else {"name": name, "chain": chain},
            issued_ns=int(path[0].not_valid_before_utc.timestamp()) * 10**9,
            maker=await self._revocations.requester(path[0]),
            made_ns=checked_ns,
        )

    async def renew(self, token: Token, caller: CallerIdentity) -> TokenParameters:
        chain = [base64.b64decode(encoded) for encoded in token.login["chain"].split()]
        if not (await self._config()).disable_binding and list(caller.certificates[:1]) != chain[:1]:
            raise errors.InvalidArgument("renewal requires the client certificate that was used to log in")
        try:
            role = (await self._match(chain, token.login["name"], self._context.work)).role
        except LoginRefusal as refusal:
            raise errors.InvalidArgument(f"not renewing: {refusal}") from None
        role.check_same_policies(token)
        return role

    async def would_repeat(self, caller: CallerIdentity) -> bool:
        """Whether a login by the chain of `caller` would give the policies and metadata that it has."""
        try:
            name, role, path = await self._match(caller.certificates, "", self._context.work)
        except LoginRefusal:
            return False
        differing = {*role.token_policies} ^ {*caller.policies}
        return differing <= {"default"} and role.metadata(name, path[0]) == caller.metadata

    async def _match(self, shown: Sequence[bytes], wanted: str, work: Executor) -> _Match:
        """Returns the first role that admits the chain `shown`. Unless `wanted` is "", only that is tried.

        Raises LoginRefusal.
        """
        listed = [wanted[:200]] if wanted else self._storage.names("cert/", limit=ROLES_TRIED_MAX + 1)
        if len(listed) > ROLES_TRIED_MAX:
            raise errors.InvalidArgument("name: required, since this mount has many roles")
        entries = await self._storage.get_many([f"cert/{name}" for name in listed])
        rows = {name: entry.value for name, entry in zip(listed, entries, strict=True) if entry is not None}
        now = datetime.fromtimestamp(self._context.clock.time_ns() // 10**9, UTC)
        for match in await work(partial(_matches, shown, rows, now)):
            if not await self._revocations.has(match.path):
                return match
        raise LoginRefusal("a certificate in the chain is revoked")

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        kind, _, name = request.path.lower().partition("/")
        match kind, request.operation:
            case "crls", _:
                return await self._revocations.handle(name, request)
            case "config", SecretsOperation.READ:
                return SecretsResponse(data={**asdict(await self._config()), **_NO_SETTINGS})
            case "config", _:
                config = role_fields.changed(await self._config(), request.data, {})
                await self._storage.commit({"config": json.dumps(asdict(config)).encode()})
            case _, SecretsOperation.LIST:
                return names.listed(self._storage.names("cert/"))
            case _, SecretsOperation.READ:
                if (entry := await self._storage.get(f"cert/{name}")) is None:
                    raise errors.NotFound
                values = {**json.loads(entry.value), **_NO_OCSP, "alias_metadata": {}}
                used = {older: newer for older, newer in _OLDER.items() if values[newer]}
                return SecretsResponse(data=role_fields.shown(values, used))
            case _, SecretsOperation.DELETE:
                await self._storage.commit({f"cert/{name}": None})
            case _:
                return await self._write(names.checked(name, "name"), request.data)
        return DONE

    async def exists(self, path: str) -> bool:
        return True

    async def tidy(self, now_ns: int) -> None:
        pass

    async def _config(self) -> CertConfig:
        entry = await self._storage.get("config")
        return CertConfig(**json.loads(entry.value)) if entry is not None else CertConfig()

    async def _write(self, name: str, data: JSON) -> SecretsResponse:
        row = f"cert/{name}"
        retry = Retry()
        while retry.attempt():
            entry = await self._storage.get(row)
            former = CertRole(**json.loads(entry.value)) if entry is not None else None
            role = role_fields.changed(former or CertRole(), data, _OLDER)
            role = replace(role, display_name=role.display_name or name)
            warnings = [
                *role.check(self._context.tuned(), former),
                *await self._context.work(role.check_fields),
            ]
            with suppress(errors.Conflict):  # another request has changed the role meanwhile
                expected = {row: entry.revision if entry is not None else 0}
                await self._storage.commit({row: json.dumps(asdict(role)).encode()}, expected)
                return SecretsResponse(warnings=warnings)


def _matches(shown: Sequence[bytes], rows: Mapping[str, bytes], now: datetime) -> Sequence[_Match]:
    """Returns the roles that admit a chain, first those that trust the client's certificate itself.

    Revocation is not checked. Raises LoginRefusal if no role admits the chain.
    """
    chain = chains.parsed(shown)
    matches = []
    cause = "no role trusts the certificate"
    if not common_name(chain[0]):
        raise LoginRefusal("the certificate must have exactly one common name")
    for name, row in rows.items():
        role = CertRole(**json.loads(row))
        try:
            if (path := chains.verified(chain, role.trusted(), now)) is not None:
                role.check_constraints(path[0])
                matches.append(_Match(name, role, path))
        except LoginRefusal as refusal:
            cause = str(refusal)
    if not matches:
        raise LoginRefusal(cause)
    return sorted(matches, key=lambda match: len(match.path) > 1)


METHOD: Final = AuthMethodType(
    CertLogins,
    _ROUTES,
    refusal="failed to match all constraints for this login certificate; the reason is in the audit trail",
    folded=(_A_ROLE, _A_CRL),
)
