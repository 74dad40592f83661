"""Serves the pages /topics, /topics/TOPIC and /topics/TOPIC/GROUP. They show statistics, but no content of a
message.
"""

from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio
from starlette.exceptions import HTTPException

from aspenfs import errors
from aspenfs.features.access.core.decision import decide
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.site.api import Site, SiteSection, Visit, WebPage
from aspenfs.features.topics.core.catalog import TopicCatalog
from aspenfs.features.topics.core.model import dead_topic

ROWS: Final = 50


def add_to(site: Site, catalog: TopicCatalog, secrets: AccessCore) -> None:
    package = "aspenfs.features.topics.web"
    answer = partial(_answer, site, catalog, secrets)
    site.add(SiteSection("topics", "Topics", package, answer, shows=lambda who: who.may_reach("topics")))


async def _answer(site: Site, catalog: TopicCatalog, secrets: AccessCore, visit: Visit) -> WebPage:
    visit.audits_itself = True
    await site.identify(visit)
    if not visit.token:
        raise errors.AccessDenied("a token is required")
    authorizer = await secrets.admit(CallerCredentials(visit.token, remote=visit.peer.remote), "topics")
    if visit.is_post:
        raise HTTPException(405, "these pages are read-only")
    topic, _, group = visit.path.partition(b"/")[2].decode(errors="replace").partition("/")
    if not topic:
        return await _list(catalog, authorizer, visit)
    decision = decide(authorizer.subject, SecretsOperation.READ, f"topics/{topic}")
    if not decision.is_allowed:
        decision.record()
    if not decision.is_allowed or catalog.find(topic) is None:
        raise errors.NotFound("there is no such topic, or your token may not read it")
    if group:
        facts = catalog.describe_group(topic, group)
        dead = dead_topic(topic, group)
        values = {"group": facts, "dead": dead, "may_see_dead": _may_see(authorizer, dead)}
        return WebPage("group.html", values)
    return WebPage("topic.html", {"topic": await _describe(catalog, topic)})


def _may_see(authorizer: Authorizer, topic: str) -> bool:
    return authorizer.may(SecretsOperation.READ, f"topics/{topic}")


async def _list(catalog: TopicCatalog, authorizer: Authorizer, visit: Visit) -> WebPage:
    wanted = visit.query.get("q", "").strip().casefold()
    page = visit.page_number
    topics = []
    names = [name for name in catalog.names() if wanted in name.casefold() and _may_see(authorizer, name)]
    for name in names[(page - 1) * ROWS : page * ROWS]:
        with suppress(errors.NotFound):  # deleted meanwhile
            topics.append(await _describe(catalog, name))
    return WebPage("topics.html", {"topics": topics, "page": page, "has_more": len(names) > page * ROWS})


async def _describe(catalog: TopicCatalog, name: str) -> dict[str, Any]:
    topic = catalog.describe(name)
    groups = []
    for group in topic["groups"]:
        with suppress(errors.NotFound):
            facts = catalog.describe_group(name, group)
            groups.append({**facts, "partitions": (), "members": len(facts["members"])})
        await trio.lowlevel.checkpoint()
    return {**topic, "groups": groups}
