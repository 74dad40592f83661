"""Samples for the tracker: an issue to import, and a branch and a line to review."""

from aspenfs.features.forge.core.tracker.importer import Importer, SourceItem
from aspenfs.features.forge.core.tracker.items import LineAnchor
from tests.support.forge.teams import ADMIN

ISSUE = SourceItem(5, "Title", "Body", "gitea:reader", 10, 20, ["a", "b"], [])
TOPIC = "refs/heads/topic"
ANCHOR = LineAnchor(1, "new", "0" * 40, b"f", 1, ("text",))


async def begin(team):
    importer = Importer(team.repository, ADMIN, 99)
    await importer.begin("7", "http://source", 5, adopt=True)
    return importer
