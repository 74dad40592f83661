"""Joins audit records into the rows of the page /audit, one for each act, and puts common acts into words.

`rows_of` drops no record: each belongs to exactly one row, which can show it as it is.
"""

import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.access.core.audit.acts import BEGUN
from aspenfs.access.core.audit.names import OK
from aspenfs.access.core.logins.challenge import VALIDATE
from aspenfs.access.core.mounts import EngineMount
from aspenfs.access.core.request import JSON
from aspenfs.features.site.web import audit_git
from aspenfs.features.site.web.site import ActWording

_READS: Final = ("read", "list")
_LOGIN: Final = r"/(login(/[^/]+)?|oidc/callback)"  # after the path of an auth method
_OF_SECRET: Final = {
    "read": "read",
    "create": "wrote",
    "update": "wrote",
    "patch": "wrote",
    "delete": "deleted",
    "list": "listed the names in",
}
# By a pattern for the operation and the path of a record that a view of the administration's pages leaves.
_VIEWS: Final = {
    "read sys/audit-records": "opened the audit trail",
    "read sys/access": "looked up who has which rights",
    "list identity/entity/(id|name)/?": "listed the people",
    "list identity/group/(id|name)/?": "listed the groups",
    "(read identity/entity/(id|name)/.+|update identity/lookup/entity)": "looked at a person",
    "(read identity/group/(id|name)/.+|update identity/lookup/group)": "looked at a group",
    "read sys/auth": "listed the login methods",
    "(read (cluster|sys/metrics|sys/clients)|list pki/certs/?)": "looked at the cluster",
    "read forge": "showed a token to the pages or to git",  # what follows has a record of its own
}
_VIEWING_ACTS: Final = {"audit.search": "searched the audit trail"}
# Like `_VIEWS`, for what everybody does all day.
_ROUTINES: Final = {
    "read forge-account": "opened their account",
    "update auth/token/revoke-self": "signed out",
}


class AuditRow(NamedTuple):
    """One act. `records` has the newest first. Only a common act has `words`.

    A `secret` or a `repository` may follow them.
    """

    records: list[JSON]
    words: str = ""
    secret: str = ""
    repository: str = ""


def rows_of(
    records: Sequence[JSON],
    wordings: Sequence[ActWording],
    name_of: Callable[[str], str],
    mounts: Sequence[EngineMount],
) -> list[AuditRow]:
    """Returns the rows for records that have the newest first, in the same order."""
    beginnings = _beginnings(records)
    placed = {id(record) for record in beginnings.values()}  # records that an earlier row has taken
    changes = [record for record in records if record["result"] == OK and record["operation"] not in _READS]
    acts = {}  # by the `id` of an act's last record
    for wording in wordings:
        for words, steps in wording(changes, name_of):
            acts[id(steps[-1])] = AuditRow(steps[::-1], words)
    rows = []
    for record in records:
        if id(record) in placed:
            continue
        row = acts.get(id(record)) or _of_daily_use(record, mounts)
        placed.update(map(id, row.records))
        begun = [beginnings[id(step)] for step in row.records if id(step) in beginnings]
        rows.append(row._replace(records=row.records + begun))
    return rows


def is_view(record: JSON) -> bool:
    """Whether a record is that of a permitted look at people, rights, the cluster or the trail itself."""
    return record["result"] in (OK, BEGUN, errors.NotFound.__name__) and bool(_words_of_view(record))


def _words_of_view(record: JSON) -> str:
    return _VIEWING_ACTS.get(record.get("act", ""), "") or _words_in(_VIEWS, record)


def _words_in(table: Mapping[str, str], record: JSON) -> str:
    request = f"{record['operation']} {record['path']}"
    return next((words for pattern, words in table.items() if re.fullmatch(pattern, request)), "")


def _beginnings(records: Sequence[JSON]) -> dict[int, JSON]:
    """Returns the record "begun" of each act, by the `id` of the record with its outcome."""
    waiting: dict[Hashable, JSON] = {}  # the beginning of each caller's act, until its outcome is found
    beginnings = {}
    for record in reversed(records):
        act = tuple(map(record.get, ("member", "uid", "pid", "token", "act", "path")))
        if record["result"] == BEGUN:
            waiting[act] = record
        elif act in waiting:
            beginnings[id(record)] = waiting.pop(act)
    return beginnings


def _of_daily_use(record: JSON, mounts: Sequence[EngineMount]) -> AuditRow:
    """Returns the row of a single record, with words if it is a sign-in, a look, or the use of a
    secret or a repository.
    """
    path = record["path"]
    if words := audit_git.words_for(record):
        return AuditRow([record], words, repository=path)
    if record["result"] != OK:
        return AuditRow([record])
    if words := _words_of_view(record) or _words_in(_ROUTINES, record):
        return AuditRow([record], words)
    if path == VALIDATE:
        return AuditRow([record], "signed in with a second factor")
    for mount in mounts:
        method = mount.path.removeprefix("auth/")
        if method != mount.path and re.fullmatch(re.escape(mount.path) + _LOGIN, path):
            return AuditRow([record], f"signed in by {method}")
        top = f"{mount.path}/" if mount.options.get("version") == "1" else f"{mount.path}/data/"
        if mount.type == "kv" and path.startswith(top) and record["operation"] in _OF_SECRET:
            secret = f"{mount.path}/{path.removeprefix(top)}"
            return AuditRow([record], _OF_SECRET[record["operation"]], secret)
    return AuditRow([record])
