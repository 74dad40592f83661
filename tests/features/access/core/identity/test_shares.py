"""A share only adds, and a `deny` yields only to an announced exception, for each kind of holder."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.logins.grant_texts import READS, WRITES
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.core.system.status import NodeDescription
from tests.support.secrets.people import ACCOUNT, Place, believing, rule  # noqa: F401
from tests.support.trio_loop import in_trio

# The route and the fields by which each kind of holder gets a grant. All of them serve the account `daemon`.
HOLDERS = {
    "person": ("identity/grants", {"name": "daemon"}),
    "account": ("auth/unix/users/user-daemon", {"uid": ACCOUNT.uid}),
    "group": ("identity/grants", {"name": "@everybody"}),
    "primary group": ("auth/unix/users/group-77", {"gid": 77}),
    "all members": ("identity/grants", {"name": "@unix-staff"}),
}
SINGLE = ["person", "account"]
GROUPS = ["group", "primary group", "all members"]
CALLER = CallerCredentials(uid=ACCOUNT.uid, gid=77)
DB = ["secret/data/db", "secret/metadata/db"]


class Team(Place):
    @classmethod
    async def with_policy(cls, text, **node):
        members = {"uids_with_gid": lambda _: [ACCOUNT.uid], "group_members": lambda _: [(ACCOUNT.uid, 77)]}
        team = await cls(node=NodeDescription(**members, **node)).start()
        await team.write("sys/policies/acl/written", policy=text)
        person = await team.entity("daemon", (UNIX, "daemon"), policies=["written"])
        await team.group("everybody", member_group_ids=[await team.group("ops", member_entity_ids=[person])])
        await team.group("unix-staff", alias=(UNIX, "staff"))
        return team

    async def change(self, holder, **data):
        path, named = HOLDERS[holder]
        return await self("update", path, named | data)

    async def rights(self, path):
        return set(
            (await self("update", "sys/capabilities-self", {"paths": [path]}, caller=CALLER)).data[path]
        )


@pytest.mark.parametrize("holder", HOLDERS)
@in_trio
async def test_a_share_for_reading_hides_no_right_and_yields_to_a_later_deny(holder):
    team = await Team.with_policy(rule("x/*", "update") + rule("y/*", "deny"))
    answer = await team.change(holder, allow=["x/db"])
    assert (answer.data["kept_out"], list(answer.warnings)) == ([], [])
    assert await team.rights("x/db") == {"update", *READS}
    await team.write("sys/policies/acl/written", policy=rule("x/*", "deny"))
    assert await team.rights("x/db") == {"deny"}


@pytest.mark.parametrize("holder", GROUPS)
@in_trio
async def test_a_share_with_a_group_lifts_no_deny_and_names_whom_it_keeps_out(holder):
    team = await Team.with_policy(rule("x/prod/*", "deny"))
    for path in ("x/prod/db", "x/*"):
        answer = await team.change(holder, allow=[path])
        assert answer.data["kept_out"] == ["daemon"]
        assert answer.warnings[0].endswith(": daemon")
    assert await team.readable(CALLER, ["x/prod/db", "x/test"]) == ["x/test"]


@pytest.mark.parametrize("holder", SINGLE)
@in_trio
async def test_a_single_holder_gets_an_announced_exception_only_where_it_needs_one(holder):
    team = await Team.with_policy(rule("x/*", "deny") + rule("y/*", "sudo"))
    (warning,) = (await team.change(holder, allow=["x/db", "y/db"], write=True)).warnings
    assert "exception to a deny" in warning
    assert 'x/db (policy written: path "x/*" denies)' in warning
    assert await team.rights("y/db") == {"sudo", *WRITES}
    revision = team.store.revision
    await team.change(holder, allow=["x/db", "y/db"], write=True)
    assert team.store.revision == revision
    await team.change(holder, disallow=["x/db", "y/db"], write=True)
    assert (await team.rights("x/db"), await team.rights("y/db")) == ({*READS}, {"sudo", *READS})
    await team.change(holder, disallow=["x/db"])
    assert await team.rights("x/db") == {"deny"}


@pytest.mark.parametrize("holder", SINGLE)
@in_trio
async def test_repeating_a_share_after_a_new_deny_changes_nothing(holder):
    team = await Team.with_policy(rule("other"))
    await team.change(holder, allow=DB, write=True)
    await team.write("sys/policies/acl/written", policy=rule("secret/*", "deny"))
    revision = team.store.revision
    for writes in (True, False):
        answer = await team.change(holder, allow=DB, write=writes)
        assert (answer.data["kept_out"], list(answer.warnings)) == (["daemon"], [])
    assert team.store.revision == revision


@in_trio
async def test_a_page_makes_no_exception_and_the_command_can_afterwards():
    team = await Team.with_policy(rule("x/*", "deny"))
    assert (await team.change("person", allow=["x/db"], only_add=True)).data["kept_out"] == ["daemon"]
    assert await team.rights("x/db") == {"deny"}
    await team.change("person", disallow=["x/db"])
    await team.change("person", allow=["x/db"])
    assert await team.rights("x/db") == {*READS}


@pytest.mark.parametrize("written", [rule("other"), rule("secret/*", "deny")], ids=["additive", "exception"])
@pytest.mark.parametrize("holder", SINGLE)
@in_trio
async def test_a_share_for_writing_changes_custom_metadata_but_erases_no_history(holder, written):
    team = await Team.with_policy(written)
    await team.change(holder, allow=DB, write=True)
    data, metadata = DB
    await team("update", data, {"data": {"a": "b"}}, caller=CALLER)
    as_hvac_sends = {"custom_metadata": {"owner": "ops"}, "delete_version_after": "0s"}
    await team("update", metadata, as_hvac_sends, caller=CALLER)
    await team("delete", data, caller=CALLER)
    await team("update", "secret/undelete/db", {"versions": [1]}, caller=CALLER)
    for operation, fields in (
        ("delete", {}),
        ("update", {"max_versions": 1}),
        ("patch", {"max_versions": 0}),
        ("patch", {"delete_version_after": "1s"}),
    ):
        with pytest.raises(errors.AccessDenied):
            await team(operation, metadata, fields, caller=CALLER)
    assert (await team.read(metadata))["custom_metadata"] == {"owner": "ops"}


@pytest.mark.parametrize("holder", GROUPS)
@in_trio
async def test_a_deny_of_the_value_alone_keeps_a_share_from_changing_the_secret(holder):
    team = await Team.with_policy(rule("secret/data/d*", "deny"))
    await team.write("secret/data/db", data={"a": "b"})
    await team.change(holder, allow=["secret/data/*", "secret/metadata/*"], write=True)
    changes = {"secret/undelete/db": {"versions": [1]}, "secret/metadata/db": {"cas_required": True}}
    for path, fields in changes.items():
        with pytest.raises(errors.AccessDenied):
            await team("update", path, fields, caller=CALLER)
    assert await team.rights("secret/metadata/db") == {*READS}
    assert "update" in await team.rights("secret/undelete/other")

    await team.change("person", allow=DB, write=True)  # an exception
    for path, fields in changes.items():
        await team("update", path, fields, caller=CALLER)


@in_trio
async def test_a_refusal_says_whether_only_the_fields_are_at_fault():
    team = await Team.with_policy(rule("secret/data/other", "read"))
    await team.write("secret/data/db", data={"a": "b"})
    with pytest.raises(errors.AccessDenied, match=r"on secret/metadata/db$"):
        await team("update", "secret/metadata/db", {"max_versions": 0}, caller=CALLER)
    await team.change("person", allow=DB, write=True)
    with pytest.raises(errors.AccessDenied, match=r"with these fields.*max_versions"):
        await team("update", "secret/metadata/db", {"max_versions": 0}, caller=CALLER)
