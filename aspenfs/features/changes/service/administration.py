"""Finds the acts of administration in the audit trails of all members, for an auditor's `aspen changes`."""

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from datetime import UTC, datetime
from typing import Any, Final

import trio

from aspenfs.access.core import fields
from aspenfs.access.core.audit.acts import is_administration
from aspenfs.access.core.audit.records import OK
from aspenfs.access.core.audit.summary import details_text
from aspenfs.state_machine.attribution import Writer, storable
from aspenfs.stored.changes import ADMINISTRATION, Change, Findings

# A member that hangs must not keep the other changes from the caller. Without a quorum, the search itself
# waits five seconds before it begins.
SEARCH_S: Final = 8
_DETAIL_CHARS_MAX: Final = 200
# The paths of Vault's API that set rights, logins, engines and the seal. Logins and tokens' own use do not.
_SETTINGS: Final = re.compile(
    r"sys/(auth|audit|mounts|remount|policy|policies|init|seal|unseal|rotate|rekey|(leases/)?revoke[^/]*)(/.*)?"
    r"|identity/(?!lookup/).+"
    r"|auth/(unix/.+|token/revoke(-accessor|-orphan)?)"
    r"|auth/.+/(config|(roles?|users|certs|crls)/[^/]+(/policies|/password|/second-factor)?)"
)


async def find_administration(search: Callable[[Any, Any], Awaitable[Any]], found: Findings) -> None:
    """Adds those acts. `search` runs `audit.search` as the caller, with parameters and a callback."""
    hidden_count = 0

    async def take(page: list[str]) -> None:
        nonlocal hidden_count
        for record in map(json.loads, page):
            if record["result"] != OK or record["operation"] in ("read", "list"):
                continue
            hidden_count += record["path"].startswith("hmac-sha256:")
            if _is_administration(record):
                found.add([_change(record)])

    times = {
        "since": _as_in_records(found.query.since_ns),
        "until": _as_in_records(found.query.until_ns) + "~",
    }
    with trio.move_on_after(SEARCH_S) as waiting:
        result = await search({**times, "only_changes": True}, take)
        for member, cause in result["missing"].items():
            found.notes.append(f"Administration on {member} is missing: {cause}.")
        found.notes += [f"Of administration: {note}." for note in result["notes"]]
    if waiting.cancelled_caught:
        found.notes.append(
            f"Administration may be missing, because a trail was not read within {SEARCH_S} seconds. "
            "`aspen audit search` waits longer."
        )
    if hidden_count:
        found.notes.append(
            "Changes of rights may be missing, because you cannot see the paths of some records."
        )


def _as_in_records(time_ns: int) -> str:
    return datetime.fromtimestamp(time_ns // 10**9, UTC).strftime("%Y-%m-%dT%H:%M:%S")


def _is_administration(record: Mapping[str, Any]) -> bool:
    if act := record.get("act"):
        return is_administration(act) or act.startswith("identity.revoke")
    return _SETTINGS.fullmatch(record["path"]) is not None


def _change(record: Mapping[str, Any]) -> Change:
    detail = details_text(record.get("details", {}))
    if len(detail) > _DETAIL_CHARS_MAX:
        detail = detail[:_DETAIL_CHARS_MAX] + "..."
    action = record.get("act") or record["operation"]
    path = record["path"].encode(errors="backslashreplace")
    return Change(
        ADMINISTRATION, path, action, fields.time_ns(record, "time"), _writer(record), detail=detail
    )


def _writer(record: Mapping[str, Any]) -> Writer:
    uid = record["uid"]
    person = record.get("entity") or record.get("holder") or ""
    if not person and record["token"]:
        person = f"token {record['token']}"
    writer = Writer() if uid is None else Writer.of_process(uid, record.get("login_uid"))
    return writer._replace(
        account=storable(record.get("account", "")),
        login="" if writer.login_uid is None else storable(record.get("login", "")),
        person=storable(person),
        entity_id=record.get("entity_id", ""),
        host=storable(record["member"]),
    )
