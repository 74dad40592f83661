"""The forms of /people need a recent sign-in."""

from types import SimpleNamespace

import pytest
from starlette.requests import Request

from aspenfs.features.site.web.people.people import PeoplePages
from aspenfs.features.site.web.site import Site
from aspenfs.features.site.web.visit import Visit
from aspenfs.web.connection import HttpPeer
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run
from tests.support.secrets.people import rule


@pytest.mark.parametrize("is_recent", [False, True])
def test_only_a_recent_sign_in_suspends_somebody(is_recent):
    async def main():
        secrets = await Secrets().init()
        id_ = (await secrets("update", "identity/entity", {"name": "ann"})).data["id"]
        await secrets("update", "sys/policy/people", {"policy": rule("identity/*", "read", "update")})
        token = (await secrets("update", "auth/token/create", {"policies": "people"})).auth["client_token"]
        scope = {
            "type": "http",
            "method": "POST",
            "raw_path": f"/people/{id_}".encode(),
            "query_string": b"",
            "headers": [],
            "state": {"client": SimpleNamespace(peer=HttpPeer())},
        }
        visit = Visit(Request(scope), form={"action": "suspend"}, token=token, is_recent=is_recent)
        await PeoplePages(Site(secrets.core, dict), secrets.core).section().answer(visit)
        assert (await secrets("read", f"identity/entity/id/{id_}")).data["disabled"] == is_recent

    run(main)
