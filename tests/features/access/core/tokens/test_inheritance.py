"""A token whose request or role names policies has only those, and stays its person's."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.state_machine import levels
from tests.support.secrets.people import (
    ACCOUNT,
    Place,
    believing,  # noqa: F401 – a fixture
    rule,
)
from tests.support.trio_loop import in_trio


class Team(Place):
    """`ann` is a login with the policy `own`, whose group has `a`."""

    async def start(self):
        await super().start()
        self.ann = await self.login("ann")
        await self.group("ops", member_entity_ids=[self.ann["entity_id"]], policies=["a", "default"])
        await self.write("auth/token/roles/narrow", allowed_policies=["b", "own"])
        await self.write("auth/token/roles/glob", allowed_policies_glob=["b*"])
        await self.write("auth/token/roles/orphan", allowed_policies=["b"], orphan=True)
        await self.write("auth/token/roles/plain")
        return self

    async def create(self, path="create", by=None, **data):
        return await self("update", f"auth/token/{path}", data, token=(by or self.ann)["client_token"])


@in_trio
async def test_named_policies_are_all_that_a_token_has():
    at = await Team().start()
    for path, data, readable in [
        ("create", {"policies": ["own"]}, []),
        ("create", {"policies": ["own"], "type": "batch"}, []),
        ("create/narrow", {}, ["b"]),
        ("create/glob", {}, []),
        ("create/plain", {"policies": ["own"]}, []),
        ("create/orphan", {}, ["b"]),
        ("create-orphan", {"policies": ["own"]}, []),
        ("create", {}, ["a"]),
        ("create", {"policies": []}, ["a"]),
        ("create/plain", {}, ["a"]),
    ]:
        made = await at.create(path, **data)
        assert (await at.readable(made.auth), list(made.warnings)) == (readable, []), (path, data)
        assert ("a" in made.auth["policies"]) == ("a" in readable)
    assert await at.readable(at.ann) == ["a"]


@in_trio
async def test_a_unix_user_narrows_a_token_in_the_same_way():
    at = await Place().start()
    accessor = (await at.read("sys/auth"))["unix/"]["accessor"]
    await at.entity("dee", (accessor, "daemon"), policies=["a", "own"])
    user = CallerCredentials(uid=ACCOUNT.uid, gid=77)
    for data, readable in (({}, ["a"]), ({"policies": ["default"]}, [])):
        assert (
            await at.readable((await at("update", "auth/token/create", data, caller=user)).auth) == readable
        )


@in_trio
async def test_a_narrowed_token_regains_nothing_by_a_renewal_a_child_or_an_alias():
    at = await Team().start()
    narrowed = (await at.create(policies=["own"])).auth
    accessor = (await at.read("sys/auth"))["token/"]["accessor"]
    await at.entity("bob", (accessor, "bob"), policies=["c"])
    await at.write("auth/token/roles/bob", allowed_entity_aliases=["bob"])
    assert await at.readable((await at.create("create/bob", entity_alias="bob")).auth) == ["c"]

    renewed = (await at("update", "auth/token/renew-self", token=narrowed["client_token"])).auth
    child = (await at.create(by=narrowed)).auth
    orphan = (await at.create("create-orphan", by=narrowed)).auth
    for token in (
        renewed,
        child,
        (await at.create(by=child, type="batch")).auth,
        (await at.create("create/plain", by=child)).auth,
        (await at.create("create/bob", by=orphan, entity_alias="bob")).auth,
    ):
        assert await at.readable(token) == []


@in_trio
async def test_a_narrowed_token_stays_its_persons_for_audit_templates_denials_and_disabling():
    at = await Team().start()
    person = f"identity/entity/id/{at.ann['entity_id']}"
    await at.write(person, name="ann", metadata={"team": "red"})
    rules = rule("secret/*", "read", "create") + rule("team/{{identity.entity.metadata.team}}")
    await at.write("sys/policies/acl/b", policy=rules)
    await at.write("sys/policies/acl/a", policy=rule("secret/data/closed", "deny"))
    token = (await at.create("create/narrow")).auth

    async def put(name):
        await at("update", f"secret/data/{name}", {"data": {"a": "b"}}, token=token["client_token"])

    await put("open")
    assert (at.trail.records[-1].entity, token["entity_id"]) == ("ann", at.ann["entity_id"])
    assert await at.readable(token, ["team/red", "team/blue"]) == ["team/red"]
    with pytest.raises(errors.AccessDenied):
        await put("closed")
    await at.write(person, disabled=True)
    with pytest.raises(errors.AccessDenied, match="disabled"):
        await put("other")


@in_trio
async def test_a_token_from_before_the_level_comes_with_a_warning_and_stays_as_it_is(monkeypatch):
    at = await Team().start()
    with monkeypatch.context() as patch:
        patch.setattr(type(at.store), "is_only_member", False)
        made = await at.create(policies=["own"])
    (warning,) = made.warnings
    assert "first upgrade all members" in warning
    await at.write("auth/token/create", policies=["own"])
    assert at.store.level < levels.NARROWED_TOKENS  # root's tokens leave a single node its way back

    assert await at.readable((await at.create(policies=["own"])).auth) == []
    assert at.store.level == levels.NARROWED_TOKENS
    assert await at.readable(made.auth) == ["a"]
