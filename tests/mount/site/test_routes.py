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
SECRET, KEY = f"/secrets/secret/{NAME}/{NAME}", f"/keys/{NAME}/{NAME}"
DATA, METADATA = (f"/v1/secret/{kind}/{NAME}/{NAME}" for kind in ("data", "metadata"))
READS, WRITES, LISTS = {"secret/data/*": "read"}, {"secret/data/*": "update"}, {"secret/metadata/*": "list"}
HISTORY, OTHER, READS_KEYS = {"secret/metadata/*": "read"}, {"secret/data/other": "read"}, {"keys/*": "read"}
FIELD, ACCESS = json.dumps(MARKUP), f"{SECRET}?tab=access"
ROUTES = [
    Route("/cluster", "GET /api/v1/metrics", {"sys/metrics": "read"}, "Commit latency", refusal=200),
    Route("/cluster", "LIST /v1/pki/certs", {"pki/certs": "list"}, refusal=200),
    Route("/cluster", "GET /v1/sys/clients", {"sys/clients": "read sudo"}, "Clients", refusal=200),
    Route("/people?q=leak", "LIST /v1/identity/entity/id", {"identity/entity/id/": "list"}),
    Route("/groups", "LIST /v1/identity/group/id", {"identity/group/id/": "list"}, "@guests"),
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
            {"auth/token/revoke-accessor": "update sudo"},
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
    Route(f"/secrets/secret/{NAME}/", f"LIST /v1/secret/metadata/{NAME}", LISTS, also=OTHER),
    Route("/secrets/secret/?q=leak", f"LIST /v1/secret/metadata/{NAME}", LISTS, also=READS, refusal=200),
    Route(SECRET, f"GET {DATA}", READS, also=LISTS),
    *(
        Route(
            SECRET, f"GET {DATA}", READS, f"</textarea>{MARKUP}", {"action": action}, {"secret/*": "create"}
        )
        for action in ("reveal", f"reveal:{FIELD}")
    ),
    Route(SECRET, f"GET {DATA}", READS, f"</textarea>{MARKUP}", {"action": "edit"}, WRITES),
    Route(f"{SECRET}?tab=edit", f"GET {DATA}", READS, also={"secret/data/*": "create update"}),
    Route(f"{SECRET}?tab=edit", f"PUT {DATA}", WRITES, form={"name.0": "a", "text.0": ""}, also=READS),
    Route(f"{SECRET}?tab=paste", f"PUT {DATA}", WRITES, form={"text": "b=1"}, also=READS),
    Route(
        SECRET, f"DELETE {METADATA}", {"secret/metadata/*": "delete"}, form={"action": "erase"}, also=READS
    ),
    Route(f"{SECRET}?tab=versions", f"GET {METADATA}", HISTORY, also=READS),
    Route(f"{SECRET}?tab=versions", f"GET {DATA}", READS, f"added {MARKUP}", also=HISTORY, refusal=200),
    Route(f"{SECRET}?tab=versions", f"PUT {DATA}", WRITES, form={"action": "1"}, also=READS | HISTORY),
    Route(ACCESS, f"GET {DATA}", READS, also=LISTS),
    Route(
        ACCESS, "POST /api/v1/access/who", {"sys/access": "read sudo"}, "of-admin", also=READS, refusal=200
    ),
    Route(
        ACCESS,
        "POST /api/v1/audit/search",
        {"sys/audit-records": "read sudo"},
        "lately",
        also=READS,
        refusal=200,
    ),
    Route(
        ACCESS,
        "PUT /v1/identity/grants",
        {"identity/*": "update", "sys/policies/*": "read update"},
        "Shared",
        {"name": "@guests"},
        READS,
    ),
    Route(SECRET, f"DELETE {DATA}", {"secret/data/*": "delete"}, form={"action": "delete"}, also=READS),
    Route(
        SECRET,
        f"PUT {DATA.replace('data', 'undelete')}",
        {"secret/undelete/*": "update"},
        form={"action": "undelete"},
        also=READS,
    ),
    Route(f"/keys/{NAME}/", f"LIST /v1/keys/{NAME}", {"keys/*": "list"}),
    Route("/keys?q=leak", f"LIST /v1/keys/{NAME}", {"keys/*": "list"}, also=READS_KEYS, refusal=200),
    *(
        Route(KEY + tab, f"GET /v1{KEY}", READS_KEYS, also={"keys/*": "list update"})
        for tab in ("", "?tab=edit", "?tab=history")
    ),
    Route(KEY, f"PUT /v1{KEY}", {"keys/*": "update"}, form={"body": f"</textarea>{MARKUP}"}, also=READS_KEYS),
    Route(KEY, f"DELETE /v1{KEY}", {"keys/*": "delete"}, form={"action": "delete"}, also=READS_KEYS),
    Route(
        "/topics/jobs",
        "POST /api/v1/topics/jobs/groups/g/receive",
        {"topics/*": "read update"},
        "jobs",
        refusal=404,
    ),
]
MENUS = {
    "Files": {"exports/team": "read"},
    "People": {"identity/entity/id/": "list"},
    "Audit": {"sys/audit-records": "read sudo"},
    "Secrets": OTHER,
    "Keys": {"keys/one": "read"},
    "Topics": {"topics/jobs": "read"},
}


@pytest.fixture(scope="module", autouse=True)
def _samples(shared_team):
    shared_team.write("identity/group", name="guests")
    shared_team.mount.aspen("topic", "create", "jobs")
    shared_team.write(
        "pki/root/generate/internal", common_name=MARKUP, key_type="ec", ttl="1h", not_before_duration="9h"
    )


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


@pytest.fixture(autouse=True)
def _values(team):
    """Writes them again for each route, since some delete them."""
    team.call("secrets.request", operation="delete", path=f"secret/metadata/{MARKUP}/{MARKUP}", data={})
    for value in (MARKUP, f"</textarea>{MARKUP}!"):
        team.write(f"secret/data/{MARKUP}/{MARKUP}", data={MARKUP: value})
        team.write(f"keys/{MARKUP}/{MARKUP}", value=value)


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
        return set(person.get("/forge").texts("*[@aria-label='Site']//a"))

    assert menu(Visitor(team.url)) == {"Repositories"}
    assert menu(team.person({})) == {"Cluster", "Recent changes"}
    for title, rights in MENUS.items():
        assert menu(team.person(rights)) == {"Cluster", "Recent changes", title}
    assert menu(team.person({"forge/*": "read"})) == {"Repositories", "For me", "Cluster", "Recent changes"}
    assert team.person(OTHER).get("/").texts("#places//a") == ["Secrets", "Cluster", "Recent changes"]
    assert team.admin.get("/").texts("#administration//a") == ["People", "Audit", "Cluster"]
    assert not team.person({}).get("/").all("#administration")
    team.mount.aspen("forge", "create", "open", "--reader", "anonymous")
    assert menu(team.person({})) == {"Repositories", "Cluster", "Recent changes"}
