"""Tokens: who is let in, for how long and how often, and what a revocation takes with it."""

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.request import CallerIdentity, SecretsResponse
from aspenfs.features.access.core.tokens.tokens import Tokens
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import ask, bench, run
from tests.support.secrets.storages import Slow, Stops
from tests.support.secrets.tokens import subject
from tests.support.state_machine.subject import FakeClock
from tests.support.trio_loop import in_trio


def test_a_token_lets_its_owner_in_and_nothing_else_does() -> None:
    async def main() -> None:
        at = subject()
        shown = await at.make(policies=["app"], meta={"team": "a"})
        caller = await at.tokens.authenticate(shown)
        assert (caller.policies, caller.metadata) == (("app", "default"), {"team": "a"})
        assert shown not in repr(caller)
        for wrong in (
            "",
            " ",
            shown[:-1],
            shown + "0",
            shown.upper(),
            caller.token,
            "hvs.",
            "x" * 10_000,
            "\0",
        ):
            assert not await at.works(wrong), wrong

    run(main)


@pytest.mark.parametrize("paste", [" {}", "{}\n", "\t{}\r\n", '"{}"', "\ufeff{}", "\xa0{} "])
def test_a_token_pasted_with_white_space_is_found(paste: str) -> None:
    async def main() -> None:
        at = subject()
        shown = await at.make()
        assert await at.works(paste.format(shown))
        assert (await at.ask(shown, "update", "lookup", token=paste.format(shown))).data is not None

    run(main)


def test_the_store_has_neither_tokens_nor_what_they_may_do_in_clear() -> None:
    async def main() -> None:
        at = subject()
        shown = await at.make(policies=["canary"], id="my-own-canary-token")
        other = await at.make()
        rows = b"".join(key + record.value for key, record in at.store.range(b"", b""))
        for text in (shown, other, other.removeprefix("hvs."), "canary"):
            assert text.encode() not in rows

    run(main)


def test_a_token_ends_with_its_ttl_at_once_and_is_removed_later() -> None:
    async def main() -> None:
        at = subject()
        auth = await at.auth(ttl="1m")
        at.advance_s(59)
        assert await at.works(auth["client_token"])
        at.advance_s(1)
        assert not await at.works(auth["client_token"])
        at.advance_s(2)
        await at.tidy()
        assert at.ended == [auth["accessor"]]
        assert at.place.storage.names() == ["key"]

    run(main)


def test_a_renewal_starts_the_ttl_anew_but_not_beyond_the_greatest_one() -> None:
    async def main() -> None:
        at = subject()
        shown = await at.make(ttl="1m", explicit_max_ttl="100s")
        at.advance_s(50)
        auth = (await at.ask(shown, "update", "renew-self")).auth
        assert auth is not None
        assert auth["lease_duration"] == 50
        at.advance_s(49)
        assert await at.works(shown)
        at.advance_s(1)
        assert not await at.works(shown)

    run(main)


def test_a_periodic_token_lives_as_long_as_it_is_renewed() -> None:
    async def main() -> None:
        at = subject()
        shown = await at.make(period="1h")
        for _ in range(2000):
            at.advance_s(3000)
            await at.ask(shown, "update", "renew-self", increment="900h")
        at.advance_s(3600)
        assert not await at.works(shown)

    run(main)


def test_what_was_renewed_is_not_removed_with_what_has_expired() -> None:
    async def main() -> None:
        at = subject()
        kept, gone = await at.make(ttl=60), await at.make(ttl=60)
        at.advance_s(30)
        await at.ask(kept, "update", "renew-self")
        at.advance_s(40)
        await at.tidy()
        assert (await at.works(kept), await at.works(gone)) == (True, False)

    run(main)


def test_some_tokens_are_not_renewable() -> None:
    async def main() -> None:
        at = subject()
        for shown in (await at.make(renewable=False, ttl=60), await at.make(policies=["root"])):
            with pytest.raises(errors.InvalidArgument, match="not renewable"):
                await at.ask(shown, "update", "renew-self")

    run(main)


def test_uses_are_counted_exactly_on_two_nodes_at_once() -> None:
    async def main() -> None:
        at = subject()
        shown = await at.make(num_uses=7)
        nodes = [Tokens(Slow(at.place.storage), at.clock, at.place.entropy) for _ in range(2)]
        let_in = []

        async def enter(node: Tokens) -> None:
            with suppress(errors.AccessDenied):
                let_in.append(await node.authenticate(shown))

        async with trio.open_nursery() as nursery:
            for number in range(20):
                nursery.start_soon(enter, nodes[number % 2])
        assert len(let_in) == 7
        assert not await at.works(shown)

    run(main)


def test_a_tokens_last_use_may_look_at_itself_and_is_then_gone() -> None:
    async def main() -> None:
        at = subject()
        shown = await at.make(num_uses=1)
        answer = await at.ask(shown, "read", "lookup-self")
        assert answer.data is not None
        assert answer.data["num_uses"] == -1
        assert not await at.works(shown)
        at.advance_s(100)
        await at.tidy()
        assert at.place.storage.names() == ["key"]

    run(main)


def test_a_revocation_takes_all_descendants_and_nobody_else() -> None:
    async def main() -> None:
        at = subject()
        top = await at.make(policies=["a"])
        family = [top]
        for parent in range(6):  # a tree: two children each
            for _ in range(2):
                family.append(await at.make(await at.tokens.authenticate(family[parent])))
        orphan = await at.make(await at.tokens.authenticate(top), "create-orphan")
        stranger = await at.make()
        await at.ask(top, "update", "revoke-self")
        assert [await at.works(shown) for shown in family] == [False] * 13
        assert await at.works(orphan)
        assert await at.works(stranger)
        assert len(set(at.ended)) == 13
        assert at.place.storage.names("child/") == []

    run(main)


def test_many_tokens_are_revoked_and_removed_at_once() -> None:
    async def main() -> None:
        at = subject()
        top = await at.make(policies=["a"])
        parent = await at.tokens.authenticate(top)
        children = [await at.make(parent) for _ in range(300)]
        others = [await at.make(ttl=60) for _ in range(300)]
        await at.ask(top, "update", "revoke-self")
        assert not any([await at.works(child) for child in children])
        assert all([await at.works(other) for other in others])
        at.advance_s(70)
        await at.tidy()
        assert len(set(at.ended)) == 601
        assert at.place.storage.names() == ["key"]

    run(main)


def test_a_revocation_that_is_interrupted_anywhere_is_brought_to_its_end() -> None:
    async def interrupt(after: int) -> bool:
        """Whether it was."""
        at = subject()
        family = [await at.make()]
        for _ in range(3):
            family.append(await at.make(await at.tokens.authenticate(family[-1])))
        accessors = {(await at.tokens.authenticate(shown)).token for shown in family}
        stopping = Tokens(Stops(at.place.storage, after), at.clock, at.place.entropy)
        try:
            await ask(stopping, "update", "revoke", {"token": family[0]})
        except errors.NoQuorum:
            assert await at.works(family[0]) is (after == 0)
        else:
            return False
        await at.tidy()
        if after:
            assert [await at.works(shown) for shown in family] == [False] * 4
            assert set(at.ended) == accessors
            assert at.place.storage.names() == ["key"]
        return True

    async def main() -> None:
        after = 0
        while await interrupt(after):
            after += 1
        assert after > 4

    run(main)


def test_leases_that_could_not_be_ended_are_asked_for_again() -> None:
    async def main() -> None:
        at = subject()

        async def stop(accessors: Sequence[str]) -> None:
            raise errors.NoQuorum

        auth = await at.auth()
        breaks = Tokens(at.place.storage, at.clock, at.place.entropy, ended=stop)
        with pytest.raises(errors.NoQuorum):
            await ask(breaks, "update", "revoke", {"token": auth["client_token"]})
        await at.tidy()
        assert at.ended == [auth["accessor"]]
        assert at.place.storage.names() == ["key"]

    run(main)


def test_a_child_of_a_token_that_is_gone_is_refused_before_it_is_removed() -> None:
    async def main() -> None:
        at = subject()
        top = await at.make()
        child = await at.make(await at.tokens.authenticate(top))
        [row] = at.place.storage.names("child/")
        await at.place.storage.commit({f"id/{row.rstrip('/')}": None})  # as in the middle of a revocation
        assert not await at.works(child)

    run(main)


def test_revoke_orphan_leaves_the_children() -> None:
    async def main() -> None:
        at = subject()
        top = await at.make()
        child = await at.make(await at.tokens.authenticate(top))
        await ask(at.tokens, "update", "revoke-orphan", {"token": top})
        assert not await at.works(top)
        answer = await at.ask(child, "read", "lookup-self")
        assert answer.data is not None
        assert answer.data["orphan"] is True

    run(main)


def test_who_has_no_sudo_gives_only_what_he_has() -> None:
    async def main() -> None:
        at = subject()
        caller = await at.tokens.authenticate(await at.make(policies=["a", "b"]))
        assert (await at.auth(caller))["policies"] == ["a", "b", "default"]
        assert (await at.auth(caller, policies="A"))["policies"] == ["a", "default"]
        assert (await at.auth(caller, policies=["a"], no_default_policy=True))["policies"] == ["a"]
        for refused in (
            {"policies": ["c"]},
            {"policies": ["root"]},
            {"no_parent": True},
            {"period": "1h"},
            {"id": "mine"},
            {"entity_alias": "ann"},
        ):
            for path in ("create", "create-orphan"):
                with pytest.raises(errors.InvalidArgument):
                    await at.make(caller, path, **refused)

    run(main)


def test_sudo_gives_any_policy_but_root() -> None:
    async def main() -> None:
        at = subject()

        async def sudo(caller: CallerIdentity, path: str) -> bool:
            return True

        tokens = Tokens(at.place.storage, at.clock, at.place.entropy, sudo=sudo)
        admin = CallerIdentity(name="uid 7", policies=("admin",), uid=7)
        answer = await ask(tokens, "update", "create", {"policies": ["c"]}, admin)
        assert answer.auth is not None
        assert answer.auth["policies"] == ["c", "default"]
        for policy in ("root", "response-wrapping"):
            with pytest.raises(errors.InvalidArgument):
                await ask(tokens, "update", "create", {"policies": [policy]}, admin)

    run(main)


def test_a_token_with_few_uses_makes_no_others() -> None:
    async def main() -> None:
        at = subject()
        caller = await at.tokens.authenticate(await at.make(num_uses=3))
        with pytest.raises(errors.InvalidArgument, match="restricted use token"):
            await at.make(caller)

    run(main)


def test_an_expiring_root_token_makes_none_without_end() -> None:
    async def main() -> None:
        at = subject()
        caller = await at.tokens.authenticate(await at.make(ttl="1h"))
        with pytest.raises(errors.InvalidArgument, match="expiring root"):
            await at.make(caller)
        assert (await at.auth(caller, ttl="2h"))["lease_duration"] == 7200

    run(main)


def test_no_login_makes_a_root_token() -> None:
    async def main() -> None:
        with pytest.raises(errors.InvalidArgument, match="cannot create root tokens"):
            await subject().tokens.login(
                SecretsResponse(auth={"policies": ["a", "Root"]}), "auth/approle/login"
            )

    run(main)


def test_an_entity_is_inherited_and_never_chosen() -> None:
    async def main() -> None:
        at = subject()
        ann = CallerIdentity(name="uid 1000", policies=("default",), entity="ann", uid=1000)
        own = await at.tokens.authenticate(await at.make(ann, meta={"entity": "root"}))
        assert own.entity == "ann"
        assert (await at.tokens.authenticate(await at.make(own))).entity == "ann"
        assert (await at.tokens.authenticate(await at.make(own, "create-orphan"))).entity == ""

    run(main)


def test_a_role_says_what_its_tokens_get() -> None:
    async def main() -> None:
        at = subject()
        role = {
            "allowed_policies": "ci",
            "allowed_policies_glob": ["team-*"],
            "disallowed_policies_glob": "*-admin",
            "orphan": "true",
            "period": "30m",
            "token_bound_cidrs": ["10.1.2.3/8"],
            "path_suffix": "v1",
            "allowed_entity_aliases": "bot-*",
            "token_num_uses": 9,
        }
        await ask(at.tokens, "update", "roles/build", role)
        shown = (await ask(at.tokens, "read", "roles/build")).data
        assert shown is not None
        assert (shown["token_period"], shown["period"], shown["token_bound_cidrs"]) == (
            1800,
            1800,
            ["10.0.0.0/8"],
        )
        assert (await ask(at.tokens, "list", "roles")).data == {"keys": ["build"]}

        caller = await at.tokens.authenticate(await at.make(policies=["nothing"]))
        auth = await at.auth(caller, "create/build", policies=["team-a"], entity_alias="bot-7", num_uses=12)
        assert (auth["policies"], auth["orphan"], auth["lease_duration"]) == (
            ["default", "team-a"],
            True,
            1800,
        )
        assert (auth["entity_id"], auth["num_uses"]) == ("bot-7", 9)
        assert (await at.auth(caller, "create/build"))["policies"] == ["ci", "default"]
        for refused in ({"policies": "nothing"}, {"policies": "team-admin"}, {"entity_alias": "ann"}):
            with pytest.raises(errors.InvalidArgument):
                await at.make(caller, "create/build", **refused)
        with pytest.raises(errors.AccessDenied):
            await at.tokens.authenticate(auth["client_token"], "192.168.0.1")
        assert (await at.tokens.authenticate(auth["client_token"], "10.9.9.9")).remote == "10.9.9.9"
        await ask(at.tokens, "delete", "roles/build")
        with pytest.raises(errors.InvalidArgument, match="unknown role build"):
            await at.make(caller, "create/build")

    run(main)


def test_a_batch_token_lets_its_owner_in_and_writes_nothing() -> None:
    async def main() -> None:
        at = subject()
        top = await at.make(policies=["a"])
        caller = await at.tokens.authenticate(top)
        await at.make(caller, type="batch")  # the first one makes the key
        before = at.store.revision
        auth = await at.auth(caller, type="batch", ttl="1h", meta={"a": "b"})
        shown = auth["client_token"]
        assert (auth["token_type"], auth["accessor"], auth["renewable"]) == ("batch", "", False)
        entered = await at.tokens.authenticate(f"{shown}\n")
        assert (entered.policies, entered.metadata) == (("a", "default"), {"a": "b"})
        assert (await at.ask(shown, "read", "lookup-self")).data["type"] == "batch"  # type: ignore[index]
        assert at.store.revision == before
        assert shown not in repr(entered)

        middle = len(shown) // 2
        other = "A" if shown[middle] != "A" else "B"
        for wrong in ("hvb.", "hvb.AAAA", shown[:-4], shown[:middle] + other + shown[middle + 1 :], "hvb.é"):
            assert not await at.works(wrong)
        for path in ("renew-self", "revoke-self", "create"):
            with pytest.raises(errors.InvalidArgument, match="batch tokens cannot"):
                await at.ask(shown, "update", path)
        at.advance_s(3600)
        assert not await at.works(shown)

    run(main)


def test_a_batch_token_ends_with_its_parent() -> None:
    async def main() -> None:
        at = subject()
        top = await at.make(policies=["a"], ttl=60)
        shown = await at.make(await at.tokens.authenticate(top), type="batch")
        orphan = await at.make(await at.tokens.authenticate(top), "create-orphan", type="batch")
        assert await at.works(shown)
        await at.ask(top, "update", "revoke-self")
        assert (await at.works(shown), await at.works(orphan)) == (False, True)

    run(main)


def test_batch_tokens_are_never_roots_or_limited() -> None:
    async def main() -> None:
        at = subject()
        for refused in ({"policies": "root"}, {"num_uses": 1}, {"period": 1}, {"explicit_max_ttl": 1}, {}):
            with pytest.raises(errors.InvalidArgument, match="batch tokens cannot"):
                await at.make(type="batch", **{"policies": "a"} | refused if refused else {})
        await ask(at.tokens, "update", "roles/b", {"token_type": "batch", "allowed_policies": "a"})
        assert (await at.make(None, "create/b", type="service")).startswith("hvb.")

    run(main)


def test_answers_have_the_fields_and_errors_that_vaults_clients_expect() -> None:
    async def main() -> None:
        at = subject()
        auth = await at.auth(ttl="1h", display_name="Ann's", policies="b,a")
        shown, accessor = auth["client_token"], auth["accessor"]
        assert auth["token_type"] == "service"
        looked = [
            (await at.ask(shown, "read", "lookup-self")).data,
            (await ask(at.tokens, "update", "lookup", {"token": shown})).data,
        ]
        assert looked[0] == looked[1]
        assert looked[0] is not None
        assert looked[0]["id"] == shown
        assert looked[0]["display_name"] == "token-Ann-s"
        assert (looked[0]["ttl"], looked[0]["creation_ttl"], looked[0]["renewable"]) == (3600, 3600, True)
        assert looked[0]["expire_time"] == "2023-11-14T23:13:20Z"
        by_accessor = (await ask(at.tokens, "update", "lookup-accessor", {"accessor": accessor})).data
        assert by_accessor == {**looked[0], "id": ""}
        assert accessor in (await ask(at.tokens, "list", "accessors")).data["keys"]  # type: ignore[index]

        await ask(at.tokens, "update", "revoke-accessor", {"accessor": accessor})
        with pytest.raises(errors.AccessDenied, match="bad token"):
            await ask(at.tokens, "update", "lookup", {"token": shown})
        for path in ("lookup-accessor", "renew-accessor"):
            with pytest.raises(errors.InvalidArgument, match="invalid accessor"):
                await ask(at.tokens, "update", path, {"accessor": accessor})
        assert (await ask(at.tokens, "update", "revoke-accessor", {"accessor": accessor})).warnings
        await ask(at.tokens, "update", "revoke", {"token": shown})

    run(main)


@pytest.mark.parametrize(
    "data",
    [
        {"ttl": "soon"}, {"ttl": -1}, {"num_uses": -1}, {"num_uses": "x"}, {"meta": "x"},
        {"meta": {"a": [1]}},
        {"meta": {"a": "x" * 10_000}}, {"policies": {"a": 1}}, {"type": "x"}, {"id": "a.b"}, {"id": 7.5},
        {"ttl": 5, "lease": 6}, {"type": "batch", "id": "mine", "policies": ["a"]},
        {"renewable": "perhaps"}, {"meta": {str(number): "" for number in range(1000)}},
    ],
)  # fmt: skip
def test_what_cannot_be_read_is_refused_and_changes_nothing(data: dict[str, Any]) -> None:
    async def main() -> None:
        at = subject()
        with pytest.raises(errors.InvalidArgument):
            await at.make(**data)
        assert at.place.storage.names("id/") == []

    run(main)


def test_a_ttl_is_answered_as_it_was_asked_for_while_time_goes_on() -> None:
    class Ticking(FakeClock):
        def time_ns(self) -> int:
            self.advance_ms(7)
            return super().time_ns()

    async def main() -> None:
        place = bench()
        tokens = Tokens(place.storage, Ticking(), place.entropy)
        for data, expected in (({"ttl": "1h"}, 3600), ({}, 2_764_800), ({"period": 60}, 60)):
            made = (await ask(tokens, "update", "create", {"policies": "a", **data})).auth
            assert made is not None
            assert made["lease_duration"] == expected
            renewed = (await ask(tokens, "update", "renew", {"token": made["client_token"]})).auth
            assert renewed is not None
            assert renewed["lease_duration"] in (expected, 2_764_799)

    run(main)


def test_a_chosen_id_is_given_once() -> None:
    async def main() -> None:
        at = subject()
        assert await at.make(id="mine") == "mine"
        with pytest.raises(errors.InvalidArgument, match="duplicate ID"):
            await at.make(id="mine")

    run(main)


@in_trio
async def test_a_role_that_only_forbids_policies_passes_on_those_of_the_parent() -> None:
    secrets = await Secrets().init()
    await secrets("update", "auth/token/roles/r", {"disallowed_policies": ["root"]})
    parent = await secrets.token('path "auth/token/create/r" { capabilities = ["update"] }')
    own = (await secrets("update", "auth/token/lookup", {"token": parent})).data or {}
    made = (await secrets("update", "auth/token/create/r", token=parent)).auth or {}
    assert set(made["policies"]) == {"default", *own["policies"]}
    with pytest.raises(errors.InvalidArgument, match="disallowed"):
        await secrets("update", "auth/token/create/r", token=secrets.root_token)
