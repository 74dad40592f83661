"""A login gets only those numbers of its linked account on which the members agree.

One core plays each member in turn, by changing the directory of its accounts.
"""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.identity.unix.unix_ids import user_row
from aspenfs.features.access.core.system.status import NodeDescription
from aspenfs.features.access.service import link_records
from aspenfs.features.client_mounts.core.export import NOBODY, Export
from aspenfs.features.client_mounts.service import linked_accounts
from aspenfs.features.forge.core.ports import NO_UID
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.host import accounts
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

USERS = {"ann": 1001, "kim": 1002}
SWAPPED = {"ann": 1002, "kim": 1001}
GROUPS = {"staff": 100, "dev": 2000, "ops": 2001}  # staff is the primary group of all
SWAPPED_GROUPS = {"staff": 100, "dev": 2001, "ops": 2000}


class Members(Secrets):
    def __init__(self, base, monkeypatch):
        node = NodeDescription(look_up=accounts.look_up, ask_members=self._ask)
        super().__init__(node=node, accounts=accounts.find_account)
        self._base = base
        self._monkeypatch = monkeypatch
        self.down = set()
        self.question_count = 0
        for host in "abc":
            self.give(host)
        self.become("a")

    def give(self, host, users=USERS, groups=GROUPS, of_kim=("dev",)):
        directory = self._base / host
        directory.mkdir(exist_ok=True)
        passwd = "".join(f"{name}:x:{uid}:100:::\n" for name, uid in {"root": 0, **users}.items())
        lines = (f"{name}:x:{gid}:{'kim' if name in of_kim else 'ann'}\n" for name, gid in groups.items())
        for name, text in ("passwd", passwd), ("group", "".join(lines)):
            (directory / "new").write_text(text)
            (directory / "new").replace(directory / name)

    def become(self, host):
        self.host = host
        self.core.host = lambda: host
        self._monkeypatch.setenv(accounts.DIRECTORY_VARIABLE, str(self._base / host))
        self.clock.advance_ms(61_000)  # past all caches
        linked_accounts._cached_ids.cache_clear()

    async def _ask(self, names):
        self.question_count += 1
        answers = {}
        for host in "abc":
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv(accounts.DIRECTORY_VARIABLE, str(self._base / host))
                answers[host] = None if host in self.down else [accounts.look_up(*name) for name in names]
        return answers

    async def link(self, host="a", account="kim"):
        self.become(host)
        answer = await self(
            "update", "identity/entity/edit", {"name": "kim", "aliases": [f"{UNIX}:{account}"]}
        )
        self.kim = answer.data["id"]
        return answer.warnings

    async def link_as_0_11_0(self):
        await self.link()
        rows = self.core.opened().identities
        await rows.storage.commit({user_row("kim", self.recorded()): None})

    def recorded(self):
        return self.core.opened().identities.unix_ids.recorded_user("kim")

    async def mounts(self, host):
        """Returns the uid and the gids that a member gives Kim's mount, or None if it sends that on."""
        self.become(host)
        link_records._OF_CORE.clear()
        person = await self.core.opened().people.named("kim")
        await linked_accounts.record_numbers(self.core, person)
        try:
            export = linked_accounts.as_person(self.core, Export("team", (), 0, 0), person)
        except errors.PeerRefused:
            return None
        return export.uid, export.gid, *export.groups

    async def status(self, host):
        self.become(host)
        records = link_records.of_core(self.core)
        await records.look(self.core)
        return "\n".join(f"{cause}; {advice}" for cause, advice in records.warnings)

    def forge(self, host):
        self.become(host)
        return PrincipalResolver(int, str, IdentityIndex(self.store))


@pytest.fixture
def members(tmp_path, monkeypatch):
    return Members(tmp_path, monkeypatch)


def scene(play):
    def test(members):
        async def main():
            await play(await members.init())

        run(main)

    return test


@scene
async def test_a_member_with_another_uid_or_without_the_account_sends_the_client_on(members):
    members.give("b", SWAPPED)
    members.give("c", {"ann": 1001})
    await members.link()
    assert [await members.mounts(host) for host in "abc"] == [(1002, 100, 2000), None, None]
    assert await members.status("a") == ""
    assert "uid 1002, but this host has kim with uid 1001" in await members.status("b")
    assert "`aspen identity link kim unix:kim`" in await members.status("b")
    assert "lacks that account" in await members.status("c")


@scene
async def test_only_a_repeated_link_records_another_uid(members):
    await members.link()
    for host in "abc":
        members.give(host, SWAPPED)
    assert "uid 1001" in await members.status("a")
    alias = {"name": "kim", "mount_accessor": UNIX, "custom_metadata": {"desk": "4"}}
    await members("update", "identity/entity-alias", alias)
    assert await members.mounts("a") is None
    assert not await link_records.may_exist_elsewhere(members.core, members.kim)
    members.down = {"c"}
    assert await link_records.may_exist_elsewhere(members.core, members.kim)
    assert await members.link() == ["the link is now to kim with uid 1001, in place of kim with uid 1002"]
    assert await members.mounts("b") == (1001, 100, 2000)
    assert await members.status("a") == ""


@scene
async def test_a_link_of_0_11_0_works_as_before_until_all_members_agree(members):
    members.give("b", SWAPPED, SWAPPED_GROUPS)
    await members.link_as_0_11_0()
    assert "on b, uid 1002 is ann and kim has uid 1001" in await members.status("a")
    assert [await members.mounts(host) for host in "ab"] == [(1002, 100, 2000), (1001, 100, 2001)]
    members.give("b")
    members.down = {"c"}
    assert (await members.status("a"), members.recorded()) == ("", None)
    members.down = set()
    await members.status("a")
    members.give("b", SWAPPED)
    assert [await members.mounts(host) for host in "ab"] == [(1002, 100, 2000), None]


@scene
async def test_a_link_that_precedes_its_account_serves_nobody_while_the_members_differ(members):
    members.give("a", {})
    members.give("b", SWAPPED)
    await members.link()
    assert [await members.mounts(host) for host in "abc"] == [None, None, None]
    assert "cannot mount by login" in await members.status("c")
    members.give("b")
    assert [await members.mounts(host) for host in "abc"] == [None, (1002, 100, 2000), (1002, 100, 2000)]


@scene
async def test_a_member_with_another_gid_leaves_that_group_out(members):
    await members.link()
    await members.status("a")
    members.give("b", groups=SWAPPED_GROUPS | {"staff": 101})
    members.give("c", groups={"other": 100, "staff": 101, "dev": 2000})
    assert await members.mounts("b") == (1002, 100)
    assert await members.mounts("c") == (1002, NOBODY, 2000)
    assert "dev has gid 2001 on this host, but 2000 is recorded" in await members.status("b")
    assert await members.link("b") == ["the group dev now has gid 2001 for all logins, in place of 2000"]
    assert [await members.mounts(host) for host in "ab"] == [(1002, 100), (1002, 100, 2001)]


@scene
async def test_a_new_group_counts_at_once_unless_the_members_differ(members):
    await members.link()
    members.down = {"c"}
    members.give("a", groups=GROUPS | {"web": 2002, "qa": 2003}, of_kim=("ops", "web", "qa"))
    members.give("b", groups=GROUPS | {"web": 2004, "payroll": 2003})
    assert await members.mounts("a") == (1002, 100, 2001)
    status = await members.status("a")
    assert "on b, web has gid 2004" in status
    assert "on b, gid 2003 is payroll" in status


@scene
async def test_a_member_that_is_cut_off_records_nothing(members):
    await members.link()
    members.down = {"b", "c"}
    assert await members.mounts("a") == (1002, NOBODY)


@scene
async def test_a_member_that_cannot_store_a_record_serves_the_mount(members):
    async def refuse(*_):
        raise errors.NoSpace

    await members.link()
    await members.status("a")
    members.give("a", of_kim=("dev", "ops"))
    members.store.txn = refuse
    assert await members.mounts("a") == (1002, 100, 2000)


@scene
async def test_members_at_rest_ask_and_write_nothing(members):
    await members.link()
    await members.status("a")
    before = members.question_count, members.store.revision
    for host in "abc":
        await members.status(host)
        await members.mounts(host)
    assert (members.question_count, members.store.revision) == before


@scene
async def test_roles_and_policies_get_the_names_but_no_other_numbers(members):
    for alias in "dev", "2000", "2001":
        group = {"name": f"g-{alias}", "alias": f"{UNIX}:{alias}", "policies": [f"p-{alias}"]}
        await members("update", "identity/group/edit", group)
    await members.link()
    await members.status("a")
    members.give("b", SWAPPED, SWAPPED_GROUPS)
    for host, policies in ("a", ("p-2000", "p-dev")), ("b", ("p-dev",)):
        members.become(host)
        assert (await members.core.opened().people.named("kim")).policies == policies
    await members.core.seal.seal()
    watched = {"kim", "1001", "1002", "@dev", "@2000", "@2001", "@g-2001"}
    usual = members.forge("a").of_entity(members.kim)
    assert (usual.uid, usual.names & watched) == (1002, {"kim", "1002", "@dev", "@2000"})
    for login in members.forge("b").of_entity(members.kim), members.forge("b").of_account("kim"):
        assert (login.uid, login.names & watched) == (NO_UID, {"kim", "@dev"})
    assert "1001" in members.forge("b").who(1001).names  # a local process has that uid


@scene
async def test_a_link_by_uid_gets_nothing_of_whoever_has_that_uid_elsewhere(members):
    members.give("b", SWAPPED)
    await members.link(account="1002")
    assert [await members.mounts(host) for host in "ab"] == [(1002, 100, 2000), None]
    assert not members.forge("b").of_entity(members.kim).names & {"ann", "@ops"}


@scene
async def test_the_record_follows_a_merge_and_ends_with_its_link(members):
    await members.link()
    heir = (await members("update", "identity/entity", {"name": "lee"})).data["id"]
    members.give("a", SWAPPED)
    await members("update", "identity/entity/merge", {"to_entity_id": heir, "from_entity_ids": [members.kim]})
    assert members.recorded().number == 1002
    await members("delete", f"identity/entity/id/{heir}")
    assert members.recorded() is None
