"""Joins the audit records of one act, such as the dozen requests of an invitation, and words that act.

Records do not name their act, since a command may send its steps as ordinary requests. So each caller's
records are read from the newest on. The last record of an act says which steps may precede it.

A step is joined only if the act's sentence still names every right that it has given. Any step may be
missing, as in a search for one person, or at the end of a page.
"""

import json
import re
from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Iterator
from functools import cache
from typing import Any, Final, NamedTuple

from aspenfs.access.core import fields
from aspenfs.access.core.audit.details import rights_in
from aspenfs.access.core.audit.names import BEGUN, OK
from aspenfs.access.core.audit.sentences import (
    NameOf,
    Record,
    is_check,
    is_unfinished_sign_in,
    is_view,
    other_details,
    request_of,
    sentence,
    words,
)
from aspenfs.access.core.identity import built_in, guests
from aspenfs.access.core.identity.built_in import ADMINISTRATORS, EVERYBODY

_STEPS_NS: Final = 30 * 10**9  # between a request and the last one of its act
_WAITING_NS: Final = 15 * 60 * 10**9  # the same for an act that waits for a person's code, or for a restart
_CHECKED_ACTS: Final = ("identity.", "account.", "forge.")  # the check of their right has a record
_NEW_USER: Final = re.compile(r"write auth/userpass/users/([^/]+)")
_REVOCATION: Final = r"write (auth/token/revoke-accessor|auth/.+/secret-id-accessor/destroy|[^ ]+/revoke)"
_OF_EXPORT: Final = rf"(write|delete) sys/policies/acl/export-.+|write auth/token/create-orphan|{_REVOCATION}"
# By the name of an act: a pattern for the requests that the daemon makes for it in the caller's name.
_OWN_REQUESTS: Final = {
    "export.create": _OF_EXPORT,
    "export.delete": _OF_EXPORT,
    "client.add": _OF_EXPORT,
    "client.rotate": _OF_EXPORT,
    "client.revoke": _OF_EXPORT,
    "forge.token": r"write (auth/token/(create|roles)|sys/policies/acl)/forge-.+",
    "account.change-password": r"write auth/(.+/login/[^/]+|token/revoke-self)",
}
_BUILT_IN_POLICIES: Final = {
    EVERYBODY: built_in.EVERYBODY_POLICY,
    ADMINISTRATORS: built_in.ADMINISTRATORS_POLICY,
}


class JoinedAct(NamedTuple):
    """One act. `records` has the newest first. `words` is "" if `sentence` has none."""

    records: list[Record]
    words: str


class _Steps:
    """Takes the steps of one act from the end of `earlier`, its caller's older records."""

    def __init__(self, last: Record, earlier: list[Record]) -> None:
        self.records = [last]  # the newest first
        self._earlier = earlier

    def take(self, is_step: Callable[[Record], object], within_ns: int = _STEPS_NS) -> Record | None:
        """Takes the next older record if it `is_step`, with the look-ups that have followed it."""
        last_ns = fields.time_ns(self.records[0], "time")
        for count, record in enumerate(reversed(self._earlier), 1):
            if last_ns - fields.time_ns(record, "time") >= within_ns:
                break
            if is_step(record):
                self.records += [self._earlier.pop() for _ in range(count)]
                return record
            if not _is_look_up(record):
                break
        return None

    def take_request(self, pattern: str, **details: Any) -> Record | None:
        """Takes a request that has succeeded, and has exactly these details."""
        return self.take(lambda step: _is_request(step, pattern) and step.get("details", {}) == details)

    def give_back(self) -> None:
        """Returns all records but the act's last one to `earlier`."""
        while len(self.records) > 1:
            self._earlier.append(self.records.pop())


def joined_acts(records: Iterable[Record], name_of: NameOf) -> Iterator[JoinedAct]:
    """Yields the acts in no particular order. Each record belongs to exactly one of them."""
    for of_caller in _by_caller(records):
        beginnings = _beginnings(of_caller)
        paired = set(map(id, beginnings.values()))
        earlier = [record for record in of_caller if id(record) not in paired]
        while earlier:
            last = earlier.pop()
            steps = _Steps(last, earlier)
            text = _take_steps(last, steps, name_of) if last["result"] == OK else ""
            if last.get("act", "").startswith(_CHECKED_ACTS):
                steps.take(is_check)
            begun = [beginnings[id(step)] for step in steps.records if id(step) in beginnings]
            newest_first = sorted(steps.records + begun, key=lambda record: record["time"], reverse=True)
            yield JoinedAct(newest_first, text or sentence(last, name_of))


def _by_caller(records: Iterable[Record]) -> list[list[Record]]:
    """Returns the records of each caller, the oldest first. A person's token can change within an act."""
    by_caller = defaultdict[Hashable, list[Record]](list)
    for record in sorted(records, key=lambda record: record["time"]):
        name = record.get("entity_id") or (record.get("token"), record.get("holder"))
        by_caller[record.get("member"), record.get("uid"), record.get("pid"), name].append(record)
    return list(by_caller.values())


def _is_look_up(record: Record) -> bool:
    return not record.get("act") and is_view(record)


def _is_request(record: Record, pattern: str) -> bool:
    return record["result"] == OK and re.fullmatch(pattern, request_of(record)) is not None


def _beginnings(records: list[Record]) -> dict[int, Record]:
    """Returns the record "begun" of each of a caller's acts, by the `id` of the record with its outcome."""
    waiting: dict[Hashable, Record] = {}  # by act and path, until the outcome is found
    beginnings = {}
    for record in records:
        act = record.get("act"), record["path"]
        if record["result"] == BEGUN:
            waiting[act] = record
        elif act in waiting:
            beginnings[id(record)] = waiting.pop(act)
    return beginnings


def _take_steps(last: Record, steps: _Steps, name_of: NameOf) -> str:
    """Takes the steps of an act that has succeeded. Returns its sentence, or "" if that of `last` will do."""
    details = last.get("details", {})
    match last.get("act") or request_of(last):
        case "identity.invite" if not details.get("end_password"):
            return _take_newcomer(str(details.get("name")).removeprefix("userpass:"), steps, name_of)
        case request if user := _NEW_USER.fullmatch(request):
            return "" if details else _take_newcomer(user[1], steps, name_of)
        case "write identity/group/edit" if details.get("name") == ADMINISTRATORS:
            if _take_built_in_group(ADMINISTRATORS, steps):
                return f"{sentence(last, name_of)}, and set up that group"
        case "identity.revoke" | "identity.preview":
            return _take_revocation(last, steps, name_of)
        case "identity.sign-out":
            steps.take(is_check)
            if reset := steps.take(_is_reset):
                return f"{sentence(reset, name_of)}, and {sentence(last, name_of)}"
        case "identity.remove":
            steps.take_request("delete identity/entity/id/.+")
            steps.take_request(f"delete auth/.+/users/{re.escape(str(details.get('name')))}")
        case "member.change" if details.get("for_setup"):
            # The demotion, and the attempts that have failed while the member was catching up.
            while steps.take(lambda step: step.get("details", {}).get("for_setup"), _WAITING_NS):
                pass
        case request if re.fullmatch("write (sys/mfa/validate|auth/.+/second-factor/confirm)", request):
            steps.take(lambda step: _is_request(step, "write auth/.+/second-factor/enroll"), _WAITING_NS)
            steps.take(is_unfinished_sign_in, _WAITING_NS)
        case act if act in _OWN_REQUESTS:
            while steps.take(lambda step: _is_own_request(step, _OWN_REQUESTS[act])):
                pass
    return ""


def _is_own_request(step: Record, pattern: str) -> bool:
    """Whether the daemon has made a request for an act. A caller's own shows the rights that it gives."""
    return _is_request(step, pattern) and step.get("details", {}).keys() <= {"accessor"}


def _is_reset(step: Record) -> bool:
    ends_password = step.get("act") == "identity.invite" and step.get("details", {}).get("end_password")
    return (ends_password and step["result"] == OK) or _is_request(step, "delete auth/.+/second-factor")


def _take_revocation(last: Record, steps: _Steps, name_of: NameOf) -> str:
    """Takes the requests that end single credentials, and the suspension with which offboarding begins."""
    # Releases up to 0.7.0 record the check of the right like one of these.
    while steps.take_request(_REVOCATION):
        pass
    details = last.get("details", {})
    if last["act"] != "identity.revoke" or not details.get("spare_machines"):
        return ""

    def is_suspension(step: Record) -> bool:
        if not _is_request(step, "write identity/entity/id/.+") or step.get("details") != {"disabled": True}:
            return False
        # Releases up to 0.10.0 do not mark an offboarding.
        return "offboard" in details or name_of(step["path"].rpartition("/")[2]) == details.get("name")

    return f"offboarded {words(details.get('name'))}" if steps.take(is_suspension) else ""


# --- a new person ---


def _take_newcomer(name: str, steps: _Steps, name_of: NameOf) -> str:
    """Takes the steps of `invite` and `Newcomer.add` in reverse, and returns their sentence.

    Returns "" and takes nothing if they are missing, as for a new link or password of an existing user.
    """
    is_invitation = steps.records[0].get("act") == "identity.invite"
    roles = _take_roles(name, steps) if is_invitation else []
    is_linked = is_invitation and _take_entity(name, steps)
    has_user = not is_invitation or steps.take_request(f"write auth/userpass/users/{re.escape(name)}")
    groups = _take_groups(name, steps, name_of)
    guest_policy = guests.policy_name(name)
    policy = steps.take(lambda step: _is_request(step, f"write sys/policies/acl/{re.escape(guest_policy)}"))
    is_guest = steps.take_request("write identity/entity/id/.+", policies=[guest_policy])
    end_date = steps.take(lambda step: _is_end_date(step, name, name_of))
    if not (has_user and (is_guest or EVERYBODY in groups) and _take_entity(name, steps)):
        steps.give_back()
        return ""

    text = f"{'invited' if is_invitation else 'added the account'} {words(name)}"
    if is_guest:
        text += " as a guest"
    if chosen := [f"@{group}" for group in groups if group != EVERYBODY]:
        text += f" to {words(chosen)}"
    if end_date:
        text += f" until {words(end_date['details']['until'])}"
    if is_linked:
        text += ", with their Unix account"
    if _take_built_in_group(EVERYBODY, steps):
        text += f", and set up @{EVERYBODY}"
    if steps.take_request("write sys/auth/userpass"):
        text += ", and enabled logins by password"
    steps.take(lambda step: _is_request(step, f"write auth/userpass/users/{re.escape(name)}/invitation"))
    rights = [other_details(step.get("details", {}), name_of) for step in filter(None, [policy, *roles])]
    return f"{text} ({'; '.join(rights)})" if rights else text


def _take_entity(name: str, steps: _Steps) -> bool:
    """Takes the linking of a login to a person. Releases up to 0.10.0 record only the name."""

    def is_link(step: Record) -> bool:
        details = step.get("details", {})
        is_plain = details.keys() <= {"name", "aliases", "same_person"} and details.get("name") == name
        return is_plain and _is_request(step, "write identity/entity/edit")

    return steps.take(is_link) is not None


def _take_roles(name: str, steps: _Steps) -> list[Record]:
    """Takes the changes that give a guest their roles in repositories, and returns them."""

    def gives_role(step: Record) -> bool:
        details = step.get("details", {})
        is_named = any(isinstance(names, list) and name in names for names in details.values())
        return step.get("act") == "forge.set" and step["result"] == OK and is_named

    return list(iter(lambda: steps.take(gives_role), None))[::-1]


def _take_groups(name: str, steps: _Steps, name_of: NameOf) -> list[str]:
    """Takes the requests that only add one person to a group, and returns those groups."""

    def adds_person(step: Record) -> bool:
        match step.get("details"):
            case {"name": str(), "add_ids": [str(id_)], **other} if not other:
                return _is_request(step, "write identity/group/edit") and _may_be(id_, name, name_of)
        return False

    return [step["details"]["name"] for step in iter(lambda: steps.take(adds_person), None)][::-1]


def _is_end_date(step: Record, name: str, name_of: NameOf) -> bool:
    if not _is_request(step, "write identity/entity/id/.+"):
        return False
    is_only_date = list(step.get("details", {})) == ["until"]
    return is_only_date and _may_be(step["path"].rpartition("/")[2], name, name_of)


def _may_be(id_: str, name: str, name_of: NameOf) -> bool:
    """Whether an id is that of the person with this name, or of somebody who was deleted since."""
    return (name_of(id_) or name) == name


def _take_built_in_group(name: str, steps: _Steps) -> bool:
    """Takes the creation of a built-in group, and of its policy if that has the built-in rules."""
    if not steps.take_request("write identity/group/edit", name=name, policies=name):
        return False
    steps.take_request(f"write sys/policies/acl/{name}", **_details_of_policy(name))
    return True


@cache
def _details_of_policy(name: str) -> dict[str, Any]:
    return dict(json.loads(rights_in(f"sys/policy/{name}", {"policy": _BUILT_IN_POLICIES[name]}, str)))
