"""Compares the claims of a token whose signature is good with a role, and says who has logged in.

Each check raises LoginRefusal. Its text may name a claim, as the role does, but never has a claim's value.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

from aspenfs.features.access.core.logins.jwt.roles import JwtRole, as_list
from aspenfs.features.access.core.logins.method import Login, LoginRefusal, ProviderEmail
from aspenfs.features.access.core.request import JSON

SKEW_S: Final = 60  # the default leeways, as in Vault
LIFE_S: Final = 150
_EMAIL_CHARS_MAX: Final = 254  # RFC 5321
_OTHER_SPELLING: Final = {"https://accounts.google.com": "accounts.google.com"}  # Google issues both


def check_token(role: JwtRole, claims: JSON, issuer: str, now_s: float) -> None:
    """Checks the registered claims (RFC 7519 §4.1). An empty `issuer` stands for any."""
    if issuer and claims.get("iss") not in (issuer, _OTHER_SPELLING.get(issuer, issuer)):
        raise LoginRefusal("the token is from another issuer")
    _check_times(role, claims, now_s)
    if role.bound_subject and claims.get("sub") != role.bound_subject:
        raise LoginRefusal("the subject is not the role's bound_subject")
    audiences = as_list(claims.get("aud", []))
    if role.bound_audiences and not any(audience in role.bound_audiences for audience in audiences):
        raise LoginRefusal("no audience is among the role's bound_audiences")
    if audiences and not role.bound_audiences and role.role_type == "jwt":
        raise LoginRefusal("the token has an audience, and the role has no bound_audiences")


def _check_times(role: JwtRole, claims: JSON, now_s: float) -> None:
    """Checks that the token is valid now. As in Vault, a missing end or start follows from the others."""
    issued_s, start_s, end_s = (time_s(claims, name) for name in ("iat", "nbf", "exp"))
    starts_s = [moment_s for moment_s in (issued_s, start_s) if moment_s is not None]
    if end_s is None:
        if not starts_s:
            raise LoginRefusal("the token has none of iat, nbf and exp")
        end_s = max(starts_s) + leeway_s(role.expiration_leeway, LIFE_S)
    skew_s = leeway_s(role.clock_skew_leeway, SKEW_S)
    if now_s - skew_s >= end_s:
        raise LoginRefusal("the token has expired")
    if now_s + skew_s < max(starts_s, default=end_s - leeway_s(role.not_before_leeway, LIFE_S)):
        raise LoginRefusal("the token is not valid yet")


def time_s(claims: JSON, name: str) -> float | None:
    value = claims.get(name)
    if isinstance(value, bool) or not isinstance(value, int | float | None):
        raise LoginRefusal(f"the claim {name} is not a valid time")
    return value


def leeway_s(configured: int, default_s: int) -> int:
    """Returns the leeway that a role's setting means: 0 is the default, and -1 is none."""
    return max(configured or default_s, 0)


def admit(name: str, role: JwtRole, claims: JSON) -> Login:
    """Checks the bound claims of the role `name`, and returns the login that it gives."""
    is_glob = role.bound_claims_type == "glob"
    for claim, allowed in role.bound_claims.items():
        values = as_list(_find(claims, claim))
        if not any(_matches(bound, value, is_glob) for bound in as_list(allowed) for value in values):
            raise LoginRefusal(f"the claim {claim} is missing, or does not match the role's bound_claims")
    if not (user := user_of(role, claims)):
        raise LoginRefusal(f"the user claim {role.user_claim} is missing, or is not a printable string")
    metadata = {**_metadata(role, claims), "role": name}
    return Login(
        alias=user,
        parameters=role,
        groups=_groups(role, claims),
        metadata=metadata,
        alias_metadata=metadata,
        display_name=user,
        renewal={"role": name},
        email=_email(claims),
    )


def _email(claims: JSON) -> ProviderEmail | None:
    """Returns the standard claim `email` (OpenID Connect Core §5.1), unless it is unfit for display."""
    address = claims.get("email")
    if not isinstance(address, str) or not 0 < len(address) <= _EMAIL_CHARS_MAX or not address.isprintable():
        return None
    if not set(address).isdisjoint(" <>"):  # it could pose as two, of which only the last is marked
        return None
    return ProviderEmail(address, claims.get("email_verified") in (True, "true"))  # some send it as text


def user_of(role: JwtRole, claims: JSON) -> str:
    """Returns the value of the role's user claim, or "" if it is unusable."""
    user = _find(claims, role.user_claim) if role.user_claim_json_pointer else claims.get(role.user_claim)
    return user if isinstance(user, str) and user.isprintable() else ""


def groups_of(role: JwtRole, claims: JSON) -> Sequence[str]:
    """Returns the usable names in the role's groups claim, which may be missing."""
    groups = as_list(_find(claims, role.groups_claim)) if role.groups_claim else []
    return sorted({group for group in groups if isinstance(group, str) and group and group.isprintable()})


def _groups(role: JwtRole, claims: JSON) -> Sequence[str]:
    """Like `groups_of`, but raises LoginRefusal if the role's groups claim is missing or malformed."""
    groups = as_list(_find(claims, role.groups_claim)) if role.groups_claim else []
    if not all(isinstance(group, str) for group in groups):
        # OpenID Connect Core §5.6.2. Entra ID refers to Microsoft Graph, for which a node has no token.
        if _find(claims, f"/_claim_names/{role.groups_claim.removeprefix('/')}") or claims.get("hasgroups"):
            raise LoginRefusal(
                f"the provider has left out the groups claim {role.groups_claim}, as Entra ID does beyond "
                "200 groups; let it send only the groups that are assigned to the application"
            )
        raise LoginRefusal(f"the groups claim {role.groups_claim} is missing, or is not a list of strings")
    return groups_of(role, claims)


def _metadata(role: JwtRole, claims: JSON) -> Mapping[str, str]:
    metadata = {}
    for claim, key in role.claim_mappings.items():
        value = _find(claims, claim)
        if isinstance(value, list | dict):
            raise LoginRefusal(f"the claim {claim} of claim_mappings is a list or an object")
        if value is not None:  # JSON can spell a lone surrogate, which nothing could store
            metadata[key] = (
                value.encode(errors="replace").decode() if isinstance(value, str) else json.dumps(value)
            )
    return metadata


def _find(claims: JSON, name: str) -> Any:
    """Returns a claim, or None. A name that begins with '/' is a JSON pointer (RFC 6901)."""
    if not name.startswith("/"):
        return claims.get(name)
    value: Any = claims
    for part in name.split("/")[1:]:
        if isinstance(value, list):
            value = {str(index): item for index, item in enumerate(value)}
        value = value.get(part.replace("~1", "/").replace("~0", "~")) if isinstance(value, dict) else None
    return value


def _matches(allowed: Any, value: Any, is_glob: bool) -> bool:
    """Whether a claim's value is the allowed one. In a glob only `*` is special: it stands for any text."""
    if not is_glob or "*" not in allowed:
        return bool(allowed == value) and isinstance(allowed, bool) == isinstance(value, bool)
    first, *middle, last = allowed.split("*")
    if not isinstance(value, str) or not value.startswith(first):
        return False
    rest = value[len(first) :]
    for part in middle:
        if part not in rest:
            return False
        rest = rest[rest.index(part) + len(part) :]
    return rest.endswith(last)
