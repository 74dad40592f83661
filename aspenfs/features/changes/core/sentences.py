"""Puts the audit record of a common act of administration into plain words, such as "disabled kim".

Each function here removes the details that its words cover. The others follow in brackets, so that a sentence
hides no right that was given. Callers have chosen the details, which can therefore have any type.
"""

import re
from collections.abc import Callable, Mapping
from string import Formatter
from typing import Any, Final

from aspenfs.access.core.audit.summary import details_text, value_text

Record = Mapping[str, Any]
NameOf = Callable[[str], str]  # returns the present name of an entity's or a group's id, or ""
_Details = dict[str, Any]

_DETAIL_CHARS_MAX: Final = 200
_ID: Final = re.compile(r"[0-9a-f-]{36}")
# By the name of an act. A field is one of its details.
_ACTS: Final = {
    "identity.invite": "made a password link for {name}",
    "identity.withdraw": "withdrew the password link of {name}",
    "identity.remove": "removed {name}, who had never signed in",
    "identity.revoke": "revoked the credentials of {name}",
    "identity.expire": "suspended {name} at the end date",
    "identity.sign-out": "signed out {name}",
    "member.promote": "promoted the member {member}",
    "member.demote": "demoted the member {member}",
    "member.remove": "removed the member {member}",
    "ticket.create": "made a ticket for joining",
    "export.create": "created the export {name}",
    "export.delete": "deleted the export {name}",
    "client.add": "added the client {client} to the export {name}",
    "client.revoke": "revoked the client {name}",
    "forge.create": "created the repository {name}",
    "forge.rename": "renamed the repository {name} to {new_name}",
    "forge.delete": "deleted the repository {name}",
    "kv.forget": "erased the earlier values of the key {name}",
    "topic.create": "created the topic {topic}",
    "topic.delete": "deleted the topic {topic}",
    "files.forget": "erased the former contents of {path} from the history",
    "pruning.pause": "paused pruning",
    "snapshot.create": "took the snapshot {name}",
    "snapshot.delete": "deleted the snapshot {name}",
    "snapshot.restore": "restored {path} from the snapshot {name}",
}
# By a pattern for the verb and the path of a request to Vault's API. A field is one of its groups.
_REQUESTS: Final = {
    r"write sys/init": "initialized the secrets",
    r"write sys/(?:policy|policies/acl)/(.+)": "wrote the policy {}",
    r"delete sys/(?:policy|policies/acl)/(.+)": "deleted the policy {}",
    r"write sys/auth/([^/]+)": "enabled the login method {}",
    r"delete sys/auth/([^/]+)": "disabled the login method {}",
    r"write auth/[^/]+/invitation/accept": "set a password by a link",
    r"write auth/userpass/users/([^/]+)": "wrote the user {}",
    r"delete auth/userpass/users/([^/]+)": "deleted the user {}",
    r"write auth/userpass/users/([^/]+)/password": "set the password of {}",
    r"delete auth/userpass/users/([^/]+)/second-factor": "reset the second factor of {}",
}
_IDENTITY: Final = re.compile(r"identity/(entity|group)/(?:edit|(?:id|name)/([^/]+))")


def sentence(record: Record, name_of: NameOf) -> str:
    """Returns the words for a record, or "" if its act is not a common one."""
    details = dict(record.get("details", {}))
    path = record["path"]
    is_deletion = record["operation"] == "delete"
    if act := record.get("act"):
        text = _of_act(act, details)
    elif "allow" in details or "disallow" in details:
        text = _of_share(details, name_of)
    elif (identity := _IDENTITY.fullmatch(path)) and not is_deletion:
        name = _named(identity[2] or details.pop("name", ""), name_of)
        if identity[1] == "group":
            text = _of_group(words(f"@{name}"), details, name_of)
        else:
            text = _of_entity(words(name), details)
    else:
        text = _of_request(f"{'delete' if is_deletion else 'write'} {path}", details)
    rest = shortened(_other_details(details, name_of))
    return f"{text} ({rest})" if text and rest else text


def words(value: object) -> str:
    """Returns a name or a list of names. An odd one is quoted, so that it cannot pass for further words."""
    return ", ".join(map(value_text, value)) if isinstance(value, list) else value_text(value)


def shortened(text: str) -> str:
    return text if len(text) <= _DETAIL_CHARS_MAX else text[:_DETAIL_CHARS_MAX] + "..."


def _named(value: Any, name_of: NameOf) -> Any:
    """Replaces an id, or the ids in a list, by names. The id of a deleted entity or group stays."""
    if isinstance(value, list):
        return [_named(element, name_of) for element in value]
    is_id = isinstance(value, str) and _ID.fullmatch(value)
    return (name_of(value) or value) if is_id else value


def _other_details(details: _Details, name_of: NameOf) -> str:
    if isinstance(rules := details.get("policy_rules"), list):  # a policy's record has no other detail
        return "; ".join(f"{words(path)}: {allows}" for path, allows in rules)
    return details_text({field: _named(value, name_of) for field, value in details.items()})


def _of_act(act: str, details: _Details) -> str:
    if act == "member.change":
        act = f"member.{details.pop('act', '')}"
    if act in ("identity.invite", "identity.withdraw"):
        details["name"] = details["name"].removeprefix("userpass:")
        details.pop("ttl", None)
    # The sentence already says that it was done. Acts that 0.9.0 lists keep the detail, for scripts.
    if act in ("kv.forget", "files.forget") and details.get("dry_run") is False:
        del details["dry_run"]
    template = _ACTS.get(act, "")
    needed = [field for _, field, _, _ in Formatter().parse(template) if field]
    if not all(map(details.get, needed)):
        return ""
    return template.format_map({field: words(details.pop(field)) for field in needed})


def _of_request(request: str, details: _Details) -> str:
    if "act" in details:  # our own note on the request, which the words repeat
        details.clear()
    for pattern, template in _REQUESTS.items():
        if match := re.fullmatch(pattern, request):
            return template.format(*map(words, match.groups()))
    return ""


def _of_entity(name: str, details: _Details) -> str:
    if isinstance(details.get("disabled"), bool):
        return f"{'disabled' if details.pop('disabled') else 'enabled'} {name}"
    return f"edited the identity {name}"


def _of_group(group: str, details: _Details, name_of: NameOf) -> str:
    parts = []
    if added := details.pop("add_ids", None):
        parts.append(f"added {words(_named(added, name_of))} to {group}")
    if removed := details.pop("remove_ids", None):
        parts.append(f"removed {words(_named(removed, name_of))} from {group}")
    return " and ".join(parts) or f"edited the group {group}"


def _of_share(details: _Details, name_of: NameOf) -> str:
    """Words the giving or withdrawing of a grant, as in: shared secret/app/ with kim."""
    if "account" in details:
        kind = "group" if "gid" in details else "account"
        holder = f"the Unix {kind} {words(details.pop('account'))}"
    elif "name" in details:
        holder = words(_named(details.pop("name"), name_of))
    else:
        return ""
    writes = isinstance(details.get("write"), bool) and details.pop("write")
    is_given = "allow" in details
    paths = words(_as_typed(details.pop("allow" if is_given else "disallow")))
    if is_given:
        return f"shared {paths} with {holder}{' for writing' if writes else ''}"
    return f"stopped {holder} from writing {paths}" if writes else f"stopped sharing {paths} with {holder}"


def _as_typed(paths: list[str]) -> list[str]:
    """Returns a grant's paths as `aspen secrets allow` takes them.

    For example, secret/data/app/* and secret/metadata/app/* together become secret/app/.
    """
    typed = {path: path for path in paths}
    for path in paths:
        mount, _, name = path.partition("/data/")
        if name and typed.pop(f"{mount}/metadata/{name}", ""):
            typed[path] = f"{mount}/{name}"
    return [path.removesuffix("*") if path.endswith("/*") else path for path in typed.values()]
