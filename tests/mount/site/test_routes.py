"""Each route of the web pages refuses what the API refuses, and shows names and values as text."""

import json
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


PERSON, ENTITY = "/people/approle:ci", "identity/entity/id/approle:ci"
ROUTES = [
    Route("/people?q=leak", "LIST /v1/identity/entity/id", {"identity/entity/id/": "list"}),
    Route(PERSON, f"GET /v1/{ENTITY}", {ENTITY: "read"}),
    Route(
        PERSON,
        "POST /api/v1/access/show",
        {"sys/access": "read sudo"},
        f"({MARKUP})",
        also={ENTITY: "read"},
        refusal=200,
    ),
    *(
        Route(PERSON, f"POST /v1/{ENTITY}", {ENTITY: "update"}, form={"action": one}, also={ENTITY: "read"})
        for one in ("suspend", "enable")
    ),
    *(
        Route(
            PERSON.replace("ci", role),
            f"POST /api/v1/identity/{one}",
            {"auth/token/revoke-accessor": "update"},
            form={"action": one},
            also={"identity/entity/id/*": "read update"},
        )
        for one, role in (
            ("preview", "ci"),
            ("preview-own", "ci"),
            ("revoke", "gone"),
            ("revoke-own", "gone"),
        )
    ),
    Route(f"/audit?q=ci{NAME}", "POST /api/v1/audit/search", {"sys/audit-records": "read sudo"}),
    Route(
        "/topics/jobs",
        "POST /api/v1/topics/jobs/groups/g/receive",
        {"topics/*": "read update"},
        "jobs",
        refusal=404,
    ),
]
MENUS = {
    "People": {"identity/entity/id/": "list"},
    "Audit": {"sys/audit-records": "read sudo"},
    "Topics": {"topics/jobs": "read"},
}


@pytest.fixture(scope="module", autouse=True)
def _samples(shared_team):
    shared_team.mount.aspen("topic", "create", "jobs")


@pytest.fixture(scope="module", autouse=True)
def _machines(shared_team):
    """Adds two entities, whose ids are known because they are AppRoles'."""
    write = shared_team.write
    write("sys/auth/approle", type="approle")
    for role in ("ci", "gone"):
        write(f"auth/approle/role/{role}", role_id=role)
        made = write(f"auth/approle/role/{role}/secret-id", metadata=json.dumps({"name": MARKUP}))["data"]
        write("auth/approle/login", role_id=role, secret_id=made["secret_id"])
        write(f"identity/entity/id/approle:{role}", name=role + MARKUP)
        write("auth/approle/login", role_id=role, secret_id=made["secret_id"])  # is recorded with that name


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
