"""Each route of the web pages refuses what the API refuses, and shows names and values as text."""

from typing import NamedTuple
from urllib.parse import quote

import pytest

from tests.mount.site.team import MARKUP
from tests.support.mount.visitors import Visitor

SMALL_LOG = True
NAME = quote(MARKUP)


class Route(NamedTuple):
    """A page, or a POST if it has a `form`.

    The request `api` needs the capabilities of `needs`, and so must the page. Both people have `also`.
    `shows` is text that only the person with all rights gets.
    """

    address: str
    api: str
    needs: dict
    shows: str = MARKUP
    form: dict | None = None
    also: dict = {}  # noqa: RUF012 - it is never changed
    refusal: int = 403


ROUTES = [
    Route(
        "/topics/jobs",
        "POST /api/v1/topics/jobs/groups/g/receive",
        {"topics/*": "read update"},
        "jobs",
        refusal=404,
    ),
]
MENUS = {
    "Topics": {"topics/jobs": "read"},
}


@pytest.fixture(scope="module", autouse=True)
def _samples(shared_team):
    shared_team.mount.aspen("topic", "create", "jobs")


def joined(*rights):
    return {path: " ".join(one.get(path, "") for one in rights) for some in rights for path in some}


@pytest.mark.parametrize("route", ROUTES, ids=lambda one: one.address.replace(NAME, "NAME"))
def test_a_route_refuses_what_the_api_refuses_and_shows_markup_as_text(team, route):
    def visit(person, origin=team.url):
        method = "GET" if route.form is None else "POST"
        page = person.request(method, route.address, data=route.form, headers={"origin": origin})
        assert not page.all("#leak")
        assert page.response.headers["cache-control"] == "no-store"
        return page

    without, allowed = team.person(route.also), team.person(joined(route.also, route.needs))
    assert visit(Visitor(team.url)).status == 401
    assert without.api(*route.api.split()).status_code == 403
    refused = visit(without)
    assert refused.status == route.refusal, refused.text()
    assert route.refusal != 200 or route.shows not in refused.text()
    assert without.cookies, "a refusal has ended the session"
    assert route.form is None or visit(allowed, "http://127.0.0.1:1").status == 403
    page = visit(allowed)
    assert (page.status, route.shows in page.text()) == (200, True), page.text()
    assert allowed.api(*route.api.split()).status_code != 403


def test_the_menu_shows_only_what_a_person_may_use(team):
    def menu(person):
        return set(person.get("/forge").texts("*[@aria-label='Site']/a"))

    assert menu(Visitor(team.url)) == {"Repositories"}
    assert menu(team.person({})) == {"Repositories", "Cluster"}
    for title, rights in MENUS.items():
        assert menu(team.person(rights)) == {"Repositories", "Cluster", title}
