"""What people may do for themselves, under the policy of the manual, and what their tokens may."""

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.tokens import personal_tokens
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.service.accounts import sessions
from aspenfs.features.forge.service.management import add_to_role
from tests.support.forge.accounts import Office
from tests.support.secrets.people import Place, believing, new_key, rule, suspend_commits  # noqa: F401 – a fixture
from tests.support.trio_loop import in_trio


@in_trio
async def test_a_personal_token_has_what_its_scope_its_maker_and_its_owner_all_allow():
    at = await Office().start()
    await at.write(
        "sys/policies/acl/own", policy=rule("forge/team/closed", "deny") + rule("forge/x", "update")
    )
    token = await at.personal(read=["*"], write=["team/*", "x"])
    assert await at.rights(token, "a", "team/a", "team/closed", "x") == ["r", "ru", "", "u"]
    assert (await at.visitor(token)).who.names == {
        "*",
        "ann",
        "@developers",
        "@policy:people",
        "@policy:default",
    }
    await at.write("sys/policies/acl/own", policy=rule("forge/*", "read", "update"))
    await at.write("sys/policies/acl/people", policy=rule("forge/team/*") + rule("forge-account/*", "update"))
    assert await at.rights(token, "a", "team/a") == ["", "r"]
    await at.write("sys/policies/acl/people", policy=rule("forge-account/*", "update"))
    await at.refuses("none of these allows", at.ann, "account.create-token", name="u", read=["*"])
    await at.refuses("none of these allows", at.ann, "account.add-key", key=new_key())


@in_trio
async def test_a_personal_token_opens_nothing_else_and_ends_with_its_owner_not_its_login():
    at = await Office().start()
    await at.write("sys/policies/acl/people", policy=rule("*", "create", "read", "update", "delete", "sudo"))
    await at.ask(at.ann, "forge.create", name="ann/a")
    token = await at.personal(write=["*"])
    for method, given in {
        "account.create-token": {"name": "u", "read": ["*"]},
        "account.add-key": {"key": new_key()},
        "account.set": {"email": "a@b"},
        "account.show": {},
        "forge.create": {"name": "ann/b"},
        "forge.set": {"name": "ann/a", "readers": []},
        "forge.delete": {"name": "ann/a"},
    }.items():
        await at.refuses("log in instead", token, method, **given)
    for path in ("auth/token/create", "auth/token/renew-self", "secret/data/a", "identity/entity"):
        with pytest.raises(errors.AccessDenied):
            await at("update", path, token=token)
    await at("update", "auth/token/revoke-self", token=at.ann)
    assert await at.rights(token, "a") == ["ru"]
    await at.write("identity/entity/name/ann", disabled=True)
    await at.refuses("disabled", token, "forge.list")


@in_trio
async def test_a_narrowed_token_gets_no_key_or_personal_token_and_none_of_its_persons_repositories():
    at = await Office().start()
    await at.write(
        "sys/policies/acl/own",
        policy=rule("auth/token/create", "update") + rule("forge-account/*", "update") + rule("forge/a"),
    )
    token = (await at("update", "auth/token/create", {"policies": "own"}, token=at.ann)).auth["client_token"]
    assert (await at.rights(token, "a", "b"), await at.rights(at.ann, "b")) == (["r", ""], ["ru"])
    assert (await at.visitor(token)).who.names == {
        "*",
        "ann",
        "@developers",
        "@policy:own",
        "@policy:default",
    }
    await at.refuses("log in instead", token, "account.create-token", name="u", read=["*"])
    await at.refuses("log in instead", token, "account.add-key", key=new_key())


@in_trio
async def test_the_narrowed_token_of_a_guest_is_none_of_everybody():
    at = await Office().start()
    await at.entity("gil", (at.accessor, "gil"), policies=["guest-gil"])
    login = (await at.login("gil"))["client_token"]
    token = (await at("update", "auth/token/create", {"policies": "own"}, token=login)).auth["client_token"]
    at.service.forge.former_names = at.people.former_names
    assert "*" not in (await at.visitor(token)).who.names


@in_trio
async def test_tokens_are_bounded_in_number_and_time_and_revoked_only_by_their_owner(monkeypatch):
    monkeypatch.setattr(personal_tokens, "TOKENS_MAX", 2)
    at, made = await Office().start(), []
    await at.refuses("allows at most 768h", at.ann, "account.create-token", name="t", read=["*"], ttl="8760h")
    await at.write("sys/mounts/identity/tune", max_lease_ttl="8760h")
    lasting = await at.personal("lasting", read=["*"], ttl="8760h")
    await at.refuses("already", at.ann, "account.create-token", name="lasting", read=["*"])
    await at.refuses("needs a scope", at.ann, "account.create-token", name="t")
    await at.refuses(
        "invalid repository name", at.ann, "account.create-token", name="t", read=["../secret/*"]
    )

    async def make(name):
        try:
            made.append(await at.personal(name, read=["*"], ttl="1h"))
        except errors.InvalidArgument:
            await trio.lowlevel.checkpoint()

    suspend_commits(at.store)
    async with trio.open_nursery() as nursery:
        for name in "abc":
            nursery.start_soon(make, name)
    assert len(made) == 1
    at.clock.wall_ahead_ns += 7200 * 10**9
    await at.refuses("expired", made[0], "forge.list")
    await at.personal("next", read=["*"])
    assert [one["name"] for one in (await at.ask(at.ann, "account.show"))["tokens"]] == ["lasting", "next"]
    accessor = (await at.visitor(lasting)).who.token
    await at.refuses("has no token", at.bob, "account.revoke-token", name=accessor)
    await at.refuses("sudo", at.bob, "account.revoke-token", name=accessor, of="ann")
    await at.refuses("permission denied", at.bob, "account.show", of="ann")
    await at.ask(at.root_token, "account.revoke-token", name=accessor, of="ann")
    await at.refuses("revoked", lasting, "forge.list")
    await at.write("sys/leases/revoke-prefix/identity/personal-tokens")
    assert not (await at.ask(at.ann, "account.show"))["tokens"]
    batch = (await at.login("ann", "batch"))["client_token"]
    await at.refuses("batch", batch, "account.create-token", name="t", read=["*"])


@in_trio
async def test_repositories_are_made_in_ones_folders_and_managed_by_admins_with_sudo():
    at = await Office().start()
    assert (await at.visitor(at.ann)).folders() == ["ann/", "team/"]
    for name in ("bob/a", "a", "ann", "anne/a", "ann/../bob/a"):
        await at.refuses("create and sudo|invalid repository name", at.ann, "forge.create", name=name)
    assert (await at.ask(at.ann, "forge.create", name="/ann/a.git", readers=[]))["admins"] == ("ann",)
    await at.ask(at.ann, "forge.create", name="team/a")
    assert [one["name"] for one in await at.ask(at.bob, "forge.list")] == ["team/a"]
    await at.refuses("that you may read", at.bob, "forge.policy", name="ann/a")
    await at.refuses("only an admin may", at.bob, "forge.set", name="team/a", admins=["bob"])
    await at.refuses("cannot remove yourself", at.ann, "forge.set", name="team/a", admins=["an"])
    await at.refuses(
        "cannot remove yourself",
        at.ann,
        "forge.policy",
        name="team/a",
        text="readers=[]\nwriters=[]\nadmins=[]",
    )
    await at.refuses("no field is called 'who'", at.ann, "forge.set", name="team/a", who="root")
    await at.refuses("delete and sudo", at.ann, "forge.delete", name="team/a")
    await at.refuses("delete and sudo", at.ann, "forge.rename", name="team/a", new_name="ann/b")
    await at.refuses("create and sudo", at.ann, "forge.rename", name="ann/a", new_name="bob/a")

    await at.service.forge.create("old", ROOT_USER, admins=["ann"])
    await at.write(
        "sys/policies/acl/own", policy=rule("forge/*", "create", "read", "update", "delete", "list")
    )
    former = (await at.forge_token("ann"))["client_token"]
    await at.refuses("and sudo", former, "forge.create", name="ann/c")
    await at.refuses("and sudo", former, "forge.set", name="old", readers=["anonymous"])
    await at.refuses("and sudo", former, "forge.policy", name="old", text="")
    await at.refuses("and sudo", former, "forge.delete", name="old")
    await at.refuses("no account", former, "account.show")


@in_trio
async def test_a_name_and_address_reach_every_principal_of_the_person():
    at = await Office().start()
    for given in ({"full_name": "A <b>"}, {"full_name": "a\nb"}, {"full_name": "..."}, {"email": "ann"}):
        await at.refuses(next(iter(given)), at.ann, "account.set", **given)
    await at.ask(at.ann, "account.set", full_name=" é/" + "é" * 62, email="a/%41@example.org")
    await at.ask(at.ann, "account.set", email="ann@example.org")
    for token in (at.ann, await at.personal(write=["*"]), (await at.forge_token("ann"))["client_token"]):
        assert (await at.visitor(token)).who.signature == ("é/" + "é" * 62, "ann@example.org")
    assert (await at.visitor(at.bob)).who.signature == ("", "")


@in_trio
async def test_an_admin_gives_a_guest_a_role_only_with_sudo_on_the_repository():
    at = await Office().start()
    await at.service.forge.create("ann/a", ROOT_USER, admins=["ann"])
    await at.service.forge.create("old", ROOT_USER, admins=["ann"])
    await at.write("sys/policies/acl/own", policy=rule("forge/old", "read", "update"))
    requester = (await at.visitor(at.ann)).requester(CallerCredentials(at.ann))
    await add_to_role(requester, "ann/a", "writers", "bob")
    with pytest.raises(errors.NotPermitted, match="update and sudo on forge/old"):
        await add_to_role(requester, "old", "writers", "bob")


@in_trio
async def test_only_those_who_may_change_their_tokens_see_their_sessions():
    at = await Office().start()
    requester = (await at.visitor(at.ann)).requester(CallerCredentials(at.ann))
    assert await sessions(requester, {})
    await at.write("sys/policies/acl/own", policy=rule("forge-account/tokens", "deny"))
    with pytest.raises(errors.AccessDenied):
        await sessions(requester, {})
