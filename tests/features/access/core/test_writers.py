"""The writer of a token without a person, whose maker has chosen its display name."""

import pytest

from aspenfs.state_machine import levels
from tests.support.secrets.engines import run
from tests.support.secrets.people import Place, rule


async def new_token(place, maker, name, path="create", **more):
    wanted = {"display_name": name, "policies": ["own"], **more}
    return (await place("update", f"auth/token/{path}", wanted, token=maker)).auth["client_token"]


async def writer_of(place, token):
    await place("update", "secret/data/a", {"data": {"n": 1}}, token=token)
    return (await place.read("secret/metadata/a"))["last_updated_by"]["actor"]


@pytest.mark.parametrize(("path", "kind"), [("create", "batch"), ("create-orphan", "service")])
def test_nobody_takes_another_name_by_making_a_token(path, kind):
    async def main():
        place = await Place().start()
        await place.store.require_level(levels.WRITERS)
        policy = rule("auth/token/create*", "update") + rule("secret/*", "create", "update")
        await place.write("sys/policies/acl/own", policy=policy)
        service = await new_token(place, place.root_token, "ci")
        person = (await place.forge_token("eve"))["client_token"]
        assert await writer_of(place, service) == "token-ci"
        assert await writer_of(place, await new_token(place, person, "ann")) == "eve"
        for name, token in (("token-ci", service), ("eve", person)):
            between = await new_token(place, token, "bob", "create-orphan")
            last = await new_token(place, between, "ann", path, type=kind)
            assert await writer_of(place, last) == f"token-ann (made by {name})"

    run(main)
