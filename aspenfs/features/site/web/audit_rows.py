"""Makes the rows of the page /audit, one for each act.

`rows_of` drops no record: each belongs to exactly one row, which can show it as it is.
"""

from collections.abc import Sequence
from typing import NamedTuple

from aspenfs.access.core.audit import sentences
from aspenfs.access.core.audit.names import BEGUN, OK
from aspenfs.access.core.audit.sentences import NameOf, Record
from aspenfs.access.core.audit.steps import JoinedAct, joined_acts
from aspenfs.access.core.mounts import EngineMount
from aspenfs.features.site.web import audit_engines, audit_git


class AuditRow(NamedTuple):
    """One act. `records` has the newest first. A secret, key or repository may follow the `words` as
    `subject`. There are no words for a path that is hashed, or that no engine serves any more.
    """

    records: list[Record]
    words: str = ""
    subject: str = ""

    @property
    def is_failure(self) -> bool:
        """Whether it was refused or has failed. Being asked for a credential is a step, and no failure."""
        last = self.records[0]
        is_step = sentences.is_unfinished_sign_in(last) or audit_git.is_challenge(last)
        return last["result"] not in (OK, BEGUN) and not is_step and not sentences.is_view(last)


def rows_of(records: Sequence[Record], name_of: NameOf, mounts: Sequence[EngineMount]) -> list[AuditRow]:
    """Returns the rows for records, the newest first."""
    rows = [_row(act, mounts) for act in joined_acts(records, name_of)]
    return sorted(rows, key=lambda row: (row.records[0]["time"], row.records[0]["record"]), reverse=True)


def is_view(record: Record) -> bool:
    """Whether the page shows a record only on request."""
    return sentences.is_view(record) or audit_git.is_challenge(record)


def _row(act: JoinedAct, mounts: Sequence[EngineMount]) -> AuditRow:
    last = act.records[0]
    if act.words:
        return AuditRow(act.records, act.words)
    if words := audit_git.words_for(last):
        return AuditRow(act.records, words, last["path"])
    return AuditRow(act.records, *audit_engines.words_for(last, mounts))
