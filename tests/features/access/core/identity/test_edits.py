"""Each command of `aspen identity` is one change: none is lost, and none is half done."""

from functools import partial

import pytest
import trio

from aspenfs import errors
from tests.support.secrets.people import Place, believing, rule, suspend_commits  # noqa: F401 – a fixture
from tests.support.trio_loop import in_trio


@in_trio
async def test_simultaneous_changes_of_members_all_take_effect():
    at = await Place().start()
    stays, joins, *leave = [await at.entity(name) for name in "abcde"]
    edit = partial(at.write, "identity/group/edit", name="ops")
    await edit(add_ids=[stays, *leave], policies="a")
    suspend_commits(at.store)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(edit, add_ids=[joins]))
        for one in leave:
            nursery.start_soon(partial(edit, remove_ids=[one]))
    group = await at.read("identity/group/name/ops")
    assert ({*group["member_entity_ids"]}, group["policies"]) == ({stays, joins}, ["a"])


@in_trio
async def test_a_link_merges_generated_entities_and_a_refused_edit_changes_nothing():
    at = await Place().start()
    auth, ann = await at.login("ann"), f"{at.accessor}:ann"
    unix = (await at.read("sys/auth"))["unix/"]["accessor"]
    id_ = (await at.write("identity/entity/edit", name="ann", aliases=[ann, f"{unix}:77"]))["id"]
    await at.write("identity/group/edit", name="ops", add_ids=[id_], policies="a")
    assert await at.readable(auth) == ["a"]
    for claim in ("first", "second"):
        await at.write("identity/group/edit", name="claimed", alias=f"{at.accessor}:{claim}", policies="b")
    assert await at.readable(await at.login("ann", groups=["second"])) == ["a", "b"]
    revision = at.store.revision
    for kind, data, cause in (
        ("entity", {"aliases": [f"{unix}:78", ann]}, "belongs to ann"),
        ("entity", {"aliases": [f"{unix}:78", f"{unix}:79"]}, "has the alias"),
        ("group", {"alias": f"{at.accessor}:second"}, "already in use"),
        ("group", {"remove_ids": [id_]}, "there is no group"),
    ):
        with pytest.raises(errors.InvalidArgument, match=cause):
            await at.write(f"identity/{kind}/edit", name="new", **data)
    assert at.store.revision == revision


@in_trio
async def test_an_edit_needs_exactly_the_rights_for_its_single_changes():
    at = await Place().start()
    await at.login("ann")
    unix = (await at.read("sys/auth"))["unix/"]["accessor"]
    for kind, data, more in (
        ("entity", {"aliases": [f"{at.accessor}:ann", f"{unix}:77"]}, {"entity/merge"}),
        ("group", {"alias": f"{unix}:77"}, set()),
    ):
        needed = {f"lookup/{kind}", kind, f"{kind}-alias", *more}
        edit = partial(at, "update", f"identity/{kind}/edit", {"name": "new", **data})
        for lacking in needed:
            token = await at.token(rule("identity/*", "update", "sudo") + rule(f"identity/{lacking}", "deny"))
            revision = at.store.revision
            with pytest.raises(errors.AccessDenied, match=f"identity/{lacking}$"):
                await edit(token=token)
            assert at.store.revision == revision
        await edit(token=await at.token("".join(rule(f"identity/{one}", "update") for one in needed)))
    token = await at.token(rule("identity/*", "update", "sudo") + rule("identity/entity-alias", "deny"))
    with pytest.raises(errors.AccessDenied, match=r"identity/entity-alias$"):  # it would record another uid
        await at("update", "identity/entity/edit", {"name": "new", "aliases": [f"{unix}:77"]}, token=token)


@in_trio
async def test_rules_on_parameters_bind_the_edit_of_a_group():
    at = await Place().start()
    token = await at.token("""
        path "identity/lookup/*" { capabilities = ["update"] }
        path "identity/group" {
            capabilities = ["update"]
            allowed_parameters = {"name" = ["ops"], "type" = [], "member_entity_ids" = []}
        }""")
    wanted = {"name": "ops", "add_ids": [await at.entity("ann")], "policies": None}
    await at("update", "identity/group/edit", wanted, token=token)
    for other in ({"name": "admins"}, {"policies": "a"}, {"policies": ""}):
        with pytest.raises(errors.AccessDenied):
            await at("update", "identity/group/edit", wanted | other, token=token)
