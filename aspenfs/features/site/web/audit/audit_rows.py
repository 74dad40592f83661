"""Makes the rows of the page /audit, one for each act.

`rows_of` drops no record: each belongs to exactly one row, which can show it as it is.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core.audit import sentences
from aspenfs.features.access.core.audit.sentences import NameOf, Record
from aspenfs.features.access.core.audit.steps import JoinedAct, is_failure, joined_acts
from aspenfs.features.access.core.mounts import EngineMount
from aspenfs.features.site.web.audit import audit_engines, audit_git

_UNKNOWN: Final = "may have taken effect"
# The words for a record's `result`. Any other error has "failed"; the raw record has its class.
_FAILURES: Final = {
    errors.AccessDenied.__name__: "not allowed",
    errors.NotPermitted.__name__: "refused",
    errors.InvalidArgument.__name__: "refused",
    errors.NotFound.__name__: "not found",
    errors.AlreadyExists.__name__: "exists already",
    errors.Conflict.__name__: "changed meanwhile",
    errors.Stale.__name__: "changed meanwhile",
    errors.Overloaded.__name__: "too many requests",
    errors.TooLarge.__name__: "too large",
    errors.NoSpace.__name__: "no space",
    errors.Sealed.__name__: "sealed",
    errors.NoQuorum.__name__: "no quorum",
    errors.OutcomeUnknown.__name__: _UNKNOWN,
    "Cancelled": _UNKNOWN,
}


class AuditRow(NamedTuple):
    """One act. `records` has the newest first, and `headline` is that of `JoinedAct`. A secret, key or
    repository may follow the `words` as `subject`.

    There are no words for a path that is hashed, or that no engine serves any more.
    """

    records: list[Record]
    headline: Record
    words: str = ""
    subject: str = ""
    has_changed_something: bool = False

    @property
    def failure(self) -> str:
        """How it has failed, in words, or "". Being asked for a credential is a step, and no failure."""
        if not is_failure(self.headline) or audit_git.is_challenge(self.headline):
            return ""
        failure = _FAILURES.get(self.headline["result"], "failed")
        return "partly failed" if self.has_changed_something and failure != _UNKNOWN else failure


def rows_of(records: Sequence[Record], name_of: NameOf, mounts: Sequence[EngineMount]) -> list[AuditRow]:
    """Returns the rows for records, the newest first."""
    rows = [_row(act, mounts) for act in joined_acts(records, name_of)]
    return sorted(rows, key=lambda row: (row.records[0]["time"], row.records[0]["record"]), reverse=True)


def is_view(record: Record) -> bool:
    """Whether the page shows a record only on request."""
    return sentences.is_view(record) or audit_git.is_challenge(record)


def _row(act: JoinedAct, mounts: Sequence[EngineMount]) -> AuditRow:
    record = act.headline
    if act.words:
        return AuditRow(act.records, record, act.words, has_changed_something=act.has_changed_something)
    if words := audit_git.words_for(record):
        return AuditRow(act.records, record, words, record["path"])
    return AuditRow(act.records, record, *audit_engines.words_for(record, mounts))
