"""The pages check the token, its rights and the origin of a form at each visit."""

from types import SimpleNamespace
from unittest.mock import AsyncMock
from urllib.parse import urlencode

import pytest
from starlette.responses import Response

from aspenfs.features.site.web.people.groups import GroupPages
from aspenfs.features.site.web.sent_forms import PAGE_ID
from aspenfs.features.site.web.site import Site
from aspenfs.web.connection import HttpPeer
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import rule
from tests.support.trio_loop import in_trio

GROUPS = rule("identity/group*", "read", "update", "list") + rule("identity/lookup/group", "update")


class UnrenderedSite(Site):
    async def _render(self, visit, page):
        return Response(status_code=page.status)


class Browser:
    """Has signed in with a token for an hour. There is a group `staff` with one member."""

    async def start(self, policy):
        self.secrets = secrets = await Secrets().init()
        self.member = (await secrets("update", "identity/entity", {"name": "ann"})).data["id"]
        await secrets("update", "identity/group", {"name": "staff", "member_entity_ids": [self.member]})
        await secrets("update", "sys/policy/own", {"policy": policy})
        created = await secrets("update", "auth/token/create", {"policies": "own", "ttl": "1h"})
        self.token = created.auth["client_token"]
        self.site = UnrenderedSite(secrets.core, dict)
        self.site.add(GroupPages(self.site, secrets.core).section())
        self.cookies = {}
        assert await self.status("/sign-in", {"token": self.token}) == 303
        return self

    async def status(self, address, form=None, *, sent_by=b"same-origin"):
        path, _, query = address.encode().partition(b"?")
        cookie = b"; ".join(map(b"=".join, self.cookies.items()))
        scope = {
            "type": "http",
            "method": "GET" if form is None else "POST",
            "scheme": "http",
            "path": path.decode(),
            "raw_path": path,
            "query_string": query,
            "headers": [(b"sec-fetch-site", sent_by), (b"cookie", cookie)],
            "state": {"client": SimpleNamespace(peer=HttpPeer())},
        }
        receive = AsyncMock(return_value={"type": "http.request", "body": urlencode(form or {}).encode()})
        send = AsyncMock()
        await self.site(scope, receive, send)
        start = send.await_args_list[0].args[0]
        for name, value in start["headers"]:
            if name == b"set-cookie":
                self.cookies.update([value.partition(b";")[0].split(b"=", 1)])
        return start["status"]


@pytest.mark.parametrize("address", ["/", "/groups", "/sign-in", "/groups?name=staff"])
@in_trio
async def test_a_token_that_has_just_expired_gets_no_page_no_session_and_no_former_answer(address):
    browser = await Browser().start(GROUPS)
    form = {
        "/sign-in": {"token": browser.token},
        "/groups?name=staff": {"action": "remove", "id": browser.member, PAGE_ID: "1"},
    }.get(address)
    assert await browser.status(address, form) == (200 if form is None else 303)
    browser.secrets.clock.set_wall_ahead_ms(3_601_000)
    assert await browser.status(address, form) == 401


@in_trio
async def test_a_refusal_shows_no_names_of_groups_or_people_that_the_visitor_may_not_list():
    browser = await Browser().start(GROUPS)
    assert await browser.status("/groups?name=unknown") == 404
    assert await browser.status("/groups?name=staff", {"action": "add", "member": "unknown"}) == 403
    await browser.secrets("update", "sys/policy/own", {"policy": rule("other")})
    assert await browser.status("/groups?name=unknown") == 403


@in_trio
async def test_a_form_from_another_site_changes_nothing():
    browser = await Browser().start(GROUPS)
    form = {"action": "remove", "id": browser.member}
    assert await browser.status("/groups?name=staff", form, sent_by=b"same-site") == 403
    group = await browser.secrets("read", "identity/group/name/staff")
    assert list(group.data["member_entity_ids"]) == [browser.member]
