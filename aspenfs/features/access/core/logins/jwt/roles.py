"""The roles of a JWT mount: which tokens they accept, and what a login with them gives."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import role_fields
from aspenfs.features.access.core.logins.method import TOKEN_FIELDS, TokenParameters
from aspenfs.features.access.core.request import JSON
from aspenfs.features.access.core.schema import Fields
from aspenfs.formats import strict_json

# Vault's older names of fields, each with the present one.
_OLDER: Final = {
    "bound_cidrs": "token_bound_cidrs",
    "max_ttl": "token_max_ttl",
    "num_uses": "token_num_uses",
    "period": "token_period",
    "policies": "token_policies",
    "ttl": "token_ttl",
}
_LEEWAYS: Final = ("clock_skew_leeway", "expiration_leeway", "not_before_leeway")
FIELDS: Final = TOKEN_FIELDS | Fields(
    "allowed_redirect_uris bound_audiences bound_claims bound_claims_type bound_subject claim_mappings "
    "groups_claim max_age oidc_scopes role_type user_claim user_claim_json_pointer "
    f"{' '.join([*_OLDER, *_LEEWAYS])}",
    alias_metadata=None,
    verbose_oidc_logging=False,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class JwtRole(TokenParameters):
    """A stored role. The fields have Vault's names. A leeway of 0 is the default one, and -1 is none."""

    role_type: str = "oidc"
    bound_audiences: Sequence[str] = ()
    bound_subject: str = ""
    bound_claims: JSON = field(default_factory=dict)
    bound_claims_type: str = "string"
    user_claim: str = ""
    user_claim_json_pointer: bool = False
    groups_claim: str = ""
    claim_mappings: Mapping[str, str] = field(default_factory=dict)
    clock_skew_leeway: int = 0
    expiration_leeway: int = 0
    not_before_leeway: int = 0
    allowed_redirect_uris: Sequence[str] = ()
    oidc_scopes: Sequence[str] = ()
    max_age: int = 0

    def shown(self) -> JSON:
        older = {name: newer for name, newer in _OLDER.items() if getattr(self, newer)}
        return role_fields.shown(asdict(self), older) | {"alias_metadata": {}, "verbose_oidc_logging": False}


def changed(role: JwtRole, data: JSON) -> JwtRole:
    """Returns `role` with the fields of `data`. Raises InvalidArgument if the result is no valid role."""
    jwt_fields: dict[str, Any] = {
        name: read(data, name) for name, read in _READERS.items() if data.get(name) is not None
    }
    rest = {name: value for name, value in data.items() if name not in _READERS}
    role = replace(role_fields.changed(role, rest, _OLDER), **jwt_fields)
    role = replace(
        role, role_type=role.role_type or "oidc", bound_claims_type=role.bound_claims_type or "string"
    )
    if role.role_type not in ("jwt", "oidc"):
        raise errors.InvalidArgument("role_type: must be jwt or oidc")
    if role.bound_claims_type not in ("string", "glob"):
        raise errors.InvalidArgument("bound_claims_type: must be string or glob")
    if not role.user_claim:
        raise errors.InvalidArgument("a user claim must be defined on the role")
    if role.role_type == "oidc" and not role.allowed_redirect_uris:
        raise errors.InvalidArgument(
            "'allowed_redirect_uris' must be set if 'role_type' is 'oidc' or unspecified"
        )
    bounds = (role.bound_audiences, role.bound_subject, role.bound_claims, role.token_bound_cidrs)
    if role.role_type == "jwt" and not any(bounds):
        raise errors.InvalidArgument("must have at least one bound constraint when creating/updating a role")
    kinds = str if role.bound_claims_type == "glob" else str | int | float
    if not all(isinstance(bound, kinds) for value in role.bound_claims.values() for bound in as_list(value)):
        raise errors.InvalidArgument(
            "bound_claims: each value must be a string, a number, a boolean or a list of these; a glob must "
            "be a string. Name a nested claim by a JSON pointer, such as /kubernetes.io/namespace"
        )
    return role


def as_list(value: Any) -> Sequence[Any]:
    return value if isinstance(value, list) else [value]


def _leeway(data: JSON, name: str) -> int:
    return -1 if str(data[name]).startswith("-") else fields.duration_s(data, name)


def _object(data: JSON, name: str) -> JSON:
    """Returns a field that is an object. On a command line it can only be given as text in JSON."""
    value = data[name]
    if isinstance(value, str):
        with suppress(ValueError):
            value = strict_json.loads(value or "{}")
    if not isinstance(value, dict):
        raise fields.invalid_field(name, value, "a JSON object")
    return value


def _mappings(data: JSON, name: str) -> Mapping[str, str]:
    """Returns the metadata key for each claim, from an object or from texts of the form CLAIM=KEY."""
    pairs = as_list(data[name])
    if all(isinstance(pair, str) and "=" in pair and not pair.startswith("{") for pair in pairs):
        mappings: JSON = dict(pair.split("=", 1) for pair in pairs)
    else:
        mappings = _object(data, name)
    keys = [fields.text({name: key}, name) for key in mappings.values()]
    if "role" in keys or "" in keys or len(set(keys)) < len(keys):
        raise errors.InvalidArgument(
            f"{name}: each claim needs a metadata key of its own, and 'role' is reserved"
        )
    return dict(zip(mappings, keys, strict=True))


_READERS: Final = {"bound_claims": _object, "claim_mappings": _mappings, **dict.fromkeys(_LEEWAYS, _leeway)}
