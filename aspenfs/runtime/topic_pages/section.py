"""The pages /topics, /topics/TOPIC and /topics/TOPIC/GROUP. They show figures, and nothing of a message."""

from contextlib import suppress
from functools import partial
from typing import Any, Final

import trio
from starlette.exceptions import HTTPException

from aspenfs import errors
from aspenfs.events.topics.catalog import Catalog
from aspenfs.events.topics.model import dead_topic
from aspenfs.runtime.pages.site import Section, Site
from aspenfs.runtime.pages.visit import Page, Visit
from aspenfs.secrets.core import Asker, Core, Credentials
from aspenfs.secrets.request import Operation

ROWS: Final = 50


def add_to(site: Site, catalog: Catalog, secrets: Core) -> None:
    site.add(
        Section("topics", "Topics", "aspenfs.runtime.topic_pages", partial(_answer, site, catalog, secrets))
    )


async def _answer(site: Site, catalog: Catalog, secrets: Core, visit: Visit) -> Page:
    await site.identify(visit)
    if not visit.token:
        raise errors.AccessDenied("this needs a token")
    asker = await secrets.admit(Credentials(visit.token, remote=visit.peer.remote), "topics")
    if visit.is_post:
        raise HTTPException(405, "these pages change nothing")
    topic, _, group = visit.path.partition(b"/")[2].decode(errors="replace").partition("/")
    if not topic:
        return await _list(catalog, asker, visit)
    if catalog.find(topic) is None or not _may_see(asker, topic):
        raise errors.NotFound("there is no such topic, or your token may not read it")
    if group:
        return Page(
            "group.html", {"group": catalog.describe_group(topic, group), "dead": dead_topic(topic, group)}
        )
    return Page("topic.html", {"topic": await _describe(catalog, topic)})


def _may_see(asker: Asker, topic: str) -> bool:
    return asker.may(Operation.READ, f"topics/{topic}")


async def _list(catalog: Catalog, asker: Asker, visit: Visit) -> Page:
    wanted, page, topics = visit.query.get("q", "").strip().casefold(), visit.page_number, []
    names = [name for name in catalog.names() if wanted in name.casefold() and _may_see(asker, name)]
    for name in names[(page - 1) * ROWS : page * ROWS]:
        with suppress(errors.NotFound):  # deleted meanwhile
            topics.append(await _describe(catalog, name))
    return Page("topics.html", {"topics": topics, "page": page, "has_more": len(names) > page * ROWS})


async def _describe(catalog: Catalog, name: str) -> dict[str, Any]:
    topic, groups = catalog.describe(name), []
    for group in topic["groups"]:
        with suppress(errors.NotFound):
            facts = catalog.describe_group(name, group)
            groups.append({**facts, "partitions": (), "members": len(facts["members"])})
        await trio.lowlevel.checkpoint()
    return {**topic, "groups": groups}
