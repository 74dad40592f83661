"""The page of a secret's readers: who may read it and why, who has, sharing it, and using it in a program.

Its parts are `aspen access who`, `aspen audit search` and `aspen secrets allow`, and need their rights.
A folder has the same page, without the reads.
"""

import json
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import trio
from starlette.responses import Response

from aspenfs import errors
from aspenfs.features.access.core.audit.names import OK
from aspenfs.features.access.core.audit.summary import looks_back
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.labels import people_labels
from aspenfs.features.access.core.policies.folders import extent
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.audit.paths import RECORDS_PATH
from aspenfs.features.access.service.rights.rpc import POLICY_PATH
from aspenfs.features.secrets.core.kv.rows import RAW
from aspenfs.features.secrets.web import shares, sharing
from aspenfs.features.secrets.web.places import SecretPlace
from aspenfs.features.site.api import Site, Visit, WebPage, redirect

_RECORDS: Final = 1_000  # of one secret and member, which are counted; repeated reads are one
_LATELY: Final = timedelta(days=7)


async def answer(
    site: Site, visit: Visit, place: SecretPlace, mountpoint: str, core: AccessCore
) -> WebPage | Response:
    if not visit.is_post:
        return await _page(site, visit, place, mountpoint, core)
    try:
        if "rule" in visit.form:
            effect = await sharing.end_for_unix(place, core.opened().users, visit.form["rule"])
        else:
            effect = await sharing.share(visit, place, IdentityIndex(core.store))
        return redirect(f"{place.address}?tab=access&{effect}")
    except errors.AspenError as error:
        if error.reason == errors.Reason.NO_GRANT:
            return redirect(f"{place.address}?tab=access&{sharing.NO_GRANT}")
        return (await _page(site, visit, place, mountpoint, core)).refused(error)


async def _page(site: Site, visit: Visit, place: SecretPlace, mountpoint: str, core: AccessCore) -> WebPage:
    authorizer = place.authorizer
    may_ask = authorizer.may_sudo(SecretsOperation.READ, POLICY_PATH)
    may_audit = authorizer.may_sudo(SecretsOperation.READ, RECORDS_PATH) and not place.is_folder
    may_share = sharing.may_share(authorizer)
    file = place.top + place.name
    if not place.is_folder:  # a folder's page does not even show whether the folder exists
        if not (may_ask or may_audit):
            authorizer.require(SecretsOperation.READ, place.path(place.name))
        if await place.folders.has_live_below(place.name):
            file += "/%value"
    values = {
        "file": mountpoint and f"{mountpoint}/secrets/{file}",
        "readers": await _readers(site, visit, place, IdentityIndex(core.store)) if may_ask else None,
        "reads": await _reads(site, visit, place) if may_audit else None,
        "may_share": may_share,
        "shares": await shares.shares_of(core, place) if may_ask and may_share else None,
        "suggested_names": await shares.suggested_names(core, authorizer) if may_share else [],
        "has_versions": place.has_versions,
        "is_bare": await _is_bare(place),
        "typed": visit.concealed.add(visit.form.get("name", visit.query.get("name", ""))),
    }
    return WebPage("secret_readers.html", place.heading(visit) | values)


async def _is_bare(place: SecretPlace) -> bool:
    """Whether the secret has a bare value in place of fields. Only its readers may learn that."""
    if place.is_folder or not place.may(SecretsOperation.READ):
        return False
    newest = await place.versions.read(place.name)
    return bool(newest and newest.value and newest.value.kind == RAW)


async def _readers(site: Site, visit: Visit, place: SecretPlace, index: IdentityIndex) -> JSON:
    result, _ = await site.report(visit, "access.who", path=f"secrets/{place.top}{place.name}")
    writers = {row["name"] for row in result["rights"] if row["action"] == "write"}
    reasons: dict[str, dict[str, list[str]]] = {}
    for row in result["rights"]:
        if row["action"] == "read":
            rule = sharing.reason(row["rule"], place, index)
            is_partial = place.is_folder and (row["path"] != result["path"] or row["except"])
            if is_partial:
                rule = f"{extent(row['path'], row['except'])}: {rule}"
            reasons.setdefault(row["name"], {}).setdefault(rule, []).append(row["credential"])
    labels = people_labels(result)
    rows = [(labels.get(name, name), name in writers, reasons[name]) for name in sorted(reasons)]
    return visit.paged(rows) | {"notes": result["notes"]}


async def _reads(site: Site, visit: Visit, place: SecretPlace) -> JSON:
    """Returns the last read and the last refusal of each caller, with their numbers."""
    since = "" if visit.query.get("reads") == "all" else (datetime.now(UTC) - _LATELY).date().isoformat()
    try:
        name = f"secrets/{place.top}{place.name}"
        result, pages = await site.report(
            visit, "audit.search", name=name, count=_RECORDS, since=since, join=True, each_caller=True
        )
    except (errors.NotFound, errors.AccessDenied) as error:
        return visit.paged([]) | {"notes": [str(error)] if isinstance(error, errors.AccessDenied) else []}
    records = list[dict[str, Any]]()
    last = dict[tuple[str, bool], dict[str, Any]]()  # by caller and success: the newest record
    for page in pages:
        records += map(json.loads, page)
        await trio.lowlevel.checkpoint()
    wanted = [("read", place.path(place.name), outcome) for outcome in (OK, errors.AccessDenied.__name__)]
    accounts = await site.account_names(records)
    labels = people_labels(result)
    for record in sorted(records, key=lambda record: record["time"], reverse=True):
        if (record["operation"], record["path"], record["result"]) in wanted:
            name = record.get("entity") or record.get("holder") or record.get("client") or record["token"]
            name = name or accounts.get((record["member"], record["uid"]), "")
            name = name or ("anonymous" if record["uid"] is None else f"uid {record['uid']}")
            new_row = record | {"name": labels.get(name, name), "count": 0}
            row = last.setdefault((name, record["result"] == OK), new_row)
            row["count"] += record.get("count", 1)
    notes = [f"the records of {member} are missing: {cause}" for member, cause in result["missing"].items()]
    if len(records) >= _RECORDS:
        notes.append(
            f"each caller is listed, but the counts cover only a member's last {_RECORDS:,} different records"
        )
    notes += filter(None, [looks_back(result)])
    return visit.paged(list(last.values())) | {"notes": notes + result["notes"]}
