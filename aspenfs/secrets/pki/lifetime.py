"""From when until when a certificate is valid. Times are whole seconds since the epoch."""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.secrets import fields
from aspenfs.secrets.mounts import LEASE_TTL_S, Tuning

_LAST_S: Final = 253_402_300_799  # RFC 5280 §4.1.2.5: 9999-12-31T23:59:59Z


class Limits(NamedTuple):
    """What a role, or the mount, allows. Seconds; `max_s` 0: no limit. `until`: a fixed end, in RFC 3339.
    `bound_s`: the `max_lease_ttl` that was set for the mount, which nothing exceeds; 0 if none was."""

    default_s: int = LEASE_TTL_S
    max_s: int = LEASE_TTL_S
    until: str = ""
    back_s: int = 30  # for clocks that are late
    bound_s: int = 0

    @classmethod
    def of_issuer(cls, tuning: Tuning, back_s: int) -> "Limits":
        """An issuer has no limit unless one was set for the mount."""
        return cls(tuning.default_s, 0, "", back_s, tuning.bound_s)


class Issuer(NamedTuple):
    """`behavior`: what happens to a certificate that would outlive it: err, truncate or permit."""

    not_after_s: int
    behavior: str = "err"


class Validity(NamedTuple):
    not_before_s: int
    not_after_s: int
    warnings: list[str]


def moment_s(text: str, field: str) -> int:
    """RFC 3339; without a zone it is UTC."""
    try:
        moment = datetime.fromisoformat(text.strip())
        return int((moment if moment.tzinfo else moment.replace(tzinfo=UTC)).timestamp())
    except (ValueError, OverflowError):
        raise errors.InvalidArgument(
            f"{field}: {text!r:.40} is not a time, such as 2030-01-31T12:00:00Z"
        ) from None


def rfc3339(moment: int) -> str:
    return utc(moment).strftime("%Y-%m-%dT%H:%M:%SZ")


def utc(moment: int) -> datetime:
    return datetime.fromtimestamp(moment, UTC)


def validity(now_s: int, data: Mapping[str, Any], limits: Limits, issuer: Issuer | None) -> Validity:
    """Of a certificate for which `data` asks (`ttl` or `not_after`). `issuer` None: it signs itself."""
    warnings: list[str] = []
    ttl_s = fields.duration_s(data, "ttl")
    until = limits.until or fields.text(data, "not_after", "")
    if ttl_s and until:
        raise errors.InvalidArgument(
            "Either ttl or not_after should be provided. Both should not be provided in the same request."
        )
    end_s = moment_s(until, "not_after") if until else now_s + (ttl_s or limits.default_s)
    max_s = min((one for one in (0 if limits.until else limits.max_s, limits.bound_s) if one), default=0)
    if max_s and end_s > now_s + max_s:
        if ttl_s or until:
            warnings.append(
                f'TTL "{fields.show_duration(end_s - now_s)}" is longer than permitted maxTTL '
                f'"{fields.show_duration(max_s)}", so maxTTL is being used'
            )
        end_s = now_s + max_s
    if issuer is not None and end_s > issuer.not_after_s:
        end_s = _within(end_s, issuer, asked=bool(ttl_s or until))
    end_s = min(end_s, _LAST_S)
    start_s = now_s - limits.back_s
    if end_s <= now_s:
        raise errors.InvalidArgument(
            f"the certificate would have expired already, at {rfc3339(end_s)}"
            + (": the issuer has" if issuer is not None and end_s == issuer.not_after_s else "")
        )
    return Validity(start_s, end_s, warnings)


def _within(end_s: int, issuer: Issuer, *, asked: bool) -> int:
    """A default that nobody has asked for is no reason to refuse."""
    if issuer.behavior == "permit":
        return end_s
    if issuer.behavior == "truncate" or not asked:
        return issuer.not_after_s
    raise errors.InvalidArgument(
        f"cannot satisfy request, as TTL would result in notAfter of {rfc3339(end_s)} that is beyond the "
        f"expiration of the CA certificate at {rfc3339(issuer.not_after_s)}"
    )


def naive(moment: int) -> datetime:
    """UTC without saying so, as the builders of `cryptography` keep it."""
    return utc(moment).replace(tzinfo=None)
