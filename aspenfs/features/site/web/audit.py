"""The page /audit: `aspen audit search` with the visitor's token, the newest act first."""

import json
from datetime import date
from functools import partial

from aspenfs import errors
from aspenfs.access.core.audit.summary import looks_back, summary
from aspenfs.access.core.identity.labels import people_labels
from aspenfs.access.core.request import SecretsOperation
from aspenfs.access.core.router import Authorizer
from aspenfs.access.service.audit.paths import RECORDS_PATH
from aspenfs.features.site.web.audit_rows import rows_of
from aspenfs.features.site.web.site import Site, SiteSection
from aspenfs.features.site.web.visit import ROWS, Visit, WebPage, no_page


def section(site: Site) -> SiteSection:
    def shows(who: Authorizer) -> bool:
        return who.may_sudo(SecretsOperation.READ, RECORDS_PATH)

    return SiteSection("audit", "Audit", __package__, partial(_answer, site), shows=shows, rank=70)


async def _answer(site: Site, visit: Visit) -> WebPage:
    """Shows one page of acts. Pages go by time, since each visit's records would shift numbered ones."""
    if visit.path != b"audit":
        raise no_page()
    await site.admit(visit)
    try:
        until = visit.query.get("after") or _day(visit, "until") + "~"  # which sorts behind that day's times
        wanted = {"name": visit.query.get("q", "").strip(), "since": _day(visit, "since"), "until": until}
        is_next = bool(visit.query.get("after"))
        result, items = await site.report(
            visit, "audit.search", count=ROWS + 1, join=True, next_page=is_next, **wanted
        )
    except (errors.NotFound, errors.InvalidArgument) as error:
        return WebPage("audit.html", {"result": None}).refused(error)
    records = [json.loads(text) for page in items for text in page]
    records.sort(key=lambda record: (record["time"], record["record"]), reverse=True)
    after = records[ROWS - 1]["time"] if len(records) > ROWS else ""
    accounts = await site.account_names(records)
    labels = people_labels(result)
    opened = site.opened()
    shown = [record for record in records if record["time"] >= after]
    rows = []
    for row in rows_of(shown, site.act_wordings, opened.identities.index.name_of, list(opened.mounts.known)):
        last = row.records[0]
        columns = summary(last, labels, accounts.get((last["member"], last["uid"]), ""))._asdict()
        raw = [json.dumps(record, ensure_ascii=False) for record in row.records]
        rows.append(
            {**columns, "words": row.words, "secret": row.secret, "count": last.get("count"), "raw": raw}
        )
    return WebPage(
        "audit.html", {"result": result, "rows": rows, "after": after, "looks_back": looks_back(result)}
    )


def _day(visit: Visit, name: str) -> str:
    try:
        return date.fromisoformat(text).isoformat() if (text := visit.query.get(name)) else ""
    except ValueError:
        raise errors.InvalidArgument(f"{name}: give a date such as 2026-03-01") from None
