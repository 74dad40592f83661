"""`aspen secrets allow` and `disallow` for people and their groups."""

from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.names import UNIX
from tests.support.secrets.people import (
    ACCOUNT,
    Place,
    believing,  # noqa: F401 – a fixture
    rule,
    suspend_commits,
)
from tests.support.trio_loop import in_trio

GRANTS = "identity/grants"


@in_trio
async def test_a_grant_follows_its_person_through_a_link_and_passes_to_no_namesake():
    at = await Place().start()
    ann, bob = await at.login("ann"), await at.login("bob")
    await at.write(GRANTS, name="any:ann", allow=["a", "b"])
    with pytest.raises(errors.NotFound):  # a stranger may have chosen that name at a provider
        await at.write(GRANTS, name="ann", allow=["c"])
    await at.write("identity/entity/edit", name="ann", aliases=[f"{at.accessor}:ann"])
    await at.write(GRANTS, name="ann", allow=["c"], write=True)
    await at.write(GRANTS, name="ann", disallow=["a"])
    left = await at.write(GRANTS, name="ann", disallow=["c"], write=True)
    assert left["rules"][0]["paths"] == {"b": ["read", "list"], "c": ["read", "list"]}
    assert (await at.readable(ann), await at.readable(bob)) == (["b", "c"], [])
    with pytest.raises(errors.InvalidArgument, match="no grant allows exactly a"):
        await at.write(GRANTS, name="ann", disallow=["b", "a"])
    await at("delete", "identity/entity/name/ann")
    await at.write("identity/entity/edit", name="ann", aliases=[f"{at.accessor}:bob"])
    await at.write(GRANTS, name="ann", allow=["a"])
    assert await at.readable(bob) == ["a"]


@in_trio
async def test_simultaneous_grants_to_a_group_all_hold_until_its_policy_is_taken():
    at = await Place().start()
    ann = await at.login("ann")
    await at.group("ops", member_entity_ids=[ann["entity_id"]])
    suspend_commits(at.store)
    async with trio.open_nursery() as nursery:
        for path in "ab":
            nursery.start_soon(partial(at.write, GRANTS, name="@ops", allow=[path]))
    await at.write("identity/group/edit", name="ops", policies="c")
    assert await at.readable(ann) == ["a", "b", "c"]
    await at.write("identity/group/name/ops", policies=[])
    await at.write(GRANTS, name="@ops", allow=["c"])
    assert await at.readable(ann) == ["c"]


@in_trio
async def test_a_grant_needs_the_rights_for_its_single_changes():
    at = await Place().start()
    ann = await at.login("ann")
    needed = [rule(path, "update") for path in ("identity/lookup/entity", "identity/entity/id/*")]
    needed += [rule("sys/policies/acl/grant-*", word) for word in ("read", "update")]
    grant = partial(at, "update", GRANTS, {"name": "any:ann", "allow": ["a"]}, token=ann["client_token"])
    for lacking in needed:
        await at.write("sys/policies/acl/own", policy="".join({*needed} - {lacking}))
        with pytest.raises(errors.AccessDenied):
            await grant()
    assert not await at.readable(ann)
    await at.write("sys/policies/acl/own", policy="".join(needed))
    await grant()
    assert await at.readable(ann) == ["a"]


@in_trio
async def test_a_link_by_name_ends_no_grant_of_another_account_with_that_uid_and_needs_the_right():
    at = await Place().start()
    ann = await at.entity("ann", (UNIX, "daemon"))
    await at.group("people", member_entity_ids=[ann])
    for account in ("daemon", "redis"):
        await at.write(f"auth/unix/users/user-{account}", uid=ACCOUNT.uid, account=account, allow=["a"])
    await at.write(GRANTS, name="ann", allow=["a"])
    token = await at.token(rule("*", "read", "update", "delete") + rule("auth/unix/*", "deny"))
    answer = await at("update", GRANTS, {"name": "ann", "disallow": ["a"]}, token=token)
    assert "those stay" in answer.warnings[0]
    assert answer.data["still_readable"][0]["with"] == ["the Unix account daemon"]
    await at.write(GRANTS, name="ann", disallow=["a"])
    assert (await at("list", "auth/unix/users")).data["keys"] == ["root", "user-redis"]
