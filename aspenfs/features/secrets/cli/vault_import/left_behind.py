"""Lists what the source has besides mounts and policies, such as auth methods, none of which is imported."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from aspenfs.console.output import Failure
from aspenfs.features.secrets.cli.vault_import.source import Refused, SourceVault

_NAMES_SHOWN: Final = 10
_TABLES: Final = {"sys/auth": "auth methods", "sys/audit": "audit devices"}
SENTINEL: Final = ("sys/policies/egp", "sys/policies/rgp")
_LISTS: Final = {
    "identity/entity/name": "entities with their aliases and policies",
    "identity/group/name": "groups with their policies",
    "identity/mfa/login-enforcement": "requirements of a second factor",
    "identity/oidc/role": "roles for identity tokens",
    "sys/leases/lookup": "leases",
    "sys/namespaces": "namespaces with all that they hold",
    "sys/policies/password": "password policies",
    **dict.fromkeys(SENTINEL, "Sentinel policies"),
    "sys/quotas/rate-limit": "rate limits",
    "sys/quotas/lease-count": "limits of leases",
}


def left_behind(there: SourceVault) -> Mapping[str, str]:
    """Returns descriptions of the source's objects that are not imported, by path. The entry "sys" names what
    the token cannot list.
    """
    found: dict[str, str] = {}
    unseen = []
    for path, kind in {**_TABLES, **_LISTS}.items():
        try:
            if path in _TABLES:
                found.update(_of_table(path, there.read(path)))
            elif names := there.names(path):
                found[path] = f"{kind}: {_shown(names)}"
        except (Refused, Failure):
            unseen.append(f"{kind} ({path})")
    if unseen:
        found["sys"] = f"whatever there is of these, which the token cannot list: {', '.join(unseen)}"
    return found


def _of_table(path: str, table: Any) -> Iterator[tuple[str, str]]:
    for name, entry in sorted(table.items()) if isinstance(table, dict) else ():
        kind, name = entry.get("type") if isinstance(entry, dict) else "unknown", name.strip("/")
        if path == "sys/audit":
            yield f"{path}/{name}", f"audit device of type {kind}"
        elif kind in ("token", "ns_token"):
            yield f"auth/{name}", "all tokens, with their roles and cubbyholes"
        else:
            yield f"auth/{name}", f"auth method of type {kind}, with its roles and users"


def _shown(names: Sequence[str]) -> str:
    more = len(names) - _NAMES_SHOWN
    return ", ".join(names[:_NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")
