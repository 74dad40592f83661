"""The decision, and the clear rows by which a sealed node applies `deny` to its local users."""

import random
from types import SimpleNamespace

import pytest
import trio

from aspenfs import errors, limits
from aspenfs.features.access.core.decision import Listed, Subject, decide
from aspenfs.features.access.core.identity.names import UNIX
from aspenfs.features.access.core.policies import denials
from aspenfs.features.access.core.policies.policy import Acl, AclPolicy
from aspenfs.features.access.core.policies.rules import CAPABILITIES, AclRule
from aspenfs.features.access.core.request import CallerIdentity, SecretsOperation
from aspenfs.features.forge.core.policy import RepositorySettings
from aspenfs.features.kv.service.user_rpc import shows_event
from aspenfs.features.kv.tree.rights import UserAccess
from aspenfs.features.kv.tree.tree import KVTree
from aspenfs.host.local_user import LocalUser, MountView
from aspenfs.state_machine.types import put
from tests.support.secrets.people import ACCOUNT, Place, believing, rule  # noqa: F401 - a fixture
from tests.support.trio_loop import in_trio

READ, UPDATE = SecretsOperation.READ, SecretsOperation.UPDATE
UID, GID = ACCOUNT.uid, 77


async def started():
    place = await Place().start()
    place.ann = await place.entity(
        "ann", (UNIX, "daemon"), policies="a", metadata={"team": "x", "pay": "high"}
    )
    return place


def clear_rows(at):
    return b" ".join(key + row.value for key, row in at.store.range(denials.ROWS + b"\0", b"s/d0"))


def test_disabled_comes_before_deny_and_deny_before_the_list():
    async def main():
        at = await started()

        def decided(path, is_listed):
            found = decide(at.core.local.subject(UID, GID), UPDATE, path, Listed(is_listed, "the list"))
            assert found.subject.id == at.ann
            return found.is_allowed, found.rule

        await at.write(
            "sys/policy/a", policy=rule("forge/*", "deny") + rule("forge/r") + rule("forge/w", "update")
        )
        assert decided("topics/t/publish", True) == (True, "the list")
        assert decided("forge/app", True) == (False, 'policy a: path "forge/*" denies')
        assert decided("forge/r", True) == (False, 'policy a: path "forge/r" allows only read')
        assert decided("forge/w", True) == (True, 'policy a: path "forge/w" allows update; the list')
        assert decided("forge/w", False) == (False, "the list")
        await at.write("identity/entity/name/ann", disabled=True)
        assert decided("forge/w", True) == (False, "the identity is disabled")
        assert not decide(await at.core.user_subject(UID, GID), UPDATE, "forge/w").is_allowed

    trio.run(main)


def test_a_rule_with_conditions_allows_nothing_where_they_cannot_be_checked():
    rules = [
        AclRule(path="keys/plain", allows=CAPABILITIES["update"]),
        AclRule(path="keys/limited", allows=CAPABILITIES["update"], denied={"owner": []}),
    ]
    subject = Subject(CallerIdentity(name="ann"), Acl([AclPolicy("rules", rules)]))
    assert decide(subject, UPDATE, "keys/limited").is_allowed
    assert not decide(subject, UPDATE, "keys/limited", is_free=True).is_allowed
    assert decide(subject, UPDATE, "keys/plain", is_free=True).is_allowed


def test_a_deny_takes_every_role_of_a_repository_but_none_from_root():
    async def main():
        at = await started()

        def acts(name, uid):
            settings, who = RepositorySettings(name, admins=("*",)), at.people.who(uid, GID)
            every = "read", "comment", "report", "push", "write", "administer"
            return " ".join(act for act in every if getattr(settings, f"may_{act}")(who))

        exceptions = rule("forge/r") + rule("forge/c") + rule("forge-checks/c", "update")
        await at.write("sys/policy/default", policy=rule("*", "deny") + exceptions)
        await at("delete", "auth/unix/users/root")
        assert [acts(name, UID) for name in "xrc"] == ["", "read", "read report"]
        assert acts("x", 0) == "read comment report push write administer"

    trio.run(main)


def test_a_namesake_gains_nothing_by_the_policies_of_its_entity_but_is_bound_by_their_deny():
    async def main():
        at = await Place().start()
        await at.write("sys/policy/own", policy=rule("forge*", "read", "list") + rule("forge/app"))
        await at.write("sys/policy/a", policy=rule("a") + rule("forge/*", "deny") + rule("forge/open"))
        await at.entity("daemon", policies="a")
        token = await at.forge_token("daemon")
        holder = (await at.principal(token)).subject
        assert await at.readable(token, ["a", "forge/app", "forge/open"]) == ["forge/open"]
        for subject in (holder, at.core.local.subject(UID, GID)):
            assert decide(subject, READ, "forge/app").rule == 'policy a: path "forge/*" denies'
            assert decide(subject, READ, "forge/open").is_allowed
        assert not decide(holder, READ, "forge", is_prefix=True).is_allowed
        assert not decide(holder, SecretsOperation.LIST, "forge").is_allowed

    trio.run(main)


def test_a_denied_key_is_left_out_of_listings_and_events_and_cannot_be_changed():
    async def main():
        at, user = await started(), LocalUser.of(UID, GID)
        rights = KVTree(
            store=at.store, clock=at.clock, uid=UID, view=MountView(), subjects=at.core.local.subject
        ).rights
        await at.write("sys/policy/a", policy=rule("keys/b", "deny") + rule("events/kv/c", "deny"))
        keys = b"a", b"b", b"c"
        revision = (await at.store.txn([], [put(b"k/" + key, b"v") for key in keys])).revision
        access, written = UserAccess(rights, user, (b"", b"")), {"type": "kv.write", "revision": revision}
        assert [access.may_read_version(key, {}, 0) for key in keys] == [True, False, True]
        for action in (READ, UPDATE, SecretsOperation.DELETE):
            assert [access.decide(key, action).is_allowed for key in keys] == [True, False, True]
        events = [SimpleNamespace(subject=f"kv/{key}", data={"key": key}, **written) for key in "abc"]
        assert [shows_event(rights, user, "kv/", event) for event in events] == [True, False, False]
        with pytest.raises(errors.AccessDenied, match="a policy denies read on keys/b"):
            UserAccess(rights, user, (b"b", b"c"))

    trio.run(main)


def test_only_what_a_local_deny_needs_is_in_clear():
    async def main():
        at = await started()
        await at.write("sys/policy/a", policy=rule("forge/open") + rule("secret/data/plans", "deny"))
        await at.write("sys/policy/b", policy=rule("forge/{{identity.entity.metadata.team}}", "deny"))
        assert not clear_rows(at)
        await at.write("identity/entity/name/ann", policies="a,b")
        shown = [word in clear_rows(at) for word in (b"forge/open", b"team", b"plans", b"high")]
        assert shown == [True, True, False, False]
        await at("delete", "sys/policy/b")
        assert not clear_rows(at)

    trio.run(main)


def test_a_deny_that_was_stored_without_its_copy_is_copied_for_any_number_of_users():
    async def main():
        at = await started()
        for uid in range(5000, 5150):
            await at.write(f"auth/unix/users/u{uid}", uid=uid, policies="b")
        await at.core.opened().policies.write("b", rule("topics/*", "deny"))  # as release 0.3.0 does
        await at.core.denials.publish()
        allowed = [
            uid
            for uid in range(5000, 5151)
            if decide(at.core.local.subject(uid, 1), READ, "topics/t").is_allowed
        ]
        assert allowed == [5150]

    trio.run(main)


@pytest.mark.parametrize("seed", range(4))
def test_the_clear_rows_decide_as_the_sealed_ones_do(seed):
    async def main():
        at = await started()
        draw = random.Random(seed)
        names = "x", "x*", "*", "+", "{{identity.entity.name}}", "{{identity.entity.metadata.team}}"
        patterns = ["*", "fo*", "+/x", *(f"forge/{name}" for name in names)]
        asked = [
            (act, f"forge/{name}") for act in (READ, UPDATE) for name in ("x", "xy", "x/y", "ann", "bob")
        ]
        inner = await at.group("inner", member_entity_ids=[at.ann])
        await at.group("outer", member_group_ids=[inner])
        await at.group("hosts", (UNIX, "staff"))
        rules = {"bob": {"uid": 4000}, "team": {"gid": GID}, "far": {"uid": UID, "hosts": "elsewhere"}}
        holders = [(f"auth/unix/users/{name}", fields) for name, fields in rules.items()]
        holders += [
            (f"identity/{name}", {}) for name in ("entity/name/ann", "group/name/outer", "group/name/hosts")
        ]

        def verdicts(subject):
            return [decide(subject._replace(is_local=True), *one).is_allowed for one in asked]

        for _ in range(40):
            text = "".join(
                rule(path, draw.choice(("deny", "read", "update"))) for path in draw.sample(patterns, 2)
            )
            await at.write(f"sys/policy/{draw.choice('abc')}", policy=text)
            path, fields = draw.choice(holders)
            await at.write(path, policies=draw.sample("abc", draw.randrange(2)), **fields)
            for ids in ((4000, 4000), (4001, GID), (UID, GID)):
                assert verdicts(at.core.local.subject(*ids)) == verdicts(await at.core.user_subject(*ids))

    trio.run(main)


def acl_of(text, limit=None):
    return Acl([AclPolicy.parse("rules", text)], limit=limit)


def test_a_range_shows_no_copy_of_a_key_that_is_readable_only_under_conditions():
    conditional = 'path "keys/db" { capabilities = ["read"], denied_parameters = { version = [] } }'
    for text, is_allowed in (("", True), (conditional, False)):
        subject = Subject(CallerIdentity(name="ann"), acl_of(rule("keys/*") + text))
        assert decide(subject, READ, "keys/db.", is_prefix=True).is_allowed == is_allowed


def test_a_limit_takes_only_what_its_deny_matches():
    acl = acl_of(rule("*", "read", "list"), limit=acl_of(rule("a/*", "deny")))
    subject = Subject(CallerIdentity(name="ann"), acl)
    assert not decide(subject, SecretsOperation.LIST, "a").is_allowed
    assert decide(subject, SecretsOperation.LIST, "b").is_allowed
    assert decide(subject, READ, "a").is_allowed
    assert decide(subject, READ, "b.bak").is_allowed
    assert acl.capabilities("b") == ["list", "read"]


def reads(at, path, uid=UID):
    """Whether a local user may read a path, by the clear rows alone."""
    return decide(at.core.local.subject(uid, GID), READ, path).is_allowed


@pytest.mark.parametrize("setting", ["additive = true", "max_wrapping_ttl = 60"])
@in_trio
async def test_a_rule_that_is_additive_or_has_conditions_lifts_no_deny_in_the_clear_rows(setting):
    at = await started()
    exception = f'path "forge/app" {{ capabilities = ["read"], {setting} }}'
    await at.write("sys/policy/a", policy=rule("forge/*", "deny") + exception)
    assert not reads(at, "forge/app")


@in_trio
async def test_a_deny_follows_a_template_in_its_first_segment_and_the_name_of_a_rule():
    at = await started()
    await at.write("auth/unix/users/bob", uid=4000)
    await at.write("identity/entity/name/ann", metadata={"area": "topics"})
    denies = rule("{{identity.entity.metadata.area}}/t", "deny") + rule(
        "forge/{{identity.entity.name}}", "deny"
    )
    await at.write("sys/policy/default", policy=denies)
    assert not reads(at, "topics/t")
    assert not reads(at, "forge/bob", uid=4000)
    assert reads(at, "forge/ann", uid=4000)


@in_trio
async def test_a_deny_follows_the_metadata_that_a_login_has_changed():
    at = await started()
    await at.write("identity/entity-alias", canonical_id=at.ann, mount_accessor=at.accessor, name="ann")
    team = "{{identity.entity.aliases." + at.accessor + ".metadata.team}}"
    await at.write("sys/policy/a", policy=rule(f"forge/{team}", "deny"))
    for name, other in (("red", "blue"), ("blue", "red")):
        await at.login("ann", alias_metadata={"team": name})
        await at.core.denials.publish()
        assert not reads(at, f"forge/{name}")
        assert reads(at, f"forge/{other}")


@in_trio
async def test_the_clear_rows_withhold_a_reused_name_until_it_is_inherited():
    at = await started()
    await at.group("ops")
    await at("delete", "identity/group/name/ops")
    await at.group("ops", member_entity_ids=[at.ann])
    await at.entity("kim")
    await at("delete", "identity/entity/name/kim")
    await at.write(f"identity/entity/id/{at.ann}", name="kim")
    own = rule("forge/{{identity.groups.names.ops.name}}") + rule("forge/{{identity.entity.name}}")
    await at.write("sys/policy/a", policy=rule("forge/*", "deny") + own)
    assert not reads(at, "forge/ops")
    assert not reads(at, "forge/kim")
    await at.write("identity/group/name/ops", metadata={"inherits:ops": "true"})
    await at.write("identity/entity/name/kim", metadata={"inherits:kim": "true"})
    assert reads(at, "forge/ops")
    assert reads(at, "forge/kim")


@in_trio
async def test_the_clear_rows_keep_the_account_of_a_rule_and_omit_what_no_deny_needs():
    at = await started()
    await at.write("auth/unix/users/bob", uid=4000, policies="a,c", account="robert")
    await at.write("auth/unix/users/cy", uid=4001, policies="a")
    await at.write("auth/unix/users/dan", uid=4002)
    await at.write("sys/policy/a", policy=rule("forge/*", "deny") + rule("plans*") + rule("kv/plans"))
    assert denials.read(at.store, "user") == {
        "bob": [4000, None, ["a"], ["*"], "robert"],
        "cy": [4001, None, ["a"], ["*"]],
        "root": [0, None, ["root"], ["*"]],
    }
    assert b"plans" not in clear_rows(at)
    await at.login("remote")
    await at.write("sys/policy/a", policy=rule("forge/{{identity.entity.name}}", "deny"))
    assert list(denials.read(at.store, "holder")) == [at.ann]


@in_trio
async def test_a_deny_is_copied_although_another_node_has_published_meanwhile():
    at = await started()
    await at.core.opened().policies.write("a", rule("forge/*", "deny"))
    txn = at.store.txn

    async def overtaken(*arguments):
        at.store.txn = txn
        await txn([], [put(denials.ROWS, b"")])
        return await txn(*arguments)

    at.store.txn = overtaken
    await at.core.denials.publish()
    assert not reads(at, "forge/app")


@in_trio
async def test_large_clear_rows_are_committed_in_parts():
    at = await started()
    rows = {denials.ROWS + b"policy/%d" % number: bytes(limits.MIB // 6) for number in range(4)}
    assert [len(part) for part in at.core.denials._commits(rows)] == [2, 2]
