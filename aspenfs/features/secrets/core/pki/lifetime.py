"""Computes the validity period of a certificate. Times are whole seconds since the epoch."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.mounts import LEASE_TTL_S, Tuning
from aspenfs.formats.rfc3339 import format_time, parse_time_ns

_LAST_S: Final = 253_402_300_799  # RFC 5280 §4.1.2.5: 9999-12-31T23:59:59Z


class LifetimeLimits(NamedTuple):
    """The certificate lifetimes that a role or the mount allows, in seconds. A `max_s` of 0 means no limit.

    `until` is a fixed expiry in RFC 3339. `bound_s` is the mount's `max_lease_ttl`, which overrides all
    others, or 0 if it was never set. `is_roles_default`: a role has chosen `default_s`, and not the mount.
    """

    default_s: int = LEASE_TTL_S
    max_s: int = LEASE_TTL_S
    until: str = ""
    back_s: int = 30  # backdates notBefore, for clients whose clocks are slow
    bound_s: int = 0
    is_roles_default: bool = False

    @classmethod
    def of_issuer(cls, tuning: Tuning, back_s: int) -> LifetimeLimits:
        """Returns the limits for a CA certificate, which has no maximum unless one was set for the mount."""
        return cls(default_s=tuning.default_s, max_s=0, until="", back_s=back_s, bound_s=tuning.bound_s)


class IssuerLifetime(NamedTuple):
    """An issuer's expiry, and its `behavior` for a certificate that would outlive it: err, truncate or
    permit.
    """

    not_after_s: int
    behavior: str = "err"


class Validity(NamedTuple):
    not_before_s: int
    not_after_s: int
    warnings: list[str]


def moment_s(text: str, field: str) -> int:
    """Parses an RFC 3339 time into seconds since the epoch. A time without a zone is taken as UTC."""
    try:
        return parse_time_ns(text.strip()) // 10**9
    except ValueError:
        raise errors.InvalidArgument(
            f"{field}: {text!r:.40} is not a valid time; use the form 2030-01-31T12:00:00Z"
        ) from None


def rfc3339(moment: int) -> str:
    return format_time(moment * 10**9)


def utc(moment: int) -> datetime:
    return datetime.fromtimestamp(moment, UTC)


def validity(
    now_s: int, data: Mapping[str, Any], limits: LifetimeLimits, issuer: IssuerLifetime | None
) -> Validity:
    """Returns the validity period for a request's `ttl` or `not_after`. `issuer` is None for a self-signed
    root.
    """
    warnings: list[str] = []
    ttl_s = fields.duration_s(data, "ttl")
    until = limits.until or fields.text(data, "not_after", "")
    if ttl_s and until:
        raise errors.InvalidArgument(
            "Either ttl or not_after should be provided. Both should not be provided in the same request."
        )
    end_s = moment_s(until, "not_after") if until else now_s + (ttl_s or limits.default_s)
    role_max_s = 0 if limits.until else limits.max_s  # a fixed expiry overrides the role's maximum
    max_s = min((limit_s for limit_s in (role_max_s, limits.bound_s) if limit_s), default=0)
    if max_s and end_s > now_s + max_s:
        if ttl_s or until or limits.is_roles_default:
            warnings.append(shortened_warning(end_s - now_s, max_s))
        end_s = now_s + max_s
    if issuer is not None and end_s > issuer.not_after_s:
        end_s = _cap_at_issuer_expiry(end_s, issuer, asked=bool(ttl_s or until))
    end_s = min(end_s, _LAST_S)
    start_s = now_s - limits.back_s
    if end_s <= now_s:
        raise errors.InvalidArgument(
            f"the certificate would have expired already, at {rfc3339(end_s)}"
            + (": the issuer has expired" if issuer is not None and end_s == issuer.not_after_s else "")
        )
    return Validity(start_s, end_s, warnings)


def shortened_warning(wanted_s: int, max_s: int) -> str:
    """Returns the warning for a lifetime that a limit has shortened, in the words of Vault."""
    return (
        f'TTL "{fields.show_duration(wanted_s)}" is longer than permitted maxTTL '
        f'"{fields.show_duration(max_s)}", so maxTTL is being used'
    )


def role_warnings(ttl_s: int, max_ttl_s: int, tuning: Tuning) -> list[str]:
    """Returns a warning if the mount's limit shortens the `ttl` of a role, which mkdir(1) could not show."""
    limit_s = tuning.bound_s or max_ttl_s or tuning.max_s
    if ttl_s <= limit_s:
        return []
    remedy = "raise the engine's max_lease_ttl" if tuning.bound_s else "set the role's max_ttl too"
    wanted, limit = fields.show_duration(ttl_s), fields.show_duration(limit_s)
    return [f"ttl is {wanted}, but the engine limits certificates to {limit}: {remedy}"]


def _cap_at_issuer_expiry(end_s: int, issuer: IssuerLifetime, *, asked: bool) -> int:
    """Applies the issuer's behavior to an expiry beyond its own. A default TTL is truncated, never
    refused.
    """
    if issuer.behavior == "permit":
        return end_s
    if issuer.behavior == "truncate" or not asked:
        return issuer.not_after_s
    raise errors.InvalidArgument(
        f"cannot satisfy request, as TTL would result in notAfter of {rfc3339(end_s)} that is beyond the "
        f"expiration of the CA certificate at {rfc3339(issuer.not_after_s)}"
    )


def naive(moment: int) -> datetime:
    """Returns a UTC datetime without tzinfo, the form that the builders of `cryptography` use."""
    return utc(moment).replace(tzinfo=None)
