"""Which first segments of a URL are the site's own, and how commands read a short URL."""

from unittest.mock import MagicMock

import pytest

from aspenfs.features import records
from aspenfs.features.forge.core.short_urls import OWN_SEGMENTS, may_be_short_url
from aspenfs.features.forge.service.host import GitHost
from aspenfs.features.site.feature import FEATURE as SITE
from aspenfs.vfs.spellings import repository_url


def test_the_own_segments_are_those_of_all_routes_and_pages():
    resources, part = MagicMock(), MagicMock()
    part.host.__class__ = GitHost
    routes = [route for record in records() if record.routes for route in record.routes(resources, part)]
    site = SITE.fallback_route(resources)._assemble(routes)
    of_routes = {route.path.split("/")[1] for route in routes if hasattr(route, "path")}
    of_sections = {section.name for section in site._sections}
    assert of_routes | of_sections | {"sign-in", "sign-out", "static"} == OWN_SEGMENTS


def test_the_pages_of_shares_take_no_short_url_and_git_takes_none_of_their_addresses():
    assert may_be_short_url("files/app.git/info/refs")
    assert not may_be_short_url("~files/team/app.git/info/refs")


@pytest.mark.parametrize("path", ["forge/team/app.git", "team/app.git", "team/app"])
def test_a_clones_origin_names_its_repository_in_each_spelling(path):
    assert repository_url(f"https://ann@host:8200/{path}") == ("https", "host:8200", "team/app")
