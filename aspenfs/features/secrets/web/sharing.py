"""Shares a secret or a folder from its page, and puts the rule that lets somebody read into plain words."""

import re
from collections.abc import Sequence
from typing import Final
from urllib.parse import urlencode

from aspenfs import errors
from aspenfs.features.access.core.identity.built_in import ADMINISTRATORS
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.names import GROUP
from aspenfs.features.access.core.logins.users import UnixUsers
from aspenfs.features.access.core.policies.folders import as_typed
from aspenfs.features.access.core.policies.policy_store import first_grant
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import Authorizer
from aspenfs.features.secrets.web.places import SecretPlace
from aspenfs.features.site.api import Visit

_PATTERN: Final = re.compile(r"\*|/\+(/|\Z)|\{\{")  # in a policy, such a path means other secrets too
_EXPLANATION: Final = re.compile(r'policy (.+?): path "(.*)" allows ')  # by `Acl.explain`
NO_GRANT: Final = "done=no_grant"  # the query after a share that has ended already
_NAMES_SHOWN: Final = 20  # of those whom a deny keeps out; they travel in the next page's address
_RIGHTS_SHOWN: Final = 8  # of those that stay after a share has ended, which travel likewise


def may_share(authorizer: Authorizer) -> bool:
    return authorizer.may(SecretsOperation.UPDATE, "identity/lookup/entity")


async def share(visit: Visit, place: SecretPlace, index: IdentityIndex) -> str:
    """Shares or stops sharing, as the form says. Returns the query that shows the effect."""
    if _PATTERN.search(place.path(place.name)):
        raise errors.InvalidArgument(
            "this name cannot be shared, because a policy would treat it as a pattern: rename it first"
        )
    if place.name != place.name.rstrip():  # the API trims each path, and would share another secret
        raise errors.InvalidArgument("a name that ends with white space cannot be shared: rename it first")
    name = f"{place.name}*" if place.is_folder else place.name
    stops = visit.form.get("action") == "disallow"
    writes = not stops and visit.form.get("right") == "write"
    data = {
        "name": visit.form.get("name", "").strip(),
        "disallow" if stops else "allow": sorted({place.path(name), place.listing(name)}),
        "write": writes,
        "only_add": True,
    }
    if stops and visit.form.get("with_namesake"):
        data["with_namesake"] = True
    answer = await _send(place.authorizer, data)
    allowed = next(
        effect["capabilities"] for effect in answer["effects"] if effect["path"] == place.path(name)
    )
    if stops:
        return _after_ending(answer, place, index)
    if kept_out := answer["kept_out"]:
        more = f" and {len(kept_out) - _NAMES_SHOWN} more" if kept_out[_NAMES_SHOWN:] else ""
        return urlencode({"kept_out": ", ".join(kept_out[:_NAMES_SHOWN]) + more})
    if "read" not in allowed:  # and no deny is the cause
        return "done=suspended"
    return "done=writes" if "update" in allowed and not writes else "done=allow"


def _after_ending(answer: JSON, place: SecretPlace, index: IdentityIndex) -> str:
    """Returns the query that shows what a person, their namesake and their duplicates can still read."""
    query = {}
    if answer["still_readable"]:
        query["still"] = _still_readable(answer["still_readable"], place, index)
    if account := answer.get("namesake_account"):
        query["account"] = account["name"]
        query["account_reads"] = _still_readable(account["still_readable"], place, index)
        query["account_is_shared"] = "yes" if account["is_shared"] else ""
    if duplicates := answer.get("duplicates"):
        query["duplicate"] = ", and ".join(
            f"{duplicate['name']} can still read {_still_readable(duplicate['still_readable'], place, index)}"
            for duplicate in duplicates[:_NAMES_SHOWN]
        )
    return urlencode(query) or "done=disallow"


async def end_for_unix(place: SecretPlace, users: UnixUsers, rule_name: str) -> str:
    """Ends the share of the account or group that has this rule of auth/unix. Returns the next query."""
    route = f"auth/unix/users/{first_grant(rule_name)}"
    place.authorizer.require(
        SecretsOperation.UPDATE, route
    )  # first, so that no answer shows which rules exist
    rule = next((rule for rule in await users.all() if rule.name == rule_name), None)
    if rule is None:
        return NO_GRANT
    name = f"{place.name}*" if place.is_folder else place.name
    data: dict[str, object] = {"disallow": sorted({place.path(name), place.listing(name)})}
    data |= {"gid": rule.gid} if rule.uid is None else {"uid": rule.uid}
    if rule.account:
        data["account"] = rule.account
    await place.authorizer.request(SecretsOperation.UPDATE, route, data)
    return "done=unix"


def _still_readable(left: Sequence[JSON], place: SecretPlace, index: IdentityIndex) -> str:
    """Returns in words what somebody can read after a share has ended, and why."""
    parts = []
    for right in left[:_RIGHTS_SHOWN]:
        name = right["path"].removeprefix(place.path("") + "/")
        parts.append(f"{as_typed(f'secrets/{place.top}{name}')} ({reason(right['rule'], place, index)})")
    if more := left[_RIGHTS_SHOWN:]:
        parts.append(f"and {len(more)} more")
    return "; ".join(parts)


async def _send(authorizer: Authorizer, data: JSON) -> JSON:
    """Changes a grant. The usual error for an unknown name names a command, so it is replaced."""
    try:
        return (await authorizer.request(SecretsOperation.UPDATE, "identity/grants", data)).data or {}
    except errors.NotFound:
        raise errors.NotFound(
            "no such person or group: enter a name from the People page, or @ followed by a group name"
        ) from None


def reason(rule: str, place: SecretPlace, index: IdentityIndex) -> str:
    """Returns a `rule` of `aspen access who` without the names that commands generate for policies."""
    if rule == "policy root":
        return "has every right"
    match = _EXPLANATION.match(rule)
    if match is None:
        return rule
    policies, pattern = match.groups()
    words = " and ".join(dict.fromkeys(_source(policy, index) for policy in policies.split(", ")))
    values = place.path("") + "/"
    folder = pattern.removeprefix(values).removesuffix("*")
    is_inside = place.is_folder and folder.startswith(place.name)
    is_folder_above = pattern.startswith(values) and pattern.endswith("/*") and not is_inside
    return f"{words}, through the folder {place.top}{folder}" if is_folder_above else words


def _source(policy: str, index: IdentityIndex) -> str:
    if policy == ADMINISTRATORS:
        return "is an administrator"
    match first_grant(policy).split("-", 1):
        case ["grant", id_] if name := index.name_of(index.one("merged", id_) or id_):
            return f"shared with @{name}" if index.named(GROUP, name) == id_ else "shared with them"
        case ["user", name]:
            return f"shared with the Unix account {name}"
        case ["group", name]:
            return f"shared with the Unix group {name}"
        case ["export", name]:
            return f"mounts the export {name}"
    return f"allowed by the policy {policy}"
