"""Vault's rules for auth/token/create: builds the requested token and checks that the caller may have it.

Without `sudo`, a caller can pass on only its own policies. A token role may allow others.
"""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.logins import names
from aspenfs.features.access.core.request import JSON, CallerIdentity, Person, SecretsRequest
from aspenfs.features.access.core.tokens.token_roles import TokenRole
from aspenfs.features.access.core.tokens.token_rows import (
    NARROWED,
    ORPHAN_OF,
    StoredToken,
    Token,
    descended_from,
)

META_MAX: Final = 64
TEXT_MAX: Final = 512  # characters of a name or value of `meta`


def wanted(
    request: SecretsRequest, role: TokenRole | None, parent: StoredToken | None, sudo: bool
) -> tuple[Token, list[str]]:
    """Returns the token that a create request describes, without accessor and times, and any warnings.

    It settles the token's kind, policies, parent, lifetime and owner, in this order, and raises
    InvalidArgument at the first that the caller may not have. `parent` is the caller's own token, also if the
    new one becomes an orphan. It is None for a local user who shows no token.
    """
    data = request.data
    kind = _kind(data, role)
    policies = _policies(data, role, request.caller.policies, sudo)
    is_orphan = _is_orphan(request, role, sudo)
    period, longest, uses = _limits(data, role, kind, sudo)
    ttl = _ttl(data)
    if "root" in policies:
        _check_root_token(kind, parent, is_endless=not (ttl or longest or period))
    ownership = _ownership(request.caller, parent, _entity(data, role), is_orphan=is_orphan)
    suffix = f"/{role.path_suffix}" if role is not None and role.path_suffix else ""
    token = Token(
        accessor="",
        kind=kind,
        created_ns=0,
        policies=policies,
        path=f"auth/token/{request.path}{suffix}",
        display_name=_display_name(fields.text(data, "display_name", "")),
        entity=ownership.entity,
        identity=ownership.identity,
        creator=ownership.creator,
        login=ownership.login,
        meta=_meta(data),
        role=role.name if role is not None else "",
        parent=parent.id if parent is not None and not is_orphan else "",
        ttl_s=ttl,
        explicit_max_ttl_s=longest,
        period_s=period,
        renewable=fields.boolean(data, "renewable", True) and (role is None or role.renewable),
        uses=uses,
        cidrs=_cidrs(role, parent),
    )
    is_overruled = fields.text(data, "type", "") not in ("", kind)
    warnings = [f"type was ignored, because the role issues {kind} tokens only"] if is_overruled else []
    return token, warnings


def is_to_be_narrowed(data: JSON, role: TokenRole | None, parent: StoredToken | None) -> bool:
    """Whether a new token is meant to have only its own policies, and not those of its person too.

    That is so if the request or its role names policies. It is also so if the parent is narrowed, which could
    otherwise get its person's policies by a child that names none.
    """
    role_names_policies = role is not None and (role.allowed_policies or role.allowed_policies_glob)
    parent_is_narrowed = parent is not None and parent.token.is_narrowed
    return bool(fields.texts(data, "policies") or role_names_policies or parent_is_narrowed)


def narrowed(token: Token) -> Token:
    return replace(token, login={**token.login, NARROWED: "true"})


def warnings_while_upgrading(token: Token, holder: Person) -> list[str]:
    """Returns a warning if a token that the cluster cannot narrow yet has more policies by its `holder`."""
    inherited = sorted(set(holder.policies) - {"default", *token.policies})
    if not inherited:
        return []
    return [
        f"this token also has the policies of {holder.name}: {', '.join(inherited)}. For a token with only "
        "the policies that you name, first upgrade all members"
    ]


def _kind(data: JSON, role: TokenRole | None) -> str:
    rule = role.token_type if role is not None else "default-service"
    wanted = fields.text(data, "type", "") or rule.removeprefix("default-")
    if wanted not in ("service", "batch"):
        raise errors.InvalidArgument(f"type: must be service or batch, not {wanted[:40]!r}")
    return wanted if rule.startswith("default-") else rule


def _is_orphan(request: SecretsRequest, role: TokenRole | None, sudo: bool) -> bool:
    """Whether the path, the role or the field `no_parent` makes an orphan. The field needs `sudo`."""
    is_orphan = request.path == "create-orphan" or (role is not None and role.orphan)
    if role is not None and is_orphan:
        return True  # `no_parent` would add nothing to the role, so it needs no `sudo`
    if fields.boolean(request.data, "no_parent"):
        _need_sudo(sudo, "create orphan token")
        return True
    return is_orphan


def _ttl(data: JSON) -> int:
    ttl = fields.duration_s(data, "ttl")
    lease = fields.duration_s(data, "lease")
    if ttl and lease and ttl != lease:
        raise errors.InvalidArgument(
            "lease: conflicts with ttl, of which it is the former name; leave it out"
        )
    return ttl or lease


def _check_root_token(kind: str, parent: StoredToken | None, *, is_endless: bool) -> None:
    if kind == "batch":
        raise errors.InvalidArgument("batch tokens cannot be root tokens")
    if is_endless and parent is not None and parent.token.expires_ns:
        raise errors.InvalidArgument("expiring root tokens cannot create non-expiring root tokens")


def _cidrs(role: TokenRole | None, parent: StoredToken | None) -> tuple[str, ...]:
    """Returns the token's permitted networks. A role's list replaces the parent's, even if empty."""
    if role is not None:
        return tuple(role.token_bound_cidrs)
    return tuple(parent.token.cidrs) if parent is not None else ()


class _Ownership(NamedTuple):
    """The fields of `Token` that record whose it is, and on whom it depends."""

    entity: str
    identity: str
    creator: str
    login: dict[str, str]


def _ownership(
    caller: CallerIdentity, parent: StoredToken | None, alias: str, *, is_orphan: bool
) -> _Ownership:
    """Ties a new token to its owner and its makers. `alias` is the request's `entity_alias`, if any.

    An orphan, and a token that a local user makes for somebody else, do not depend on their makers. They only
    record them under ORPHAN_OF, so that the makers' inventories list them. Descendants keep that record.
    """
    person = caller.person
    outlasted = parent.token.login.get(ORPHAN_OF, "") if parent is not None else ""
    is_independent = is_orphan or (alias and parent is None)
    if is_independent:
        if person.id or caller.makers:
            outlasted = outlasted or caller.lineage
        return _Ownership(alias, identity="", creator="", login=_orphan_of(outlasted))

    identity = person.id if person.is_linked and not alias else ""
    creator = parent.token.creator if parent is not None else ""
    if not creator and not identity:
        creator = person.id  # the token is not tied to this entity by `identity`, but is disabled with it
    login = descended_from(caller.makers) | _orphan_of(outlasted)
    return _Ownership(alias or caller.entity, identity, creator, login)


def _orphan_of(marks: str) -> dict[str, str]:
    return {ORPHAN_OF: marks} if marks else {}


def _limits(data: JSON, role: TokenRole | None, kind: str, sudo: bool) -> tuple[int, int, int]:
    """Returns the new token's period, explicit maximum TTL and number of uses; 0 means no limit.

    A batch token's uses are not counted and it is never renewed, so a role's period and maximum TTL bound its
    whole life.
    """
    period = fields.duration_s(data, "period")
    longest = fields.duration_s(data, "explicit_max_ttl")
    uses = fields.integer(data, "num_uses")
    if uses < 0:
        raise errors.InvalidArgument("number of uses cannot be negative")
    if kind == "batch":
        limits = {"period": period, "explicit_max_ttl": longest, "num_uses": uses}
        for name, value in limits.items():
            if value:
                raise errors.InvalidArgument(f'batch tokens cannot have "{name}" set')
        if role is not None and role.token_num_uses:
            raise errors.InvalidArgument("batch tokens cannot be created by a role with token_num_uses")
    if period:
        _need_sudo(sudo, "create periodic token")
    if role is None:
        return period, longest, uses
    return (
        _least(period, role.token_period),
        _least(longest, role.token_explicit_max_ttl),
        _least(uses, role.token_num_uses),
    )


def _policies(data: JSON, role: TokenRole | None, own: Sequence[str], sudo: bool) -> Sequence[str]:
    """Returns the policies of the new token. Raises InvalidArgument if its creator may not grant them."""
    wanted = fields.texts(data, "policies")
    no_default = fields.boolean(data, "no_default_policy")
    is_plain = no_default or (role is not None and role.token_no_default_policy)
    if role is not None and role.restricts_policies:
        final = role.policies(wanted, own, no_default)
    elif not wanted:
        final = names.policies(own, default=False)
    else:
        if not sudo and not set(names.policies(wanted, default=False)) <= set(own):
            raise errors.InvalidArgument("child policies must be subset of parent")
        final = names.policies(wanted, default=not no_default and (sudo or "default" in own))
    if is_plain:
        final = [policy for policy in final if policy != "default"]
    if names.INTERNAL_POLICY in final:
        raise errors.InvalidArgument(f'cannot assign policy "{names.INTERNAL_POLICY}"')
    if "root" in final and "root" not in own:
        raise errors.InvalidArgument("root tokens may not be created without parent token being root")
    return final


def _need_sudo(sudo: bool, purpose: str) -> None:
    if not sudo:
        raise errors.InvalidArgument(f"root or sudo privileges required to {purpose}")


def check_own_id(secret: str, token: Token, sudo: bool) -> None:
    _need_sudo(sudo, "specify token id")
    if token.kind == "batch":
        raise errors.InvalidArgument('batch tokens cannot have "id" set')
    if "." in secret or len(secret) > TEXT_MAX or not secret.isprintable():
        raise errors.InvalidArgument("custom token ID cannot have a '.' in the value")


def _least(one: int, other: int) -> int:
    """Returns the stricter of two limits, where 0 means no limit."""
    return min(one, other) if one and other else one or other


def _display_name(wanted: str) -> str:
    if not wanted:
        return "token"
    return re.sub(r"[^a-zA-Z0-9-]", "-", f"token-{wanted[:TEXT_MAX]}").removesuffix("-")


def _entity(data: JSON, role: TokenRole | None) -> str:
    alias = fields.text(data, "entity_alias", "")
    if not alias:
        return ""
    if role is None:
        raise errors.InvalidArgument("'entity_alias' is only allowed in combination with token role")
    if not names.match(alias.lower(), (), [pattern.lower() for pattern in role.allowed_entity_aliases]):
        raise errors.InvalidArgument("invalid 'entity_alias' value")
    return names.checked(alias, "entity_alias")


def _meta(data: JSON) -> dict[str, str] | None:
    meta = data.get("meta")
    if meta is None:
        return None
    if not isinstance(meta, dict) or any(not isinstance(value, str | int | float) for value in meta.values()):
        raise errors.InvalidArgument('meta: must be a map of strings, such as {"user": "ann"}')
    if len(meta) > META_MAX or any(
        max(len(name), len(str(value))) > TEXT_MAX for name, value in meta.items()
    ):
        raise errors.InvalidArgument(
            f"meta: at most {META_MAX} keys are allowed, with up to {TEXT_MAX} characters in each key and "
            "value"
        )
    return {name: str(value) for name, value in meta.items()}
