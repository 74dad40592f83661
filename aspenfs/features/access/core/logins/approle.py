"""auth/approle: programs log in with a role ID and a secret ID. Paths, fields and messages are Vault's.

The rows:

    role/NAME       a role
    id/DIGEST       the role's name, by the digest of its role ID
    secret/…        see `secret_ids.py`
"""

import json
from collections.abc import Callable, Sequence, Set
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import addresses, names, role_fields
from aspenfs.features.access.core.logins.lockout import Lockouts
from aspenfs.features.access.core.logins.method import (
    TOKEN_FIELDS,
    AuthMethodType,
    Login,
    LoginRefusal,
    MethodContext,
    TokenParameters,
)
from aspenfs.features.access.core.logins.secret_ids import SecretId, SecretIds, new_id
from aspenfs.features.access.core.mounts import Tuning
from aspenfs.features.access.core.request import (
    DONE,
    JSON,
    CallerIdentity,
    SecretsOperation,
    SecretsRequest,
    SecretsResponse,
)
from aspenfs.features.access.core.schema import NONE, ApiRoute, Fields
from aspenfs.features.access.core.storage import EngineStorage
from aspenfs.features.access.core.tokens.digests import CredentialDigests
from aspenfs.features.access.core.tokens.token_rows import Token
from aspenfs.seams import Clock, Entropy
from aspenfs.state_machine.retry import Retry

_WRITES: Final = (SecretsOperation.CREATE, SecretsOperation.UPDATE)
# Vault's older names of fields, each with the present one.
_OLDER: Final = {
    "policies": "token_policies",
    "period": "token_period",
    "bound_cidr_list": "secret_id_bound_cidrs",
    "enable_local_secret_ids": "local_secret_ids",
}
_ENTITY: Final = "approle:"  # before the name of a role; no user can have a name with ':'

_APPROLE: Final = TOKEN_FIELDS | Fields(
    "bind_secret_id bound_cidr_list enable_local_secret_ids local_secret_ids period policies role_id "
    "secret_id_bound_cidrs secret_id_num_uses secret_id_ttl",
    alias_metadata=None,
)
_NEW_SECRET_ID: Final = Fields("cidr_list metadata num_uses token_bound_cidrs ttl")
_SECRET_ID: Final = Fields("secret_id")
_SECRET_ID_ACCESSOR: Final = Fields("secret_id_accessor")
_AN_APPROLE: Final = "auth/approle/role/{role_name}"
# These begin like the paths of secret IDs, but are fields of the role.
_FIELDS: Final = ("secret-id-num-uses", "secret-id-ttl", "secret-id-bound-cidrs")


def _role_field(path: str, names: str = "") -> ApiRoute:
    """Returns the route that reads, writes and resets a single field of an AppRole."""
    accepted = Fields(names or path.replace("-", "_"))
    return ApiRoute(f"{_AN_APPROLE}/{path}", read=NONE, update=accepted, delete=NONE)


_ROUTES: Final = (
    ApiRoute("auth/approle/login", update=Fields("role_id secret_id"), is_login=True),
    ApiRoute("auth/approle/role", list=NONE),
    ApiRoute(_AN_APPROLE, read=NONE, create=_APPROLE, update=_APPROLE, delete=NONE),
    _role_field("bind-secret-id"),
    _role_field("bound-cidr-list", "bound_cidr_list secret_id_bound_cidrs"),
    _role_field("period", "period token_period"),
    _role_field("policies", "policies token_policies"),
    _role_field("secret-id-bound-cidrs"),
    _role_field("secret-id-num-uses"),
    _role_field("secret-id-ttl"),
    _role_field("token-bound-cidrs"),
    _role_field("token-max-ttl"),
    _role_field("token-num-uses"),
    _role_field("token-ttl"),
    ApiRoute(f"{_AN_APPROLE}/custom-secret-id", update=_NEW_SECRET_ID | _SECRET_ID),
    ApiRoute(f"{_AN_APPROLE}/local-secret-ids", read=NONE),
    ApiRoute(f"{_AN_APPROLE}/role-id", read=NONE, update=Fields("role_id")),
    ApiRoute(f"{_AN_APPROLE}/secret-id", update=_NEW_SECRET_ID, list=NONE),
    ApiRoute(f"{_AN_APPROLE}/secret-id/destroy", update=_SECRET_ID, delete=_SECRET_ID),
    ApiRoute(f"{_AN_APPROLE}/secret-id/lookup", update=_SECRET_ID),
    ApiRoute(
        f"{_AN_APPROLE}/secret-id-accessor/destroy", update=_SECRET_ID_ACCESSOR, delete=_SECRET_ID_ACCESSOR
    ),
    ApiRoute(f"{_AN_APPROLE}/secret-id-accessor/lookup", update=_SECRET_ID_ACCESSOR),
    ApiRoute("auth/approle/tidy", update=NONE),
    ApiRoute("auth/approle/tidy/secret-id", update=NONE),
)


@dataclass(frozen=True, slots=True, kw_only=True)
class AppRole(TokenParameters):
    """A stored AppRole. The fields have Vault's names."""

    name: str
    role_id: str
    bind_secret_id: bool = True
    secret_id_bound_cidrs: Sequence[str] = ()
    secret_id_num_uses: int = 0
    secret_id_ttl: int = 0
    local_secret_ids: bool = False

    @property
    def login(self) -> Login:
        """What all logins of the role have in common. Its secret IDs share one alias."""
        return Login(
            alias=self.role_id,
            parameters=self,
            alias_metadata={"role_name": self.name},
            entity=_ENTITY + self.name,
        )


class AppRoles:
    """The engine of an AppRole mount. `tuned` returns the mount's current limits."""

    def __init__(
        self,
        storage: EngineStorage,
        clock: Clock,
        entropy: Entropy,
        tuned: Callable[[], Tuning] = Tuning,
        context: MethodContext | None = None,
    ) -> None:
        self._context = context
        self._storage = storage
        self._entropy = entropy
        self._tuned = tuned
        self._digests = CredentialDigests(storage, entropy)
        self._secrets = SecretIds(storage, clock, entropy, self._digests, tuned)
        self.lockouts = Lockouts("approle", storage, clock, entropy, tuned)

    async def renew(self, token: Token, caller: CallerIdentity) -> TokenParameters:
        """Returns the role of `token` as it is now. Raises InvalidArgument if it has been deleted."""
        name = token.entity.removeprefix(_ENTITY)
        role = await self._get(name)
        if role is None:
            raise errors.InvalidArgument(f'role "{name}" does not exist during renewal')
        return role

    async def handle(self, request: SecretsRequest) -> SecretsResponse:
        operation = request.operation
        data = request.data
        kind, _, rest = request.path.rstrip("/").partition("/")
        name, _, below = rest.partition("/")
        name = name.lower()
        match kind, operation:
            case "tidy", _:
                await self._secrets.tidy()
                return SecretsResponse(status=202, warnings=["Tidy operation successfully finished."])
            case "role", SecretsOperation.LIST if not rest:
                return names.listed(self._storage.names("role/"))
            case "role", _ if below.startswith(("secret-id", "custom-secret-id")) and below not in _FIELDS:
                role = _existing(name, await self._get(name))
                return await self._secrets.handle(role.name, _limits(role), below, request)
            case "role", _:
                retry = Retry()
                while retry.attempt():
                    former, revision = await self._read(name)
                    with suppress(errors.Conflict):  # another request has changed the role meanwhile
                        if not below:
                            return await self._role(name, former, revision, operation, data)
                        field = below.replace("-", "_")
                        return await self._field(_existing(name, former), revision, field, operation, data)
        raise errors.NotFound(f"no handler for this path: auth/approle/{request.path}")

    async def exists(self, path: str) -> bool:
        kind, _, rest = path.partition("/")
        return kind != "role" or "/" in rest or self._storage.stat(f"role/{rest.lower()}") is not None

    async def tidy(self, now_ns: int) -> None:
        await self._secrets.tidy()
        await self.lockouts.tidy()

    async def login_named(self, entity: str) -> Login | None:
        """Returns the login of the role whose tokens have the name `entity`, if there is one."""
        role = await self._get(entity.removeprefix(_ENTITY)) if entity.startswith(_ENTITY) else None
        return role.login if role else None

    async def secret_ids_held(self, roles: Set[str], marks: Set[str]) -> list[tuple[str, str]]:
        return await self._secrets.held(roles, marks)

    async def secret_id_makers(self, role: str, accessor: str) -> list[str]:
        entry = await self._storage.get(f"maker/{role}/{accessor}")
        return entry.value.decode().splitlines() if entry else []

    async def name_of(self, role_id: str) -> str:
        """Returns the name of the role with this role ID, or ""."""
        entry = await self._storage.get(f"id/{await self._digests.of(role_id)}")
        return entry.value.decode() if entry is not None else ""

    async def _get(self, name: str) -> AppRole | None:
        return (await self._read(name))[0]

    async def _read(self, name: str) -> tuple[AppRole | None, int]:
        """Returns a role and the revision of its row, or None and 0."""
        entry = await self._storage.get(f"role/{name}")
        return (None, 0) if entry is None else (AppRole(**json.loads(entry.value)), entry.revision)

    async def _put(self, role: AppRole, former: AppRole | None, revision: int) -> SecretsResponse:
        """Validates a role, and stores it in place of `former`, which was read at `revision`.

        Raises InvalidArgument if its role ID is taken or its fields contradict each other, and Conflict if
        the stored role has changed.
        """
        before = former or AppRole(name="", role_id="")
        if not role.role_id:
            raise errors.InvalidArgument("role_id: must not be empty; leave it out to get a random one")
        if role.local_secret_ids and not before.local_secret_ids:
            raise errors.InvalidArgument("local_secret_ids: is not supported by aspenfs; leave it out")
        warnings = role.check(self._tuned(), before)
        if not role.bind_secret_id and not role.secret_id_bound_cidrs and not role.token_bound_cidrs:
            raise errors.InvalidArgument("at least one constraint should be enabled on the role")
        changes: dict[str, bytes | None] = {f"role/{role.name}": json.dumps(asdict(role)).encode()}
        expected = {f"role/{role.name}": revision}
        if former is None or former.role_id != role.role_id:
            place = f"id/{await self._digests.of(role.role_id)}"
            changes[place] = role.name.encode()
            expected[place] = 0
            if former is not None:
                changes[f"id/{await self._digests.of(former.role_id)}"] = None
        if former is None:  # the removal of a role of this name may have been interrupted
            await self._secrets.remove_all(role.name)
            if self._context and self._context.events:
                await self._context.events.creating_role(self._context.mount(), role.login)
        try:
            await self._storage.commit(changes, expected)
        except errors.Conflict:
            _, present_revision = await self._read(role.name)
            if present_revision != revision:
                raise
            # The role is unchanged, so it is the row of its role ID that exists.
            raise errors.InvalidArgument("role_id: already in use by another role") from None
        return SecretsResponse(warnings=warnings) if warnings else DONE

    async def _role(
        self, name: str, role: AppRole | None, revision: int, operation: SecretsOperation, data: JSON
    ) -> SecretsResponse:
        """Writes, deletes or reads the whole role `name`, which was read as `role` at `revision`."""
        if operation in _WRITES:
            former = role
            if role is None:
                role = AppRole(name=names.checked(name, "role_name"), role_id=new_id(self._entropy))
            return await self._put(role_fields.changed(role, data, _OLDER), former, revision)
        if operation is SecretsOperation.DELETE:
            if role is not None:
                if self._context and self._context.events:
                    await self._context.events.deleting_role(self._context.mount(), role.login)
                place = f"id/{await self._digests.of(role.role_id)}"
                await self._storage.commit({f"role/{name}": None, place: None}, {f"role/{name}": revision})
                await self._secrets.remove_all(name)
            return DONE
        if operation is not SecretsOperation.READ:
            raise errors.NotSupported("unsupported operation")
        if role is None:
            raise errors.NotFound
        values = asdict(role)
        del values["name"], values["role_id"]
        values["alias_metadata"] = {}
        return SecretsResponse(
            data=role_fields.shown(values, {"policies": "token_policies", "period": "token_period"})
        )

    async def _field(
        self, role: AppRole, revision: int, name: str, operation: SecretsOperation, data: JSON
    ) -> SecretsResponse:
        """Reads, writes or resets a single field of a role, for paths such as `role/NAME/token-ttl`."""
        field = _OLDER.get(name, name)
        if field == "name" or field not in asdict(role):
            raise errors.NotFound(f"no handler for this path: a role has no {name}")
        if operation is SecretsOperation.READ:
            return SecretsResponse(data=dict.fromkeys((name, field), getattr(role, field)))
        if operation is SecretsOperation.DELETE and field != "role_id":
            default = AppRole(name="", role_id="")
            return await self._put(replace(role, **{field: getattr(default, field)}), role, revision)
        if operation not in _WRITES:
            raise errors.NotSupported("unsupported operation")
        new_values = {key: data[key] for key in (name, field) if data.get(key) not in (None, "")}
        if not new_values:
            raise errors.InvalidArgument(f"missing {name}")
        return await self._put(role_fields.changed(role, new_values, _OLDER), role, revision)

    async def login(self, request: SecretsRequest) -> Login:
        data = request.data
        caller = request.caller
        role_id = fields.text(data, "role_id", "").strip()
        if not role_id:
            raise errors.InvalidArgument("missing role_id")
        name = await self.name_of(role_id)
        role = await self._get(name) if name else None
        if role is None or role.role_id != role_id:  # release 0.2.0 could leave the row of a former ID
            raise LoginRefusal("unknown role ID")
        if await self.lockouts.is_locked(role_id):  # before a use of the secret ID is spent
            raise LoginRefusal("locked out", role.login)
        if not addresses.allow(role.secret_id_bound_cidrs, caller.remote):
            raise errors.InvalidArgument(
                f'source address "{caller.remote}" unauthorized by CIDR restrictions on the role'
            )
        role.kind(self._tuned())  # called early for its error, which must not cost a use of the secret ID
        secret = SecretId(accessor="")
        maker = ""
        if role.bind_secret_id:
            shown = fields.text(data, "secret_id", "").strip()
            if not shown:
                raise errors.InvalidArgument("missing secret_id")
            used = await self._secrets.use(role.name, shown, caller.remote)
            await self.lockouts.admits(role_id, used is not None)  # counts the attempt
            if used is None:
                raise LoginRefusal("invalid secret ID", role.login)
            secret, maker = used
        return replace(
            role.login,
            parameters=replace(role, token_bound_cidrs=secret.token_cidrs or role.token_bound_cidrs),
            metadata={**secret.metadata, "role_name": role.name},
            maker=maker,
            made_ns=secret.created_ns,
        )


def _existing(name: str, role: AppRole | None) -> AppRole:
    if role is None:
        raise errors.NotFound(f'role "{name}" does not exist')
    return role


def _limits(role: AppRole) -> SecretId:
    """Returns the role's upper limits for its secret IDs, in the form of a `SecretId`."""
    return SecretId(
        accessor="",
        uses=role.secret_id_num_uses,
        ttl_s=role.secret_id_ttl,
        cidrs=role.secret_id_bound_cidrs,
        token_cidrs=role.token_bound_cidrs,
    )


METHOD: Final = AuthMethodType(
    lambda context: AppRoles(context.storage, context.clock, context.entropy, context.tuned, context),
    _ROUTES,
    refusal="invalid role or secret ID",
    folded=(_AN_APPROLE,),
    checks_address=False,  # one program may log in for another
)
