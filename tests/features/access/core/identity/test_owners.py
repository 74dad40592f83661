"""Rights stay with their owner when a person, role or group is renamed or deleted, and its name is reused."""

import grp

import pytest

from aspenfs import errors
from aspenfs.features.access.core.identity.index import TOKEN
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.lfs import locks
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.host.accounts import has_group
from tests.support.forge.teams import FOR_MAIN, MAIN, Team
from tests.support.secrets.people import ACCOUNT, STRANGER, Place, believing, rule  # noqa: F401 – a fixture
from tests.support.trio_loop import in_trio


class Company(Place):
    """Identities, and the repository of a `Team`, in one store."""

    def __init__(self):
        self.team = Team()
        super().__init__(self.team.store)

    async def start(self):
        await self.team.start()
        return await super().start()

    async def write(self, path, /, **data):
        for clock in (self.clock, self.team.forge.clock):
            clock.advance_ms(1)
        return await super().write(path, **data)

    async def person(self, name, alias):
        await self.entity(name, (self.accessor, alias))
        return await self.login(alias)

    async def rename(self, name, new, kind="entity"):
        id_ = (await self.read(f"identity/{kind}/name/{name}"))["id"]
        await self.write(f"identity/{kind}/id/{id_}", name=new)

    async def role(self, mount="approle"):
        if f"{mount}/" not in await self.read("sys/auth"):
            await self.write(f"sys/auth/{mount}", type="approle")
        await self.write(
            f"auth/{mount}/role/ci", role_id="r", bind_secret_id=False, secret_id_bound_cidrs="0.0.0.0/0"
        )

    async def job(self, mount="approle", role_id="r"):
        return (await self("update", f"auth/{mount}/login", {"role_id": role_id}, caller=STRANGER)).auth

    async def grant(self, *writers):
        await self.team.forge.change("r", ROOT_USER, writers=writers)

    async def save_policy(self):
        await self.team.forge.set_policy(
            "r", ROOT_USER, policy_file.render(self.settings).replace('["ci"]', "[]")
        )

    @property
    def settings(self):
        return self.team.repository.settings

    async def writers(self, *logins):
        return [self.settings.may_write(await self.principal(auth)) for auth in logins]

    async def refuses(self, auth):
        with pytest.raises(errors.AccessDenied, match="disabled or deleted"):
            await self.principal(auth)


@in_trio
async def test_roles_and_tokens_follow_a_swap_of_names_and_a_merge_even_on_a_sealed_node():
    at = await Company().start()
    token = await at.forge_token("ann")  # older than its entity, like the role
    ann, eve = await at.person("ann", "1"), await at.person("eve", "2")
    for name, new in (("ann", "Ann Lee"), ("eve", "ann"), ("Ann Lee", "Eve")):
        at.clock.advance_ms(-60_000)
        await at.rename(name, new)
        await at.save_policy()
        assert await at.writers(ann, token, eve, await at.forge_token("ann")) == [True, True, False, False]
    child = (await at("update", "auth/token/create", {"type": "batch"}, token=token["client_token"])).auth
    assert (at.settings.writers[0], (await at.principal(child)).name) == ("eve", "eve")
    heir = await at.entity("heir", (UNIX, "daemon"))
    await at.write("identity/entity/merge", to_entity_id=heir, from_entity_ids=[ann["entity_id"]])
    assert await at.writers(ann, token, child, await at.person("eve", "3")) == [True, True, True, False]
    await at.core.close()
    assert at.settings.may_write(at.people.who(ACCOUNT.uid))


@in_trio
async def test_a_deleted_person_passes_nothing_on_and_opens_no_rule():
    at = await Company().start()
    team, old = at.team, await at.principal(await at.person("ann", "1"))
    await team.protect(who=["ann"])
    await team.push(FOR_MAIN, await team.commit(team.first), old)
    lock, _ = await locks.lock(team.repository, "a", old, at.clock.time_ns() - 1)
    await at("delete", "identity/entity/name/ann")
    new = await at.principal(await at.person("ann", "2"))
    await at.save_policy()
    assert at.settings.writers == ("deleted:ann", "bob", "cy")
    assert not team.tracker.may_edit(team.tracker.item(1), new)
    assert not locks.is_held_by(lock, new)
    await at.grant("ann")
    with pytest.raises(errors.NotPermitted, match="may not change"):
        await team.push(MAIN, await team.commit(team.first), new)


@in_trio
async def test_no_token_of_a_disabled_person_revives():
    at = await Company().start()
    await at.entity("ann", (UNIX, "daemon"), (TOKEN, "a"))
    tokens = [await at.forge_token(name) for name in ("ann", "daemon", "a")]
    tokens.append(await at.forge_token("bob", token=tokens[0]["client_token"]))
    await at.write("identity/entity/name/ann", disabled=True)
    for change in (
        lambda: at.rename("ann", "left"),
        lambda: at("delete", "identity/entity/name/left"),
        lambda: at.entity("ann", (UNIX, "daemon"), (TOKEN, "ann")),
    ):
        await change()
        for token in tokens:
            await at.refuses(token)
    assert (await at.principal(await at.forge_token("daemon"))).name == "ann"


@in_trio
async def test_users_and_groups_of_the_host_neither_gain_nor_lose_by_a_namesake():
    at, host_group = await Company().start(), grp.getgrgid(0).gr_name
    eve = await at.person("eve", "1")
    await at.group("eng", member_entity_ids=[eve["entity_id"]])
    await at.grant("@eng")
    await at.rename("eng", host_group, "group")
    await at.save_policy()
    assert (at.settings.writers, await at.writers(eve)) == ((f"@{host_group}",), [True])
    assert not at.settings.may_write(at.people.who(ACCOUNT.uid, 0))
    await at("delete", f"identity/group/name/{host_group}")
    await at.group(host_group, member_entity_ids=[eve["entity_id"]])
    assert await at.writers(eve) == [False]
    await at.grant("daemon")
    await at.entity("daemon", (UNIX, "4711"))
    await at.rename("daemon", "other")
    assert at.settings.may_write(at.people.who(ACCOUNT.uid))
    await at.entity("daemon", disabled=True)
    await at.rename("daemon", "left")
    assert not at.people.who(ACCOUNT.uid).names


@in_trio
async def test_a_new_name_gives_no_further_approval():
    at = await Company().start()
    team, ann, bob = at.team, await at.person("ann", "1"), await at.person("bob", "2")
    await team.protect(approvals=2)
    await team.propose()
    await team.tracker.review(1, await at.principal(bob), "approve")
    for auth, name in ((ann, "ann"), (bob, "bob")):
        await at.rename(name, f"{name}2")
        assert team.tracker.obstacles(team.tracker.item(1))[0].startswith("1 of 2")
        patch = await team.tracker.review(1, await at.principal(auth), "approve")
        assert team.tracker.obstacles(patch)[0].startswith("1 of 2")


@in_trio
async def test_a_mention_and_an_answer_follow_their_person_through_a_rename():
    at = await Company().start()
    team, bob = at.team, await at.person("bob", "1")

    async def is_mentioned(auth):
        return bool((await team.forge.waiting.of(await at.principal(auth), bool))["mentioned"])

    await team.tracker.open_issue(ROOT_USER, "Question", "For @bob")
    await at.rename("bob", "robert")
    namesake = await at.person("bob", "2")
    assert [await is_mentioned(auth) for auth in (bob, namesake)] == [True, False]
    await team.tracker.add_comment(1, await at.principal(bob), "Answer")
    assert not await is_mentioned(bob)
    await at.rename("robert", "rob")
    await team.tracker.add_comment(1, ROOT_USER, "Thanks")
    groups = [await team.forge.waiting.of(await at.principal(auth), bool) for auth in (bob, namesake)]
    assert [len(found["answered"]) for found in groups] == [1, 0]


@in_trio
async def test_a_new_user_of_a_name_is_another_person():
    at = await Company().start()
    await at.write("sys/auth/userpass", type="userpass")

    async def new_user():
        await at("delete", "auth/userpass/users/ANN")
        await at.write("auth/userpass/users/ann", password="p")
        return (await at("update", "auth/userpass/login/ann", {"password": "p"}, caller=STRANGER)).auth

    await at.entity("ann", ((await at.read("sys/auth/userpass"))["accessor"], "ann"), (at.accessor, "1"))
    first, second = await new_user(), await new_user()
    assert await at.writers(await at.login("1"), first, second) == [True, True, False]
    with pytest.raises(errors.InvalidArgument, match="deleted"):
        await at("update", "auth/token/renew-self", token=first["client_token"])
    await new_user()
    await at.refuses(second)


@pytest.mark.parametrize(
    "deleted", ["auth/approle/role/ci", "sys/auth/approle", "identity/entity/id/approle:ci"]
)
def test_a_new_role_of_a_name_inherits_nothing(deleted):
    @in_trio
    async def main():
        at = await Company().start()
        for mount in ("other", "approle"):
            await at.role(mount)
        await at.grant("approle:ci")
        rival, old = await at.job("other"), await at.job()
        assert await at.writers(rival, old) == [False, True]
        await at("delete", deleted)
        await at.role()
        new = await at.job()
        assert await at.writers(new) == [False]
        with pytest.raises((errors.InvalidArgument, errors.AccessDenied)):
            await at("update", "auth/token/renew-self", token=old["client_token"])
        await at.grant("approle:ci")
        await at.write("auth/approle/role/ci/role-id", role_id="s")
        assert (await at.job(role_id="s"))["entity_id"] == new["entity_id"] != old["entity_id"]
        assert await at.writers(rival, new) == [False, True]

    main()


@in_trio
async def test_a_role_can_be_disabled_on_a_node_without_identities():
    at = await Company().init()
    await at.role()
    auth = await at.job()
    await at.write(f"identity/entity/id/{auth['entity_id']}", disabled=True)
    with pytest.raises(errors.AccessDenied, match="disabled"):
        await at.readable(auth)


@in_trio
async def test_a_group_of_the_host_keeps_its_roles_when_a_namesake_goes():
    at, name = await Company().start(), grp.getgrgid(0).gr_name
    at.core.opened().identities.has_group = has_group
    eve = await at.person("eve", "1")
    for leave in (
        lambda: at.rename(name, "eng", "group"),
        lambda: at("delete", f"identity/group/name/{name}"),
    ):
        await at("delete", f"identity/group/name/{name}")
        await at.grant(f"@{name}")
        await at.write("identity/group", name=name)
        await leave()
        await at.group(name, member_entity_ids=[eve["entity_id"]])
        await at.save_policy()
        assert at.settings.may_write(at.people.who(ACCOUNT.uid, 0))
        assert await at.writers(eve) == [False]


@in_trio
async def test_reusing_a_name_warns_of_the_paths_that_policies_build_from_it():
    at = await Company().start()
    await at.write("sys/policies/acl/home", policy=rule("home/{{identity.entity.name}}/*"))
    for count in (0, 1):
        assert len((await at("update", "identity/entity", {"name": "Ann"})).warnings) == count
        assert not (await at("update", "identity/entity", {"name": "Ann"})).warnings
        await at("delete", "identity/entity/name/ann")


@in_trio
async def test_a_local_user_without_an_alias_keeps_roles_and_deny_through_a_rename():
    at = await Company().start()
    await at.write("sys/policies/acl/no", policy=rule("topics/*", "deny"))
    id_ = await at.entity("daemon", policies="no")
    await at.grant("daemon")
    await at.rename("daemon", "other")
    assert at.settings.may_write(at.people.who(ACCOUNT.uid))
    assert at.core.local.subject(ACCOUNT.uid).acl.limit.has_deny("topics/t")
    index = at.core.opened().identities.index
    assert f"user/{ACCOUNT.uid}" in index.below("former")
    assert [index.of_account(uid, "daemon") for uid in (ACCOUNT.uid, 4711)] == [id_, ""]
    await at("delete", "identity/entity/name/other")
    assert not index.of_account(ACCOUNT.uid, "daemon")


@pytest.mark.parametrize("kind", ["entity", "group"])
@in_trio
async def test_a_reused_name_opens_no_path_until_it_is_inherited_but_still_denies(kind):
    at = await Company().start()
    name = "{{identity.entity.name}}" if kind == "entity" else "{{identity.groups.names.ann.name}}"
    await at.write("sys/policy/own", policy=rule(f"home/{name}") + rule("hr/*") + rule(f"hr/{name}", "deny"))
    paths = ["home/ann", "hr/ann", "hr/bob"]

    async def owner(alias):
        auth = await at.person("ann" if kind == "entity" else f"p{alias}", alias)
        if kind == "group":
            await at.group("ann", member_entity_ids=[auth["entity_id"]])
        return auth

    first = await owner("1")
    await at.rename("ann", "anna", kind)
    await at.rename("anna", "ann", kind)
    assert await at.readable(first, paths) == ["home/ann", "hr/bob"]
    await at.rename("ann", "anna", kind)
    second = await owner("2")
    assert await at.readable(second, paths) == ["hr/bob"]
    await at.write("sys/policy/a", policy=rule("identity/lookup/*", "update"))
    await at.write("identity/entity", id=second["entity_id"], policies="a")
    with pytest.raises(errors.AccessDenied):
        await at(
            "update", f"identity/{kind}/edit", {"name": "ann", "inherit": True}, token=second["client_token"]
        )
    await at.write(f"identity/{kind}/edit", name="ann", inherit=True)
    assert await at.readable(second, paths) == ["home/ann", "hr/bob"]


@in_trio
async def test_a_token_or_local_user_with_a_reused_name_opens_no_path_either():
    at = await Company().start()
    await at.write(
        "sys/policy/own", policy=rule("topics/*", "deny") + rule("topics/{{identity.entity.name}}")
    )
    await at.entity("daemon")
    await at("delete", "identity/entity/name/daemon")
    await at.write("auth/unix/users/daemon", uid=ACCOUNT.uid, policies="own")
    callers = await at.forge_token("daemon"), CallerCredentials(uid=ACCOUNT.uid, gid=77)
    for is_inherited in (False, True):
        for caller in callers:
            assert bool(await at.readable(caller, ["topics/daemon"])) == is_inherited
        assert at.core.local.subject(ACCOUNT.uid).acl.allows("read", "topics/daemon") == is_inherited
        await at.write("identity/entity/edit", name="daemon", inherit=True)


@in_trio
async def test_a_reused_name_of_userpass_opens_no_path_by_its_alias():
    at = await Company().start()
    await at.write("sys/auth/userpass", type="userpass")
    accessor = (await at.read("sys/auth/userpass"))["accessor"]
    await at.write("sys/policy/a", policy=rule("{{identity.entity.aliases." + accessor + ".name}}"))
    for name, expected in (("first", ["ann"]), ("second", [])):
        await at("delete", "auth/userpass/users/ann")
        await at.write("auth/userpass/users/ann", password="p", token_policies="a")
        auth = (await at("update", "auth/userpass/login/ann", {"password": "p"}, caller=STRANGER)).auth
        await at.write("identity/entity/edit", name=name, aliases=[f"{accessor}:ann"])
        assert await at.readable(auth, ["ann"]) == expected
    await at.write("identity/entity/edit", name="second", inherit=True)
    assert await at.readable(auth, ["ann"]) == ["ann"]


@in_trio
async def test_assignments_and_what_waits_follow_their_owner():
    at = await Company().start()
    team, old = at.team, await at.person("ann", "1")

    async def waiting(auth):
        found = await team.forge.waiting.of(await at.principal(auth), bool)
        return [group for group, items in found.items() if items]

    await team.propose()
    await team.tracker.assign(1, ROOT_USER, ["ann"])
    await team.tracker.review(1, ROOT_USER, "request-changes")
    assert await waiting(old) == ["mend", "assigned"]
    await at.rename("ann", "anna")
    new = await at.person("ann", "2")
    assert (await waiting(old), await waiting(new)) == (["mend", "assigned"], [])
    assert (await team.tracker.assign(1, ROOT_USER, ["ann"])).assignees == ("ann", "anna")
    await at.write("identity/entity/batch-delete", entity_ids=[old["entity_id"]])
    assert team.tracker.item(1).assignees == ("ann", "deleted:anna")
    assert await waiting(new) == ["assigned"]
