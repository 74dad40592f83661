"""Joins the audit records of one act, such as the dozen requests of an invitation, and words that act.

The records of an act have the same `act_id` (`monitoring/act_ids.py`). Since a caller can choose it, the id
decides only what shares a row, and never what is said: the row has a sentence for each change and each
failure. It leaves out only permitted looks, and the steps for which the daemon's own record of a call speaks.

Any record may be missing, as in a search for one person, or at the end of a page.
"""

from collections.abc import Hashable, Iterable, Iterator
from itertools import groupby
from typing import Final, NamedTuple

from aspenfs.features.access.core import fields
from aspenfs.features.access.core.audit.names import BEGUN, OK
from aspenfs.features.access.core.audit.repeats import caller_of
from aspenfs.features.access.core.audit.sentences import (
    NameOf,
    Record,
    is_unfinished_sign_in,
    is_view,
    sentence,
)

# A row has the time of its last record, so a reused id could otherwise move an old act to today.
_ACT_NS_MAX: Final = 5 * 60 * 10**9
# The acts whose details name each right that their steps give or take.
_NAME_THEIR_RIGHTS: Final = ("identity.invite", "identity.revoke", "share.add", "share.remove", "share.end")


class JoinedAct(NamedTuple):
    """One act. `records` has the newest first. `reported` has, oldest first, those that `words` covers.

    `words` is "" for a single record for which `sentence` has none.
    """

    records: list[Record]
    reported: list[Record]
    words: str

    @property
    def headline(self) -> Record:
        """The record whose columns the row shows: its last failure, or else the last reported one."""
        return next(filter(is_failure, reversed(self.reported)), self.reported[-1])

    @property
    def has_changed_something(self) -> bool:
        return any(record["result"] == OK and not is_view(record) for record in self.reported)


def is_failure(record: Record) -> bool:
    """Whether a request was refused or has failed. Being asked for a second factor is no failure."""
    return record["result"] not in (OK, BEGUN) and not is_unfinished_sign_in(record) and not is_view(record)


def joined_acts(records: Iterable[Record], name_of: NameOf) -> Iterator[JoinedAct]:
    """Yields the acts in no particular order. Each record belongs to exactly one of them."""
    for steps in _by_act(records, name_of):
        if reported := _to_report(steps):
            yield JoinedAct(steps[::-1], reported, words_of(reported, name_of))
        else:  # no act stands for these looks
            yield from (JoinedAct([look], [look], sentence(look, name_of)) for look in steps)


def words_of(reported: list[Record], name_of: NameOf) -> str:
    """Returns the sentences of several records as one, with the reason of each that has one."""
    sentences = (_with_reason(record, sentence(record, name_of)) for record in reported)
    repeated = ((text, len(list(same))) for text, same in groupby(sentences))
    return ", and ".join(text if count == 1 else f"{text} {count} times" for text, count in repeated)


def _with_reason(record: Record, text: str) -> str:
    has_news = text and record.get("reason") and not is_unfinished_sign_in(record)
    return f"{text} ({record['reason']})" if has_news else text


def _by_act(records: Iterable[Record], name_of: NameOf) -> list[list[Record]]:
    """Returns the records of each act, the oldest first."""
    acts = []
    latest: dict[Hashable, list[Record]] = {}  # by id and caller, the last of `acts` that has them
    for record in sorted(records, key=lambda record: record["time"]):
        # A row could not name a record without a sentence, such as the read of a secret.
        if "act_id" not in record or not sentence(record, name_of):
            acts.append([record])
            continue
        key = record["act_id"], record["member"], record["pid"], record["remote"], caller_of(record)
        steps = latest.get(key)
        if steps is None or fields.time_ns(record, "time") - fields.time_ns(steps[0], "time") > _ACT_NS_MAX:
            steps = latest[key] = []
            acts.append(steps)
        steps.append(record)
    return acts


def _to_report(steps: list[Record]) -> list[Record]:
    """Returns the records of one act that need a sentence."""
    outcomes = {step["call_id"]: step for step in steps if "call_id" in step and step["result"] != BEGUN}
    reported = []
    for step in steps:
        is_look = is_view(step) and not step.get("act")
        outcome = outcomes.get(step.get("call_id"), step)  # the last record of its call
        if not is_look and (outcome is step or not _speaks_for(outcome, step)):
            reported.append(step)
    return reported


def _speaks_for(outcome: Record, step: Record) -> bool:
    """Whether the last record of a call makes the sentence of an earlier one needless."""
    if step["result"] == BEGUN:
        return bool(outcome.get("act") == step["act"])
    if is_unfinished_sign_in(step):
        return True
    is_done = outcome.get("act") and outcome["result"] == OK
    if not is_done or step.get("act") or step["result"] != OK:
        return False
    gives_no_right = step.get("details", {}).keys() <= {"accessor"}
    return gives_no_right or outcome["act"] in _NAME_THEIR_RIGHTS
