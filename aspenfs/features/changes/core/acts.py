"""Chooses the audit records that are acts of administration, and joins the requests of one act.

Requests are joined only if their one summary still names every right that they have given.
"""

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator
from typing import Final, NamedTuple

from aspenfs.access.core import fields
from aspenfs.access.core.identity.built_in import EVERYBODY
from aspenfs.features.changes.core.sentences import NameOf, Record, sentence, words

# The paths of Vault's API that set rights, logins, engines and the seal. Logins and tokens' own use do not.
_SETTINGS: Final = re.compile(
    r"sys/(auth|audit|mounts|remount|policy|policies|init|seal|unseal|rotate|rekey|(leases/)?revoke[^/]*)(/.*)?"
    r"|identity/(?!lookup/).+"
    r"|auth/(unix/.+|token/revoke(-accessor|-orphan)?)"
    r"|auth/.+/(config|second-factor|invitation/accept|(roles?|users|certs|crls)/[^/]+(/policies|/password)?)"
)
_PREVIEW: Final = "identity.preview"
# Pushes and searches have the names of acts in their records, but administer nothing.
_OF_DAILY_USE: Final = ("git.", "lfs.", "pijul.", "audit.search")
_USER: Final = re.compile(r"auth/userpass/users/([^/]+)")
_ACT_NS: Final = 30 * 10**9  # between the first and the last request of one act


class ListedAct(NamedTuple):
    """An act with its last record. Only common acts have a `summary`."""

    record: Record
    summary: str


def is_relevant(record: Record) -> bool:
    """Whether `acts_in` needs this record of a request that has succeeded."""
    if record.get("details", {}).get("dry_run") is True:
        return False
    if act := record.get("act"):
        return not act.startswith(_OF_DAILY_USE)
    return _SETTINGS.fullmatch(record["path"]) is not None


def acts_in(records: Iterable[Record], name_of: NameOf, *, is_unfolded: bool) -> Iterator[ListedAct]:
    """Yields the acts in no particular order. If `is_unfolded`, each request is one, and has no summary."""
    for earlier in _by_caller(records):
        while earlier:
            record = earlier.pop()
            if earlier and _is_check_for(earlier[-1], record):
                earlier.pop()
            if _changes_nothing(record):
                continue
            if is_unfolded:
                yield ListedAct(record, "")
            else:
                yield ListedAct(record, _take_newcomer(record, earlier, name_of) or sentence(record, name_of))


def worded_steps(records: Iterable[Record], name_of: NameOf) -> Iterator[tuple[str, list[Record]]]:
    """Yields the summary of each common act with all its records, the oldest first, for the page /audit.

    `records` must be those of changes that have succeeded.
    """
    for steps in _by_caller(filter(is_relevant, records)):
        earlier = steps.copy()
        while earlier:
            end = len(earlier)
            record = earlier.pop()
            if _changes_nothing(record):
                continue
            if summary := _take_newcomer(record, earlier, name_of) or sentence(record, name_of):
                yield summary, steps[len(earlier) : end]


def _by_caller(records: Iterable[Record]) -> list[list[Record]]:
    """Returns the records of each caller, the oldest first."""
    by_caller = defaultdict[Hashable, list[Record]](list)
    for record in sorted(records, key=lambda record: record["time"]):
        caller = tuple(map(record.get, ("member", "uid", "pid", "token", "entity_id", "holder")))
        by_caller[caller].append(record)
    return list(by_caller.values())


def _changes_nothing(record: Record) -> bool:
    if act := record.get("act"):
        return bool(act.startswith(_PREVIEW))
    return "only_check" in record.get("details", {})


def _is_check_for(first: Record, second: Record) -> bool:
    """Whether `first` only checked the right for the revocation of a person in `second`.

    Releases up to 0.7.0 record that check like the revocation of a token.
    """
    is_revocation = second.get("act") in ("identity.revoke", _PREVIEW)
    may_be_check = first["path"] == "auth/token/revoke-accessor" and not first.get("details")
    return is_revocation and may_be_check and _is_near(first, second)


def _is_near(first: Record, last: Record) -> bool:
    return fields.time_ns(last, "time") - fields.time_ns(first, "time") < _ACT_NS


def _take_newcomer(last: Record, earlier: list[Record], name_of: NameOf) -> str:
    """If `last` ends the adding of a person, removes its other steps from `earlier`, and returns its summary.

    The steps are those of `Newcomer.add`: the entity, its end date, each group, and the user.
    An invitation may follow.
    """
    backwards = reversed(earlier)  # so the steps come in reverse: the user, the groups, the date, the entity
    is_invitation = last.get("act") == "identity.invite"
    name = _plain_user(next(backwards, last) if is_invitation else last)
    if not name or (is_invitation and last["details"]["name"] != f"userpass:{name}"):
        return ""
    groups: list[str] = []
    while (step := next(backwards, None)) and (group := _joined_group(step, name, name_of)):
        groups.insert(0, group)
    until = step and _end_date(step, name, name_of)
    if until:
        step = next(backwards, None)
    if step is None or EVERYBODY not in groups:
        return ""
    is_entity = step["path"] == "identity/entity/edit" and step.get("details") == {"name": name}
    if not (is_entity and _is_near(step, last)):
        return ""
    while earlier.pop() is not step:  # removes the entity's step and all later ones
        pass
    text = f"{'invited' if is_invitation else 'added the account'} {words(name)}"
    chosen = [f"@{group}" for group in groups if group != EVERYBODY]
    if chosen:
        text += f" to {words(chosen)}"
    return f"{text} until {words(until)}" if until else text


def _end_date(record: Record, person: str, name_of: NameOf) -> str:
    """Returns the end date that a record has given to `person`, if it has done nothing else; or ""."""
    match record["path"].split("/"), record.get("details"):
        case ["identity", "entity", "id", id_], {"until": str(until), **other}:
            return until if not other and name_of(id_) == person else ""
    return ""


def _plain_user(record: Record) -> str:
    """Returns the name of the user that a record has written without any policy, or ""."""
    user = _USER.fullmatch(record["path"])
    is_plain_write = record["operation"] != "delete" and not record.get("details")
    return user[1] if user and is_plain_write else ""


def _joined_group(record: Record, person: str, name_of: NameOf) -> str:
    """Returns the group to which a record has added `person`, if it has done nothing else; or ""."""
    match record["path"], record.get("details"):
        case "identity/group/edit", {"name": str(group), "add_ids": [str(id_)], **other}:
            return group if not other and name_of(id_) == person else ""
    return ""
