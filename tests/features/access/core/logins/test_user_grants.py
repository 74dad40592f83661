"""`allow` and `disallow` change exactly the paths and hosts that they name."""

from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.logins.users import UnixUsers
from aspenfs.features.access.core.system.status import NodeDescription
from aspenfs.features.access.core.unsealed import USERS
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import rule, suspend_commits
from tests.support.trio_loop import in_trio

RULE, POLICY = "auth/unix/users/user-ann", "sys/policies/acl/user-ann"


async def change(secrets, token="", **data):
    return await secrets("update", RULE, {"uid": 7, **data}, token=token)


async def rights(secrets):
    """For the hosts x, y and z, the readable paths of "abcd"; the writable ones are capitals."""
    opened, found = secrets.core.opened(), []
    assert {one.name for one in await opened.users.all()} == {
        one.name for one in await UnixUsers(opened.storage_of(USERS)).all()
    }
    for host in "xyz":
        identity = await opened.users.identify(7, 7, None, host)
        assert identity.entity in ("", "user-ann")
        may = (await opened.policies.acl(identity)).capabilities
        found.append("".join(p.upper() if "update" in may(p) else p for p in "abcd" if "read" in may(p)))
    return found


@in_trio
async def test_each_grant_keeps_its_hosts_and_disallow_is_the_inverse():
    secrets = await Secrets().init()
    for data, expected in (
        ({"allow": "a", "hosts": "x"}, ["a", "", ""]),
        ({"allow": "b", "hosts": "y,z", "write": True}, ["a", "B", "B"]),
        ({"allow": "c", "hosts": "*"}, ["ac", "Bc", "Bc"]),
        ({"disallow": "b", "hosts": "y", "write": True}, ["ac", "bc", "Bc"]),
        ({"disallow": "b", "hosts": "z"}, ["ac", "bc", "c"]),
        ({"disallow": "a,b,c"}, ["", "", ""]),
    ):
        await change(secrets, **data)
        assert await rights(secrets) == expected, data
    assert (await secrets("list", "auth/unix/users")).data["keys"] == ["root"]
    assert secrets.core.opened().policies.names() == ["default", "root"]


@in_trio
async def test_simultaneous_grants_and_removals_all_take_effect():
    secrets = await Secrets().init()
    await change(secrets, allow="a,b")
    suspend_commits(secrets.store)
    async with trio.open_nursery() as nursery:
        for path, host in ("ax", "by"):
            nursery.start_soon(partial(change, secrets, disallow=path))
            nursery.start_soon(partial(change, secrets, allow="c", hosts=host))
    assert await rights(secrets) == ["c", "c", ""]


@in_trio
async def test_a_request_that_cannot_be_met_exactly_changes_nothing():
    secrets = await Secrets().init()
    await change(secrets, allow="a")
    await secrets("update", POLICY, {"policy": rule("b") + "# no line end"})
    await change(secrets, allow="a")
    tokens = [await secrets.token(rule(RULE, "update") + rule(POLICY, one)) for one in ("read", "update")]
    revision = secrets.store.revision
    for data, cause in (
        ({"disallow": "a,d"}, "no grant allows exactly d"),
        ({"disallow": "a", "hosts": "x"}, "on all of those"),
        ({"disallow": "a,b"}, "edited by hand"),
        ({"allow": "d", "uid": 8}, "another uid"),
        ({"allow": "d", "host": "x"}, "host: "),
        ({"allow": "d", "hosts": ""}, "hosts: "),
        ({"allow": "d,*d"}, "only allowed at the end"),
        *(({"allow": "d", "token": token}, "permission denied") for token in tokens),
    ):
        with pytest.raises(errors.AspenError, match=cause):
            await change(secrets, **data)
    assert (secrets.store.revision, await rights(secrets)) == (revision, ["ab"] * 3)


@in_trio
async def test_a_new_grant_does_not_revive_the_policy_of_a_deleted_rule():
    secrets = await Secrets().init()
    await change(secrets, allow="a")
    await secrets("delete", RULE)
    await change(secrets, allow="b")
    assert await rights(secrets) == ["b"] * 3


@in_trio
async def test_a_grant_without_hosts_holds_only_where_all_earlier_ones_do():
    secrets = await Secrets().init()
    await secrets("update", RULE, {"uid": 7, "hosts": "x,y"})
    for _ in range(2):
        for data in ({"allow": "a"}, {"allow": "b", "hosts": "y,z"}, {"allow": "c"}):
            await change(secrets, **data)
        await change(secrets, allow="b", hosts="z")
        assert await rights(secrets) == ["a", "abc", "b"]
    with pytest.raises(errors.InvalidArgument, match="no host in common"):
        await change(secrets, allow="d")


@pytest.mark.parametrize("deleted", [RULE, POLICY])
@in_trio
async def test_deleting_the_first_rule_or_policy_ends_the_grants_on_all_hosts(deleted):
    secrets = await Secrets().init()
    for _ in range(2):
        for host in "xy":
            await change(secrets, allow="a", hosts=host)
        assert await rights(secrets) == ["a", "a", ""]
        await secrets("delete", deleted)
        assert await rights(secrets) == [""] * 3


@in_trio
async def test_a_grant_on_another_host_keeps_what_the_user_is_denied():
    secrets = await Secrets().init()
    await secrets("update", POLICY, {"policy": rule("a", "deny")})
    await secrets("update", "sys/policies/acl/limit", {"policy": rule("b", "deny")})
    await secrets("update", RULE, {"uid": 7, "hosts": "x", "policies": "limit"})
    for host in "xy":
        await change(secrets, allow="*", hosts=host)
    assert await rights(secrets) == ["cd", "cd", ""]


@in_trio
async def test_a_host_that_is_no_member_gets_a_warning():
    secrets = await Secrets(node=NodeDescription(hosts=lambda: ["Web1"])).init()
    (warning,) = (await change(secrets, allow="a", hosts="WEB1,web*,wbe1")).warnings
    assert "'wbe1'" in warning


def effects(response):
    return {
        (one["path"], *one["hosts"], *one["except"]): len(one["capabilities"])
        for one in response.data["effects"]
    }


@in_trio
async def test_the_answer_has_the_decisions_and_not_the_rules():
    secrets = await Secrets().init()
    await secrets("update", "sys/policies/acl/no", {"policy": rule("a/root", "deny") + rule("b", "deny")})
    await secrets("update", "auth/unix/users/other", {"uid": 7, "policies": "no", "hosts": "x"})
    found = effects(await change(secrets, allow="a/*,a/c,b,d"))
    assert found == {
        ("a/*", "*"): 2,
        ("a/c", "*"): 2,
        ("b", "*", "x"): 2,
        ("d", "*"): 2,
        ("a/root", "x"): 0,
        ("b", "x"): 0,
    }
    left = effects(await change(secrets, disallow="a/c,d"))
    assert (left["a/c", "*"], left["d", "*"]) == (2, 0)


@in_trio
async def test_undelete_comes_and_goes_with_the_right_to_write():
    secrets, paths = await Secrets().init(), "secret/data/a,secret/metadata/a"

    async def undeletes():
        subjects = [await secrets.core.user_subject(7, 7, host) for host in "xy"]
        return ["update" in one.acl.capabilities("secret/undelete/a") for one in subjects]

    for data, expected in (
        ({"allow": paths, "hosts": "x,y"}, [False, False]),
        ({"allow": paths, "write": True}, [True, True]),
        ({"disallow": paths, "write": True, "hosts": "x"}, [False, True]),
        ({"disallow": paths}, [False, False]),
    ):
        await change(secrets, **data)
        assert await undeletes() == expected, data
    assert secrets.core.opened().policies.names() == ["default", "root"]


@in_trio
async def test_a_new_grant_by_name_does_not_hold_where_its_number_has_another_name():
    here = ["ann", 7]

    async def ask_members(names):
        return {"y": [("bob", 8)] * len(names), "z": None}

    node = NodeDescription(hosts=lambda: "xyz", look_up=lambda *_: tuple(here), ask_members=ask_members)
    secrets = await Secrets(node=node).init()
    await change(secrets, allow="a")
    answer = await change(secrets, allow="b", account="ann")
    assert effects(answer) == {("a", "*"): 2, ("b", "*", "y"): 2, ("b", "y"): 0}
    assert [text.rpartition(", so ")[2] for text in answer.warnings[1:]] == [
        "the grant user-ann serves bob there",
        "the grant user-ann.grant-2 does not hold there",
    ]
    assert answer.warnings[0].startswith("z has not compared")
    for answer, readable in ((("ann", 7), "ab"), (("", None), "ab"), (("bob", 8), "a")):
        here[:] = answer
        assert await rights(secrets) == [readable] * 3


@in_trio
async def test_the_answer_has_the_exceptions_from_an_exception():
    secrets = await Secrets().init()
    await secrets(
        "update", "sys/policies/acl/no", {"policy": rule("a/b/*", "deny") + rule("a/b/c", "read", "list")}
    )
    await secrets("update", "auth/unix/users/other", {"uid": 7, "policies": "no"})
    assert effects(await change(secrets, allow="a/*")) == {
        ("a/*", "*"): 2,
        ("a/b/*", "*"): 0,
        ("a/b/c", "*"): 2,
    }
