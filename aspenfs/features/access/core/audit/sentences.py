"""Puts one audit record into plain words, such as "disabled kim" or "tried to delete the topic jobs".

`phrases.py` has the words. Each function here removes the details that its words cover. The others follow in
brackets, so that a sentence hides no right that was given. Callers have chosen the details, which can
therefore have any type.
"""

import re
from collections import defaultdict
from collections.abc import Callable, Mapping
from string import Formatter
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.audit import phrases
from aspenfs.features.access.core.audit.details import HIDDEN
from aspenfs.features.access.core.audit.names import BEGUN, CODE_NEEDED, LACKS_FACTOR, OK
from aspenfs.features.access.core.audit.repeats import READS
from aspenfs.features.access.core.audit.summary import details_text, value_text
from aspenfs.formats.durations import parse_duration_s

Record = Mapping[str, Any]
NameOf = Callable[[str], str]  # returns the present or last name of an entity's or a group's id, or ""
_Details = dict[str, Any]

ID: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f-]{27}")  # of an entity or a group
_DETAIL_CHARS_MAX: Final = 200
_IDENTITY: Final = re.compile(r"write identity/(entity|group)(?:/edit|/(?:id|name)/([^/]+))?")
_ALIAS: Final = re.compile(r"(write|delete) identity/(entity|group)-alias(/.+)?")
_MARKS: Final = ("only_check", "replaced")  # details by which the daemon tells its own use of a path
_SCOPES: Final = {"read": "read", "write": "write to", "checks": "report the checks of"}  # of a token
_UNITS_S: Final = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}
# Commands send these parameters even if they are false or empty, which then says nothing.
_OPTIONAL: Final = re.compile(
    r"all|force|remove|replace|stale|skip_damaged|addresses|advertise|listen|overlap_s|member|of|title"
    r"|read|write|checks|add_ids|remove_ids|inherit|spare_machines"
)


def _compiled(table: Mapping[str, str]) -> list[tuple[re.Pattern[str], str]]:
    return [(re.compile(pattern), phrase) for pattern, phrase in table.items()]


def _by_act(table: Mapping[str, str]) -> dict[str, list[tuple[list[str], str]]]:
    """Returns the phrases of each act, each with the conditions on its details."""
    by_act = defaultdict(list)
    for key, phrase in table.items():
        act, *conditions = key.split()
        by_act[act].append((conditions, phrase))
    return dict(by_act)


_VIEWS: Final = _compiled(phrases.CHECKS) + _compiled(phrases.VIEWS)
_REQUESTS: Final = _VIEWS + _compiled(phrases.REQUESTS)
_VIEWING_ACTS: Final = _by_act(phrases.VIEWING_ACTS)
_ACTS: Final = _by_act(phrases.ACTS) | _VIEWING_ACTS


def request_of(record: Record) -> str:
    """Returns a record's request as `phrases.py` matches it, such as "write sys/seal"; "" for an act."""
    if record.get("act"):
        return ""
    operation = record["operation"]
    verb = operation if operation in (*READS, "delete") else "write"
    marks = [mark for mark in _MARKS if mark in record.get("details", {})]
    return " ".join([verb, record["path"], *marks])


def is_view(record: Record) -> bool:
    """Whether a record is that of a permitted look at people, rights, the cluster or the trail itself."""
    if record["result"] not in (OK, BEGUN, errors.NotFound.__name__):
        return False
    if act := record.get("act"):
        return act in _VIEWING_ACTS or record.get("details", {}).get("dry_run") is True
    request = request_of(record)
    return any(pattern.fullmatch(request) for pattern, _ in _VIEWS)


def is_unfinished_sign_in(record: Record) -> bool:
    """Whether a login had the right password, and goes on with a second factor."""
    return record["result"] == CODE_NEEDED or record.get("reason") == LACKS_FACTOR


def sentence(record: Record, name_of: NameOf) -> str:
    """Returns the words for a record. Those of git, of an engine of secrets, or with a hashed path get ""."""
    if is_unfinished_sign_in(record):
        return "gave the right password, and was asked for a second factor"
    details = dict(record.get("details", {}))
    if "act" in details and not record.get("act"):  # our own note on a request, which the words repeat
        details.clear()
    phrase = _of_act(record, details) if record.get("act") else _of_request(record, details, name_of)
    if not phrase:
        return ""
    if details.get("dry_run") is True:
        del details["dry_run"]
        phrase = f"make a dry run to {phrase}"
    rest = _other_details(details, name_of)
    text = with_outcome(phrase, record["result"])
    return f"{text} ({rest})" if rest else text


def with_outcome(phrase: str, result: str) -> str:
    """Turns "seal the secrets" into "sealed the secrets", or into "tried to seal the secrets"."""
    if result != OK:
        return f"{'began' if result == BEGUN else 'tried'} to {phrase}"
    verb, space, rest = phrase.partition(" ")
    return phrases.PAST_TENSES.get(verb, f"{verb.removesuffix('e')}ed") + space + rest


def words(value: object) -> str:
    """Returns a name or a list of names. An odd one is quoted, so that it cannot pass for further words."""
    return ", ".join(map(value_text, value)) if isinstance(value, list) else value_text(value)


def shortened(text: str) -> str:
    return text if len(text) <= _DETAIL_CHARS_MAX else text[:_DETAIL_CHARS_MAX] + "..."


def _named(value: Any, name_of: NameOf) -> Any:
    """Replaces an id, or the ids in a list, by names. An id without a name stays."""
    if isinstance(value, list):
        return [_named(element, name_of) for element in value]
    is_id = isinstance(value, str) and ID.fullmatch(value)
    return (name_of(value) or value) if is_id else value


def _other_details(details: Mapping[str, Any], name_of: NameOf) -> str:
    """Returns the text for the brackets, without the details that are hidden or were not given."""
    if isinstance(rules := details.get("policy_rules"), list):  # a policy's record has no other detail
        return shortened("; ".join(f"{words(path)}: {allows}" for path, allows in rules))
    shown = {}
    for field, value in details.items():
        was_not_given = not value and _OPTIONAL.fullmatch(field)
        if value != HIDDEN and not was_not_given:
            shown[field] = _named(value, name_of)
    return shortened(details_text(shown))


def _of_act(record: Record, details: _Details) -> str:
    act = record["act"]
    if act in ("identity.invite", "identity.withdraw") and "name" in details:
        details["name"] = details["name"].removeprefix("userpass:")
        details.pop("ttl", None)
    # The sentence already says that it was done. An act that 0.9.0 lists keeps the detail, for scripts.
    if act != "snapshot.restore" and details.get("dry_run") is False:
        del details["dry_run"]
    if act.endswith(".policy") and record["path"].startswith("forge/"):  # only its path has the repository
        if len(details) > 1:  # the fields say the same as the text, without its comments
            details.pop("policy", None)
        return f"write the policy of the repository {words(record['path'].removeprefix('forge/'))}"
    for conditions, phrase in _ACTS.get(act, ()):
        if all(_holds(condition, details, record["result"]) for condition in conditions):
            fields = [field for _, field, _, _ in Formatter().parse(phrase) if field]
            # The details of a refused act may be cut, and a caller may have left one out.
            values = {field: words(details.pop(field, None) or HIDDEN) for field in fields}
            for condition in conditions:
                details.pop(condition.partition("=")[0], None)
            text = phrase.format_map(values)
            if act == "identity.invite":
                text += _of_newcomer(details)
            elif act in ("account.create-token", "forge.token"):
                text += _of_scope(details)
            return text + _of_lifetime(details)
    return ""


def _of_scope(details: _Details) -> str:
    """Returns the words that follow a token's name, such as ", which may read all repositories"."""
    rights = []
    for field, verb in _SCOPES.items():
        if patterns := details.pop(field, None):
            rights.append(f"{verb} {'all repositories' if patterns == ['*'] else words(patterns)}")
    return f", which may {' and '.join(rights)}" if rights else ""


def _of_lifetime(details: _Details) -> str:
    """Returns words such as ", valid for 32 days" for a credential's lifetime, if the details have one."""
    field = "ttl" if "ttl" in details else "ttl_s"
    seconds = int(parse_duration_s(str(details.get(field))) or 0)
    if not seconds:
        return ""
    del details[field]
    unit = next(unit for unit, unit_s in _UNITS_S.items() if seconds % unit_s == 0)
    count = seconds // _UNITS_S[unit]
    return f", valid for {count} {unit}{'' if count == 1 else 's'}"


def _of_newcomer(details: _Details) -> str:
    """Returns the words that follow "invited kim", such as " to @ops"."""
    text = " as a guest" if details.pop("guest", False) else ""
    if groups := details.pop("groups", None):
        text += f" to {words([f'@{group}' for group in groups])}"
    if until := details.pop("until", None):
        text += f" until {words(until)}"
    if details.pop("link_account", False):
        text += ", with their Unix account"
    return text


def _holds(condition: str, details: _Details, result: str) -> bool:
    if condition == OK:
        return result == OK
    field, _, value = condition.partition("=")
    return value_text(details.get(field)) == value if value else bool(details.get(field))


def _of_request(record: Record, details: _Details, name_of: NameOf) -> str:
    request = request_of(record)
    for mark in _MARKS:
        details.pop(mark, None)
    if "allow" in details or "disallow" in details:
        return _of_share(details, name_of) or _from_table(request, name_of)
    if (alias := _ALIAS.fullmatch(request)) and "id" in details:
        owner = _called(alias[2], details.pop("id"), name_of)
        return f"link a login to {owner}" if alias[1] == "write" else f"unlink a login from {owner}"
    if "former_name" in details:
        former, new = (words(f"@{details.pop(field, HIDDEN)}") for field in ("former_name", "name"))
        return f"rename the group {former} to {new}"
    if request.startswith("delete identity/group/") and "remove_ids" in details:
        members = shortened(words(_named(details.pop("remove_ids"), name_of)))
        return f"{_from_table(request, name_of)}, and removed {members} from it"
    identity = _IDENTITY.fullmatch(request)
    if identity and (name := identity[2] or details.pop("name", "")):
        called = _called(identity[1], name, name_of)
        return _of_group(called, details, name_of) if identity[1] == "group" else _of_entity(called, details)
    return _from_table(request, name_of)


def _called(kind: str, name_or_id: Any, name_of: NameOf) -> str:
    name = _named(name_or_id, name_of)
    return words(f"@{name}" if kind == "group" else name)


def _from_table(request: str, name_of: NameOf) -> str:
    for pattern, phrase in _REQUESTS:
        if match := pattern.fullmatch(request):
            fields = match.groupdict()
            if "user" in fields and fields["method"] != "userpass":
                fields["user"] = f"{fields['method']}:{fields['user']}"
            return phrase.format_map({field: words(_named(text, name_of)) for field, text in fields.items()})
    return ""


def _of_entity(name: str, details: _Details) -> str:
    if isinstance(details.get("disabled"), bool):
        return f"{'disable' if details.pop('disabled') else 'enable'} {name}"
    if "until" in details:
        until = details.pop("until")
        return f"set the end date of {name} to {words(until)}" if until else f"remove the end date of {name}"
    if details.pop("aliases", None):
        return f"link a login to {name}"
    return f"edit the identity {name}"


def _of_group(group: str, details: _Details, name_of: NameOf) -> str:
    added = words(_named(details.pop("add_ids", None) or [], name_of))
    removed = words(_named(details.pop("remove_ids", None) or [], name_of))
    if added and removed:  # only the record of a success has details, so the second verb is in the past
        return f"add {added} to {group} and removed {removed} from {group}"
    if added:
        return f"add {added} to {group}"
    return f"remove {removed} from {group}" if removed else f"edit the group {group}"


def _of_share(details: _Details, name_of: NameOf) -> str:
    """Words the giving or withdrawing of a grant, as in: share secret/app/ with kim."""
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
        return f"share {paths} with {holder}{' for writing' if writes else ''}"
    return f"stop {holder} from writing {paths}" if writes else f"stop sharing {paths} with {holder}"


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
