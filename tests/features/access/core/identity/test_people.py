"""Identities: who a caller is, what its groups give it, and what disabling ends."""

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.identity.index import TOKEN, IdentityIndex
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.logins.failed_logins import BURST
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.forge.tree.principals import PrincipalResolver
from aspenfs.features.secrets.cli.vault_import.policies import SourcePolicy
from tests.support.secrets.engines import run
from tests.support.secrets.people import (
    ACCOUNT,
    STRANGER,
    Place,
    believing,  # noqa: F401 – a fixture
    rule,
)

LOCAL = CallerCredentials(uid=ACCOUNT.uid, gid=4242)


def test_first_logins_make_one_entity_whose_name_nobody_chooses():
    async def main():
        at, logins = await Place().start(), []
        await at.entity("ann", policies="a")

        async def log_in():
            logins.append(await at.login("ann"))

        async with trio.open_nursery() as nursery:
            for _ in range(4):
                nursery.start_soon(log_in)
        assert len({auth["entity_id"] for auth in logins}) == 1
        revision = IdentityIndex(at.store).revision
        await at.login("ann")
        assert IdentityIndex(at.store).revision == revision
        logins += [await at.login(name, groups=["root"]) for name in ("Ann", "root", "daemon", "approle:ci")]
        assert len({auth["entity_id"] for auth in logins}) == 5
        for auth in logins:
            name = f"entity_{auth['entity_id'][:8]}"
            assert (await at.principal(auth)).names == {"*", name, "@policy:default", "@policy:own"}
            assert await at.readable(auth) == []

    run(main)


def test_groups_count_at_once_and_follow_the_claims_of_the_last_login():
    async def main():
        at = await Place().start()
        auth = await at.login("ann")
        child = (await at("update", "auth/token/create", {"type": "batch"}, token=auth["client_token"])).auth
        inner = await at.group("inner", member_entity_ids=[auth["entity_id"]], policies="a")
        outer = await at.group("outer", member_group_ids=[inner], policies="b")
        await at.group("ops", (at.accessor, "operations"), policies="c")
        assert await at.readable(auth) == await at.readable(child) == ["a", "b"]
        with pytest.raises(errors.InvalidArgument, match="subset"):  # they could not be taken away again
            await at("update", "auth/token/create", {"policies": ["a"]}, token=auth["client_token"])
        for member in (inner, outer):
            with pytest.raises(errors.InvalidArgument, match="cyclic"):
                await at.write(f"identity/group/id/{inner}", member_group_ids=[member])
        with pytest.raises(errors.InvalidArgument, match="root"):
            await at.write(f"identity/group/id/{inner}", policies="root")
        assert (await at.login("ann", groups=["operations"]))["identity_policies"] == ["a", "b", "c"]
        assert {"@inner", "@outer", "@ops", "@policy:c"} <= (await at.principal(auth)).names
        await at.login("ann", groups=["inner", "Operations"])
        await at("delete", "identity/group/name/outer")
        assert await at.readable(auth) == ["a"]
        await at.login("ann", groups=["operations"])
        await at("delete", "sys/auth/any")
        entity = await at.read(f"identity/entity/id/{auth['entity_id']}")
        assert (entity["aliases"], entity["group_ids"]) == ([], [inner])

    run(main)


def test_more_groups_and_members_than_one_commit_holds():
    async def main():
        at, names = await Place().start(), [f"n{number}" for number in range(70)]
        for name in names:
            await at.group(name, (at.accessor, name))
        id_ = (await at.login("ann", groups=names))["entity_id"]
        assert len(IdentityIndex(at.store).group_names(id_, ())) == 70
        members = [id_, *[await at.entity(name) for name in names[:50]]]
        await at.group("all", member_entity_ids=members)
        await at("delete", f"identity/entity/id/{id_}")
        assert (await at.read("identity/group/name/all"))["member_entity_ids"] == sorted(members[1:])
        assert (await at.read("identity/group/name/n7"))["member_entity_ids"] == []

    run(main)


def test_a_local_user_and_a_login_are_one_person():
    async def main():
        at = await Place().start()
        await at.group("staff", (UNIX, "staff"), policies="a")
        assert await at.readable(LOCAL) == ["a"]
        id_ = await at.entity("Dee", (UNIX, "daemon"), (at.accessor, "sub-1"), policies="b")
        await at.group("team", member_entity_ids=[id_])
        auth, named = await at.login("sub-1"), await at.forge_token("dee")
        for who in (LOCAL, auth):
            assert await at.readable(who) == ["a", "b"]
            assert (at.trail.records[-1].entity, at.trail.records[-1].entity_id) == ("Dee", id_)
        assert (await at.readable(named), named["entity_id"]) == ([], "dee")  # as narrow as it was made
        for who in (at.people.who(ACCOUNT.uid), await at.principal(auth), await at.principal(named)):
            assert (who.name, {"daemon", "@team"} - who.names) == ("dee", set())
        assert (await at.principal(await at.forge_token(id_))).name == id_
        other = await at.entity("daemon", (at.accessor, "sub-2"))
        assert (await at.principal(await at.login("sub-2"))).name == f"entity:{other}"
        await at.write("identity/entity-alias", canonical_id=id_, mount_accessor=TOKEN, name="dee")
        assert await at.readable(named) == ["a", "b"]
        for path, data in (
            ("entity", {"name": "Root"}),
            ("entity-alias", {"name": "0", "mount_accessor": UNIX}),
        ):
            with pytest.raises(errors.InvalidArgument, match="name: "):
                await at.write(f"identity/{path}", **data)

    run(main)


def test_disabling_ends_every_way_in_and_enabling_restores_it():
    async def main():
        at = await Place().start()
        await at.write("auth/unix/users/user-daemon", uid=ACCOUNT.uid, policies="own")
        earlier = (await at("update", "auth/token/create", caller=LOCAL)).auth
        await at.entity("dee", (UNIX, str(ACCOUNT.uid)), (at.accessor, "sub"))
        auth = await at.login("sub")
        token = auth["client_token"]
        tokens = [earlier, auth, await at.login("sub", "batch"), await at.forge_token("dee")]
        tokens += [(await at("update", "auth/token/create", token=token)).auth]
        tokens += [await at.forge_token("bob", token=token)]
        wrapped = await at("update", "sys/wrapping/wrap", {"a": "b"}, token=token, wrap_ttl_s=60)
        attempts = [
            *(lambda who=who: at.readable(who) for who in (LOCAL, *tokens)),
            lambda: at.principal(auth),
            lambda: at.core.authorizer(LOCAL),
            lambda: at.core.opened().tokens.authenticate(token, is_use=False),  # as for a client mount
            lambda: at("update", "auth/token/renew-accessor", {"accessor": auth["accessor"]}),
            lambda: at("update", "sys/wrapping/unwrap", token=wrapped.wrap_info["token"]),
        ]
        await at.core.authorizer(LOCAL)
        assert "*" in at.people.who(ACCOUNT.uid).names
        await at.write("identity/entity/name/dee", disabled=True)
        for attempt in attempts:
            with pytest.raises(errors.AccessDenied, match="disabled"):
                await attempt()
        assert [one.uid for one in at.trail.records if one.result != "ok"].count(ACCOUNT.uid) == 2
        with pytest.raises(errors.InvalidArgument, match="is disabled"):
            await at.login("sub")
        assert (at.trail.records[-1].entity, at.trail.records[-1].reason) == (
            "dee",
            "the identity is disabled",
        )
        assert not at.people.who(ACCOUNT.uid).names
        await at.write("identity/entity/name/dee", disabled=False)
        for attempt in attempts:
            await attempt()
        await at.write("identity/entity/name/dee", disabled=True)
        await at.core.close()
        assert not PrincipalResolver(int, str, IdentityIndex(at.store)).who(ACCOUNT.uid).names

    run(main)


def test_tokens_follow_a_merge_and_end_with_their_entity():
    async def main():
        at = await Place().start()
        one, two = await at.login("one"), await at.login("two")
        heir = await at.entity("heir", policies="a")
        merge = {"to_entity_id": heir, "from_entity_ids": [one["entity_id"], two["entity_id"]]}
        with pytest.raises(errors.InvalidArgument, match="conflicting"):
            await at.write("identity/entity/merge", **merge)
        kept = (await at.read(f"identity/entity/id/{one['entity_id']}"))["aliases"][0]["id"]
        await at.write("identity/entity/merge", **merge, conflicting_alias_ids_to_keep=kept)
        assert await at.readable(two) == ["a"]
        assert (await at.login("one"))["entity_id"] == heir != (await at.login("two"))["entity_id"]
        await at("delete", "identity/entity/name/HEIR")
        with pytest.raises(errors.AccessDenied):
            await at.readable(one)

    run(main)


def test_an_approle_keeps_its_name_and_failed_logins_are_limited():
    async def main():
        at, logins = await Place().start(), []
        await at.write("sys/policies/acl/t", policy=rule("{{identity.entity.name}}/{{identity.entity.id}}"))
        for mount in ("approle", "other"):
            await at.write(f"sys/auth/{mount}", type="approle")
            role = {"bind_secret_id": False, "secret_id_bound_cidrs": "0.0.0.0/0", "policies": "t"}
            await at.write(f"auth/{mount}/role/ci", role_id="r", **role)
            logins.append((await at("update", f"auth/{mount}/login", {"role_id": "r"}, caller=STRANGER)).auth)
        await at.write("identity/entity/name/approle:ci", policies="a")
        assert logins[0]["entity_id"] == "approle:ci"
        assert [await at.readable(auth) for auth in logins] == [["a"], []]
        for auth, is_first in zip(logins, (True, False), strict=True):
            assert bool(await at.readable(auth, ["approle:ci/approle:ci"])) == is_first
            assert ("approle:ci" in (await at.principal(auth)).names) == is_first
        revision = at.store.revision
        for kind in [errors.InvalidArgument] * BURST + [errors.Overloaded]:
            with pytest.raises(kind):
                await at("update", "auth/approle/login", {"role_id": "x"}, caller=STRANGER)
        assert at.store.revision == revision
        await at(
            "update", "auth/approle/login", {"role_id": "r"}, caller=CallerCredentials(remote="192.0.2.2")
        )

    run(main)


def test_no_value_of_a_template_widens_a_path():
    async def main():
        at = await Place().start()
        team = f"{{{{identity.entity.aliases.{at.accessor}.metadata.team}}}}"
        text = rule(f"t/{team}/*") + rule(f"e/{team}") + rule("open/*") + rule(f"open/{team}/x", "deny")
        text += rule("g/{{identity.groups.names.dev.metadata.k}}/{{identity.entity.metadata.m}}")
        await at.write("sys/policies/acl/t", policy=text)
        id_ = await at.entity("ann", (at.accessor, "ann"), metadata={"m": "1"})
        await at.group("dev", member_entity_ids=id_, metadata="k=2", policies="t")
        paths = [
            "t/red/x",
            "t/blue/x",
            "t/red/sub/x",
            "t/../x",
            "e/blue",
            "open/red/x",
            "open/blue/x",
            "g/2/1",
        ]
        auth = await at.login("ann", alias_metadata={"team": "red"})
        assert await at.readable(auth, paths) == ["t/red/x", "t/red/sub/x", "open/blue/x", "g/2/1"]
        for value in ("*", "+", "..", "b*", "red/sub"):
            auth = await at.login("ann", alias_metadata={"team": value})
            assert await at.readable(auth, paths) == ["g/2/1"], value
        assert not SourcePolicy.read(rule(f"t/{team}/*")).refusal
        assert SourcePolicy.read(rule(f"t/{team}/*") + rule("t/*", "read", "update")).refusal

    run(main)
