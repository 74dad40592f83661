"""A provider's `email` claim is shown, and gives no right."""

import pytest

from aspenfs import errors
from aspenfs.features.access.service.holders import resolve
from tests.features.access.core.logins.jwt.nodes import configured
from tests.support.secrets.engines import run
from tests.support.secrets.issuer import GITHUB

ADDRESS = "ann@example.org"


def test_an_entity_shows_the_address_of_its_last_login():
    async def main():
        async with configured() as (node, issuer):
            for claims, expected in (
                ({"email": ADDRESS, "email_verified": True}, [(ADDRESS, True)]),
                ({"email": ADDRESS, "email_verified": "false"}, [(ADDRESS, False)]),
                ({"email": "\u202egro.elpmaxe"}, []),
                ({"email": ADDRESS}, [(ADDRESS, False)]),
                ({"email": f"{ADDRESS}> <other@example.org"}, []),
                ({"email": [ADDRESS]}, []),
            ):
                id_ = (await node.login(issuer.token(GITHUB | claims)))["entity_id"]
                listed = (await node("list", "identity/entity/id")).data["key_info"][id_]
                assert [
                    (one["email"], one["verified"]) for one in listed.get("provider_emails", ())
                ] == expected

    run(main)


def test_an_address_is_no_name_and_goes_with_its_entity():
    async def main():
        async with configured() as (node, issuer):
            auth = await node.login(issuer.token(GITHUB | {"email": ADDRESS, "email_verified": True}))
            opened = node.core.opened()
            assert ADDRESS not in repr(await opened.tokens.authenticate(auth["client_token"]))
            for name in (ADDRESS, f"jwt:{ADDRESS}"):
                assert await resolve(node.core, name) is None
                with pytest.raises(errors.NotFound):
                    await node("update", "identity/grants", {"name": name, "allow": ["secret/data/a"]})
            _, engine, _ = await opened.route("identity/entity")
            for count in (1, 0):
                await engine.tidy(0)
                assert len(list(opened.identities.storage.walk("provider-email/"))) == count
                await node("delete", f"identity/entity/id/{auth['entity_id']}")

    run(main)
