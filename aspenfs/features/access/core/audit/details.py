"""Chooses what an audit record shows of a request's parameters.

Only the values of listed parameters are shown, so a new parameter cannot bring a password into the trail.
"""

import json
import re
from collections.abc import Callable, Mapping
from itertools import islice
from typing import Any, Final

from aspenfs.features.access.core import fields
from aspenfs.features.access.core.policies import rules

HIDDEN: Final = "..."
# People paste these where a name or an id belongs: tokens, tickets, lines of credentials, keys and JWTs.
TOKEN: Final = re.compile(
    r"(hv[sb]\.|aspen(client|forward|invite)?1-|AGE-SECRET-KEY-|eyJ[\w-]+\.eyJ[\w-]+\.)[\w-]{20,}"
    r"|whsec_[\w+/]{20,}"
)
DETAILS_BYTES_MAX: Final = 32 * 1024  # a change of 100 refs fits
SHORT_BYTES_MAX: Final = 1024  # where long records could displace others
_TEXT_CHARS_MAX: Final = 2000
_NAME_CHARS_MAX: Final = 64
_ITEMS_MAX: Final = 200
_DEPTH_MAX: Final = 4
_GRANTS_MAX: Final = 32  # so many of the longest concealed paths fit into a record
# Not aliases, whose name can be a role ID, nor logins and tokens, whose fields their callers choose.
_GIVES_RIGHTS: Final = re.compile(
    r"identity/(entity|group|grants)(/.+)?|auth/.+/(roles?|users|certs)/[^/]+(/policies)?|auth/.+/second-factor"
)
_OF_RIGHTS: Final = re.compile(
    r"name|disabled|until|[ug]id|hosts|(token_)?policies|(member_entity|member_group|add|remove)_ids"
    r"|account|write|required|inherit|(from_)?entity_ids|to_entity_id"
)
_GRANTS: Final = ("allow", "disallow")  # fields with paths of secrets
_POLICY: Final = re.compile(r"sys/(policy|policies/acl)/.+")
_RULES: Final = "policy_rules"  # in the details: each path of a policy, with its capabilities
_POLICY_CHARS_MAX: Final = 16 * 1024  # the event loop parses it
_TOO_LONG: Final = '{"too_long":true}'
_OF_ACTS: Final = re.compile(
    r"id|names?|new_name|paths?|to|act|member|client|user|of|topic|group|schedule|advertise|listen|addresses"
    r"|readers|contributors|writers|reporters|admins|rules|refs|who|reviewers|checks|branch|policy|job"
    r"|settings|publishers|consumers|accessor|prefix|title|read|write|ttl|kind|channel|source|change|owner"
    r"|groups|until|fingerprint|dropped"
)


def details_of(
    params: Mapping[str, Any], listed: re.Pattern[str] = _OF_ACTS, bytes_max: int = DETAILS_BYTES_MAX
) -> str:
    """Returns an act's parameters as JSON, or "" if it has none. Numbers and flags are always shown."""
    if not params:
        return ""
    text = json.dumps(_shown(params, _DEPTH_MAX, listed), separators=(",", ":"))
    return text if len(text) <= bytes_max else _TOO_LONG


def rights_in(
    path: str, data: Mapping[str, Any], conceal: Callable[[str], str], former_name: str = ""
) -> str:
    """Returns, like `details_of`, the fields by which a request of Vault's API has given or taken rights.

    `conceal` returns what stands for a path, since the trail does not reveal the names of secrets.
    `former_name` is that of a group which the request has renamed.
    """
    if data and _POLICY.fullmatch(path):
        return _of_policy(fields.text(data, "policy", "") or fields.text(data, "rules", ""), conceal)
    if not data or not _GIVES_RIGHTS.fullmatch(path):
        return ""
    rights = {name: value for name, value in data.items() if _OF_RIGHTS.fullmatch(str(name))}
    if data.get("aliases"):
        rights["aliases"] = HIDDEN
    if former_name:  # not in `_OF_RIGHTS`, so that no caller can claim one
        return details_of(
            rights | {"former_name": former_name}, re.compile(f"former_name|{_OF_RIGHTS.pattern}")
        )
    verb = next(filter(data.__contains__, _GRANTS), "")
    if not verb or not path.startswith(("auth/unix/", "identity/grants")):
        may_list_members = path.startswith("identity/group")
        return details_of(rights, _OF_RIGHTS, DETAILS_BYTES_MAX if may_list_members else SHORT_BYTES_MAX)
    paths = [conceal(granted) for granted in fields.texts(data, verb)[:_GRANTS_MAX]]
    paths += [HIDDEN] * (len(paths) < len(fields.texts(data, verb)))
    return details_of({verb: paths, **rights}, re.compile(f"{verb}|{_OF_RIGHTS.pattern}"))


def _of_policy(text: str, conceal: Callable[[str], str]) -> str:
    if len(text) > _POLICY_CHARS_MAX:
        return _TOO_LONG
    shown_rules = [
        (conceal(rule.path), ",".join(word for word, bit in rules.CAPABILITIES.items() if rule.allows & bit))
        for rule in rules.read(rules.decoded(text))
    ]
    shown = json.dumps({_RULES: shown_rules}, separators=(",", ":"))
    return shown if len(shown) <= DETAILS_BYTES_MAX else _TOO_LONG


def revealed(details: Mapping[str, Any], reveal: Callable[[str], str]) -> dict[str, Any]:
    """Returns the parsed result of `rights_in`, with `reveal` applied to each concealed path."""
    if _RULES in details:
        return {_RULES: [[reveal(path), allows] for path, allows in details[_RULES]]}
    return {name: [*map(reveal, value)] if name in _GRANTS else value for name, value in details.items()}


def is_share(record: Mapping[str, Any]) -> bool:
    """Whether a parsed record is that of an `allow` or a `disallow`."""
    return any(verb in record.get("details", {}) for verb in _GRANTS)


def granted_paths(record: Mapping[str, Any]) -> list[str]:
    """Returns the paths in a parsed record of `allow`, `disallow` or a policy: in clear, or else hashed."""
    details = {} if "act" in record else record.get("details", {})
    paths = [path for verb in _GRANTS for path in details.get(verb, ())]
    paths += (path for path, _ in details.get(_RULES, ()))
    return [path.partition(" ")[0] if path.startswith("hmac-sha256:") else path for path in paths]


def _shown(value: Any, depth: int, listed: re.Pattern[str]) -> Any:
    """Returns a value for a record: shortened, without tokens or secrets' paths, and `depth` levels deep.

    A field keeps its value only if that is an integer or a flag, or if `listed` matches its name.
    """
    if isinstance(value, str | bytes):
        whole = value if isinstance(value, str) else value.decode(errors="backslashreplace")
        text = TOKEN.sub(HIDDEN, whole[:_TEXT_CHARS_MAX])
        if len(whole) > _TEXT_CHARS_MAX:
            text += HIDDEN
        return f"secrets/{HIDDEN}" if text.lstrip("./").startswith("secrets/") else text
    if depth and isinstance(value, Mapping):
        shown = {}
        for name, field in islice(value.items(), _ITEMS_MAX):
            if field is None:
                continue
            may_show = isinstance(field, int) or listed.fullmatch(str(name))
            shown[str(name)[:_NAME_CHARS_MAX]] = _shown(field, depth - 1, listed) if may_show else HIDDEN
        return shown
    if depth and isinstance(value, list | tuple):
        elements = [_shown(element, depth - 1, listed) for element in value[:_ITEMS_MAX]]
        return [*elements, HIDDEN] if len(value) > _ITEMS_MAX else elements
    return value if isinstance(value, int | None) else HIDDEN
