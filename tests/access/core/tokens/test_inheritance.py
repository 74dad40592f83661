"""A new token that gets more policies than were named comes with a warning."""

from tests.support.secrets.people import (
    Place,
    believing,  # noqa: F401 – a fixture
)
from tests.support.trio_loop import in_trio


@in_trio
async def test_the_answer_warns_exactly_if_named_policies_are_not_all_that_the_token_has():
    at = await Place().start()
    ann = await at.login("ann")
    await at.write("auth/token/roles/narrow", allowed_policies=["b"])
    await at.write("auth/token/roles/same", allowed_policies=["a"])
    await at.write("auth/token/roles/orphan", allowed_policies=["b"], orphan=True)
    await at.write("auth/token/roles/plain")
    await at.group("ops", member_entity_ids=[ann["entity_id"]], policies=["a", "default"])
    for path, data, readable, warns in [
        ("create", {"policies": ["own"]}, ["a"], True),
        ("create", {"policies": ["own"], "type": "batch"}, ["a"], True),
        ("create/narrow", {}, ["a", "b"], True),
        ("create", {}, ["a"], False),
        ("create/plain", {}, ["a"], False),
        ("create/same", {"no_default_policy": True}, ["a"], False),
        ("create/orphan", {}, ["b"], False),
        ("create-orphan", {"policies": ["own"]}, [], False),
    ]:
        made = await at("update", f"auth/token/{path}", data, token=ann["client_token"])
        assert await at.readable(made.auth) == readable, path
        assert ["policies: a. auth/token/create-orphan" in one for one in made.warnings] == [True] * warns, (
            path
        )
