"""A name in a repository's roles does not stand for both a Unix account or group and its namesake."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.logins.account_names import AccountName
from aspenfs.features.access.core.system.status import NodeDescription
from aspenfs.features.forge.core import policy_file
from aspenfs.features.forge.core.ports import ROOT_USER
from aspenfs.features.forge.service.unix_roles import RepositoryUnixRoles
from aspenfs.host import accounts
from aspenfs.state_machine import levels
from tests.support.forge.teams import MAIN, Team
from tests.support.secrets.people import Place, believing  # noqa: F401 – a fixture
from tests.support.trio_loop import in_trio

KIM, LEE = 2001, 2002  # both are in the Unix group dev


@pytest.fixture(autouse=True)
def _accounts(tmp_path, monkeypatch):
    (tmp_path / "passwd").write_text(f"kim:x:{KIM}:100::/:/bin/sh\nlee:x:{LEE}:100::/:/bin/sh\n")
    (tmp_path / "group").write_text("users:x:100:\ndev:x:3000:kim,lee\n")
    monkeypatch.setenv(accounts.DIRECTORY_VARIABLE, str(tmp_path))


async def ask_members(names):
    """The member b also has the account far and the group faraway, and c does not answer."""
    here = [accounts.look_up(*name) for name in names]
    on_b = [("", {"far": 2003, "faraway": 3001}.get(name.name)) for name in names]
    return {"a": here, "b": on_b, "c": None}


async def ask_groups(user):
    return {"kim": ["dev", "3000"], "lee": ["dev", "3000"], "far": ["faraway", "3001"]}.get(user, [])


class Company(Place):
    def __init__(self):
        self.team = Team()
        self.forge = self.team.forge
        super().__init__(
            self.team.store, node=NodeDescription(ask_members=ask_members, ask_groups=ask_groups)
        )

    async def start(self):
        await self.team.start()
        await super().start()
        self.core.opened().identities.uid_of = {"kim": KIM, "lee": LEE}.get
        self.forge._is_known = self.people.is_known
        self.core.unix_roles = RepositoryUnixRoles(self.forge)
        return self

    @property
    def settings(self):
        return self.team.repository.settings

    async def change(self, **wanted):
        await self.forge.change("r", ROOT_USER, **wanted)

    async def save(self, old="", new=""):
        await self.forge.set_policy("r", ROOT_USER, policy_file.render(self.settings).replace(old, new))

    async def make_dev(self):
        """Makes the group of people dev, whose member Eve has no Unix account."""
        self.eve = await self.entity("eve", (self.accessor, "eve"))
        self.dev = await self.group("dev", member_entity_ids=[self.eve])

    async def make_dev_as_before(self):
        """Makes it unchecked, so that stored roles have two groups, as release 0.11.0 has left them."""
        roles, self.core.unix_roles = self.core.unix_roles, None
        await self.make_dev()
        self.core.unix_roles = roles

    def admitted(self, entries):
        """Returns which of the two groups called dev a list admits."""
        members = {"people": self.people.of_entity(self.eve), "unix": self.people.who(LEE)}
        return {group for group, who in members.items() if any(map(who.is_called, entries))}


@in_trio
async def test_a_new_role_means_the_group_of_people_at_every_entrance():
    at = await Company().start()
    await at.make_dev()
    created = await at.forge.create("new", ROOT_USER, writers=["@dev"], readers=["@unix:dev"])
    await at.change(readers=["@dev"], protect=["main=@dev"], approvals=1, reviewers=["@dev"])
    await at.change(branch="main", reporters=["@dev"])
    await at.save('["contributor"]', '["@Dev"]')
    settings = at.settings
    [rule] = settings.rules
    lists = (settings.readers, settings.reporters, settings.contributors, rule.who, rule.reviewers)
    for entries in (created.settings.writers, *lists):
        assert (entries, at.admitted(entries)) == (("@dev",), {"people"})
    assert at.admitted(created.settings.readers) == {"unix"}
    assert at.forge.group_notes(created.settings) == [
        "@dev among the writers of new is the group of people: write @unix:dev for the Unix group"
    ]


@in_trio
async def test_a_stored_role_keeps_both_groups_and_lends_them_to_no_new_one():
    at = await Company().start()
    await at.change(writers=["@dev"], protect=["main=@dev"])
    old = at.settings
    await at.make_dev_as_before()
    await at.change(readers=["@dev"], writers=["ann", "@dev"], protect=["next=@dev"])
    await at.change(add_rules=[{"refs": MAIN, "who": ["@dev"]}])
    for edit in ((), ('"ann"', '"bob"'), ("fast_forward = true", "approvals = 1")):
        await at.save(*edit)
        lists = (at.settings.writers, at.settings.readers, *(rule.who for rule in at.settings.rules))
        assert [len(at.admitted(entries)) for entries in lists] == [2, 1, 2, 1, 1]
    assert sum("admits both" in note for note in at.forge.group_notes(at.settings)) == 2

    await at.change(writers=[])
    await at.change(writers=["@dev"])
    assert at.admitted(at.settings.writers) == {"people"}
    await at.forge.restore_policy("r", ROOT_USER, old, policy_file.render(at.settings))
    assert at.admitted(at.settings.writers) == {"people", "unix"}


@in_trio
async def test_roles_mean_the_same_on_all_members_until_all_are_upgraded(monkeypatch):
    at = await Company().start()
    monkeypatch.setattr(type(at.store), "is_only_member", False)
    await at.make_dev()
    await at.change(writers=["@dev"], readers=["@unix:dev"])
    assert (at.admitted(at.settings.writers), at.admitted(at.settings.readers)) == ({"people", "unix"}, set())
    assert "when all members are upgraded" in at.forge.group_notes(at.settings)[0]
    await at.store.require_level(levels.UNIX_GROUP_ROLES)
    at.clock.advance_ms(6000)
    assert (at.admitted(at.settings.writers), at.admitted(at.settings.readers)) == (
        {"people", "unix"},
        {"unix"},
    )


@pytest.mark.parametrize(("reviewers", "counted"), [("@dev", {"eve", "kim"}), ("@unix:dev", {"kim", "lee"})])
@in_trio
async def test_an_approval_counts_only_for_the_group_that_its_reviewer_is_in(reviewers, counted):
    at = await Company().start()
    await at.make_dev()
    await at.write("identity/group/edit", name="dev", add_ids=[await at.entity("kim", (UNIX, "kim"))])
    await at.team.protect(approvals=3, reviewers=[reviewers])
    await at.team.propose()
    for who in (at.people.of_entity(at.eve), at.people.who(KIM), at.people.who(LEE)):
        patch = await at.team.tracker.review(1, who, "approve")
    [left_out] = {"eve", "kim", "lee"} - counted
    assert at.team.tracker.obstacles(patch)[0].startswith(
        f"2 of 3 required approvals ({left_out} is no reviewer"
    )


@pytest.mark.parametrize("name", ["dev", "faraway"])
@in_trio
async def test_a_group_gets_no_name_that_has_the_roles_of_a_unix_group(name):
    at = await Company().start()
    await at.change(readers=[f"@{name}", "@planned"])
    other = await at.group("other")
    await at.group("planned")  # its role was given in advance, and no Unix group has that name
    refusal = f"@{name} among the readers of r.*first write @unix:{name} there"
    for path, data in (
        ("group", {"name": name}),
        (f"group/name/{name}", {}),
        (f"group/id/{other}", {"name": name}),
        ("group/edit", {"name": name, "alias": f"{at.accessor}:{name}"}),
        ("group/edit", {"name": name, "alias": f"{UNIX}:users"}),
    ):
        with pytest.raises(errors.InvalidArgument, match=refusal):
            await at.write(f"identity/{path}", **data)
    await at.group(name, (UNIX, name))  # the two are one group
    assert not at.forge.group_notes(at.settings)
    with pytest.raises(errors.InvalidArgument, match=refusal):
        await at.write("identity/group/edit", name=name, alias=f"{at.accessor}:{name}")
    await at.change(readers=[f"@unix:{name}"])
    await at.write("identity/group/edit", name=name, alias=f"{at.accessor}:{name}")


@pytest.mark.parametrize(
    ("name", "role"),
    [
        ("kim", "kim"),
        ("kim", str(KIM)),
        ("kim", "@dev"),
        ("kim", "@unix:dev"),
        ("far", "far"),
        ("far", "2003"),
        ("far", "@faraway"),
    ],
)
@in_trio
async def test_a_person_gets_no_name_that_has_the_roles_of_a_unix_account(name, role):
    at = await Company().start()
    await at.change(readers=[role])
    login = f"{at.accessor}:1"
    other = (await at.login("2"))["entity_id"]

    async def refuses(path, **data):
        with pytest.raises(errors.InvalidArgument, match=f"account {name} .{role} among the readers of r"):
            await at.write(f"identity/{path}", **data)

    await refuses("entity/edit", name=name, aliases=[login])
    await refuses(f"entity/id/{other}", name=name.title())
    unused = await at.entity(name)  # nobody can act as it yet
    await refuses("entity-alias", canonical_id=unused, mount_accessor=at.accessor, name="1")
    await refuses("entity/merge", to_entity_id=unused, from_entity_ids=[other])
    for consent in ({"aliases": [login, f"{UNIX}:{name}"]}, {"aliases": [login], "same_person": True}):
        await at("delete", f"identity/entity/name/{name}")
        await at.change(readers=[role])
        await at.write("identity/entity/edit", name=name, **consent)
        await at.write(f"identity/entity/name/{name}", policies="a")


@in_trio
async def test_the_end_of_a_link_to_another_account_gives_no_role_of_the_namesake():
    at = await Company().start()
    await at.change(readers=["kim"])
    entity = await at.entity("kim", (UNIX, "lee"), (at.accessor, "1"))
    link = (await at.core.opened().identities.get("entity", entity)).alias_in(UNIX)
    with pytest.raises(errors.InvalidArgument, match=r"account kim .kim among the readers of r"):
        await at("delete", f"identity/entity-alias/id/{link.id}")
    await at.write(f"identity/entity/id/{entity}", name="kimberly")
    await at("delete", f"identity/entity-alias/id/{link.id}")


@in_trio
async def test_a_login_gets_no_role_by_a_gid_that_is_not_the_recorded_one():
    at = await Company().start()
    kim = await at.entity("kim", (UNIX, "kim"))
    rows = at.core.opened().identities

    async def record(draft):
        draft.record_user("kim", AccountName(False, "kim", KIM))
        draft.record_group(AccountName(True, "dev", 3999))

    await rows.change(record)
    assert not {"@3000", "@unix:3000"} & at.people.of_entity(kim).names
    assert "@unix:3000" in at.people.who(KIM).names


@in_trio
async def test_a_name_is_free_if_its_unix_account_passes_no_role_on():
    at = await Company().start()
    kim = await at.entity("kim", (at.accessor, "1"))  # `*` is no role of that account
    await at.entity("ann", (at.accessor, "2"))  # a writer who has no Unix account
    await at.change(readers=["@unix:dev"])
    for name in ("kimberly", "kim"):
        await at.write(f"identity/entity/id/{kim}", name=name)
    await at.entity("leopold", (UNIX, "lee"))
    await at.entity("lee", (at.accessor, "3"))


@in_trio
async def test_a_removal_from_a_group_names_each_role_that_still_admits_the_person():
    at = await Company().start()
    await at.change(writers=["@dev"], protect=["main=@dev"])
    await at.make_dev_as_before()
    await at.change(readers=["@dev"])
    kim = await at.entity("kim", (UNIX, "kim"))
    inner = await at.group("inner", member_entity_ids=[kim])
    await at.write("identity/group/name/dev", member_group_ids=[inner], member_entity_ids=[kim, at.eve])

    async def warnings(path, **data):
        return list((await at("update", f"identity/{path}", data)).warnings)

    assert await warnings("group/edit", name="dev", remove_ids=[kim, at.eve]) == []  # she is still in inner
    expected = [
        f"@dev among the {title} of r still admits kim, who is in the Unix group of that name"
        for title in ("writers", "pushers of refs/heads/main")
    ]
    assert await warnings("group/edit", name="inner", remove_ids=[kim]) == expected
    assert await warnings("group/edit", name="inner", add_ids=[kim]) == []
    assert await warnings("group/name/dev", member_group_ids=[]) == expected
