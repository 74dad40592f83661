"""The way of a request: sealed or open, who asks, what the policies allow."""

import gc
import weakref

import pytest

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run


def test_nothing_but_the_state_of_the_seal_is_answered_while_sealed() -> None:
    async def main() -> None:
        secrets = await Secrets().init(shares=5, threshold=3)
        await secrets("update", "secret/data/a", {"data": {"x": 1}})
        await secrets("update", "sys/seal")
        for path in (
            "secret/data/a",
            "secret/data/absent",
            "sys/mounts",
            "auth/token/lookup-self",
            "nowhere/x",
        ):
            with pytest.raises(errors.Sealed):
                await secrets("read", path, token=secrets.root_token)
        assert (await secrets("read", "sys/health")).status == 503
        for share in secrets.shares[1:4]:
            assert (await secrets("read", "sys/seal-status")).data["sealed"]  # type: ignore[index]
            await secrets("update", "sys/unseal", {"key": share})
        found = await secrets("read", "secret/data/a", token=secrets.root_token)
        assert found.data is not None
        assert found.data["data"] == {"x": 1}

    run(main)


def test_any_other_three_texts_do_not_unseal() -> None:
    async def main() -> None:
        secrets = await Secrets().init(shares=5, threshold=3)
        await secrets("update", "sys/seal")
        others = (await Secrets().init(shares=5, threshold=3)).shares
        for texts in (others[:3], [*secrets.shares[:2], others[4]], ["G" * 44, "H" * 44, "I" * 44]):
            for text in texts[:2]:
                await secrets("update", "sys/unseal", {"key": text})
            with pytest.raises(errors.AccessDenied, match="do not unseal"):
                await secrets("update", "sys/unseal", {"key": texts[2]})
            assert not secrets.core.seal.is_open

    run(main)


def test_a_token_may_do_what_its_policy_says_and_no_more() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "secret/data/app/db", {"data": {"x": 1}})
        token = await secrets.token(
            'path "secret/data/app/*" { capabilities = ["read", "create"] }\n'
            'path "secret/data/app/hidden" { capabilities = ["deny"] }'
        )
        assert (await secrets("read", "secret/data/app/db", token=token)).data is not None
        await secrets("update", "secret/data/app/new", {"data": {}}, token=token)
        for operation, path in (
            ("update", "secret/data/app/db"),  # it is there: that is no `create`
            ("delete", "secret/data/app/db"),
            ("read", "secret/data/other"),
            ("read", "secret/data/app/hidden"),
            ("list", "secret/metadata/app"),
            ("read", "sys/mounts"),
            ("update", "sys/seal"),
        ):
            with pytest.raises(errors.AccessDenied):
                await secrets(operation, path, {"data": {}}, token=token)

    run(main)


@pytest.mark.parametrize(
    "caller",
    [
        CallerCredentials(),
        CallerCredentials(token="hvs.x"),
        CallerCredentials(token=""),
        CallerCredentials(uid=1000, gid=1000),
    ],
)
def test_who_shows_nothing_that_counts_gets_nothing(caller: CallerCredentials) -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "secret/data/a", {"data": {}})
        with pytest.raises(errors.AccessDenied):
            await secrets("read", "secret/data/a", caller=caller)

    run(main)


def test_a_mount_that_is_made_anew_has_nothing_of_the_former_one() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "sys/mounts/team/kv", {"type": "kv", "options": {"version": "2"}})
        await secrets("update", "team/kv/data/a", {"data": {"x": 1}})
        with pytest.raises(errors.InvalidArgument, match="already in use"):
            await secrets("update", "sys/mounts/team", {"type": "kv"})
        await secrets("delete", "sys/mounts/team/kv")
        with pytest.raises(errors.NotFound):
            await secrets("read", "team/kv/data/a")
        await secrets("update", "sys/mounts/team/kv", {"type": "kv"})
        with pytest.raises(errors.NotFound):
            await secrets("read", "team/kv/data/a")

    run(main)


def test_after_a_rotation_all_rows_are_sealed_anew_and_the_former_term_goes() -> None:
    async def main() -> None:
        from aspenfs.features.access.core.maintenance import SecretsMaintenance

        secrets = await Secrets().init()
        await secrets("update", "secret/data/a", {"data": {"x": 1}})
        await secrets("update", "sys/rotate")
        await secrets("update", "secret/data/b", {"data": {"x": 2}})
        assert list(await secrets.core.seal.terms()) == [1, 2]
        assert await SecretsMaintenance(secrets.core).take_turn()
        assert list(await secrets.core.seal.terms()) == [2]
        for path, x in (("a", 1), ("b", 2)):
            found = await secrets("read", f"secret/data/{path}")
            assert found.data is not None
            assert found.data["data"] == {"x": x}
        assert not await SecretsMaintenance(secrets.core).take_turn()

    run(main)


@pytest.mark.parametrize("path", ["", "secret/../sys/seal", "secret//data/a", "secret/data/a\0", "."])
def test_a_path_that_could_be_read_in_two_ways_is_refused(path: str) -> None:
    async def main() -> None:
        with pytest.raises(errors.InvalidArgument):
            await (await Secrets().init())("read", path)

    run(main)


def test_an_answer_can_be_wrapped_and_fetched_once() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "secret/data/a", {"data": {"x": 1}})
        wrapped = await secrets("read", "secret/data/a", wrap_ttl_s=60)
        assert wrapped.data is None
        assert wrapped.wrap_info is not None
        stranger = CallerCredentials(token=wrapped.wrap_info["token"])
        with pytest.raises(errors.AccessDenied):
            await secrets("read", "secret/data/a", caller=stranger)
        found = await secrets("update", "sys/wrapping/unwrap", caller=stranger)
        assert found.data is not None
        assert found.data["data"] == {"x": 1}
        with pytest.raises(errors.InvalidArgument):
            await secrets("update", "sys/wrapping/unwrap", caller=stranger)

    run(main)


def test_a_program_logs_in_with_a_role_and_gets_its_policies() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "secret/data/a", {"data": {"x": 1}})
        await secrets(
            "update", "sys/policies/acl/app", {"policy": 'path "secret/data/*" { capabilities = ["read"] }'}
        )
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        await secrets("update", "auth/approle/role/app", {"token_policies": "app"})
        role = (await secrets("read", "auth/approle/role/app/role-id")).data
        secret = (await secrets("update", "auth/approle/role/app/secret-id")).data
        assert role is not None
        assert secret is not None
        login = {"role_id": role["role_id"], "secret_id": secret["secret_id"]}
        made = await secrets("update", "auth/approle/login", login, caller=CallerCredentials())
        assert made.auth is not None
        token = made.auth["client_token"]
        assert (await secrets("read", "secret/data/a", token=token)).data is not None
        with pytest.raises(errors.AccessDenied):
            await secrets("delete", "secret/data/a", token=token)
        with pytest.raises(errors.AspenError):
            await secrets(
                "update", "auth/approle/login", {**login, "secret_id": "x"}, caller=CallerCredentials()
            )

    run(main)


def test_sealing_drops_the_engines_with_the_private_keys_that_they_have_parsed() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "pki/root/generate/internal", {"common_name": "Root", "key_type": "ec"})
        _, engine, _ = await secrets.core.opened().route("pki/ca")
        kept = weakref.ref(engine)
        del engine
        await secrets("update", "sys/seal", token=secrets.root_token)
        with pytest.raises(errors.Sealed):
            await secrets("read", "pki/ca")
        gc.collect()
        assert kept() is None

    run(main)


def test_plain_keys_are_written_listed_and_deleted_by_policy() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        token = await secrets.token(
            'path "keys/app/*" { capabilities = ["create", "read", "list", "delete"] }'
        )
        await secrets("update", "keys/app/a", {"value": "x"}, token=token)
        for path in ("keys/app/a", "keys/app/a/", "keys/other"):
            with pytest.raises(errors.AccessDenied):
                await secrets("update", path, {"value": "y"}, token=token)
        row = secrets.store.get(b"k/app/a")
        assert row is not None
        assert row.value == b"x"
        assert (await secrets("list", "keys/app", token=token)).data == {"keys": ["a"]}
        await secrets("delete", "keys/app/a", token=token)
        assert secrets.store.get(b"k/app/a") is None

    run(main)


def test_allowed_parameters_of_two_rules_for_one_path_add_up() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        rule = (
            'path "keys/a" { capabilities = ["create", "update"] allowed_parameters = { value = ["%s"] } }\n'
        )
        token = await secrets.token(rule % "one" + rule % "*.example")
        for value in ("one", "a.example"):
            await secrets("update", "keys/a", {"value": value}, token=token)
        with pytest.raises(errors.AccessDenied):
            await secrets("update", "keys/a", {"value": "a.example.org"}, token=token)

    run(main)


def test_tidy_on_request_removes_expired_tokens_and_secret_ids() -> None:
    async def main() -> None:
        secrets = await Secrets().init()
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        await secrets("update", "auth/approle/role/r", {"secret_id_ttl": "1h"})
        await secrets("update", "auth/approle/role/r/secret-id")
        made = (await secrets("update", "auth/token/create", {"ttl": "1h"})).auth or {}
        secrets.clock.advance_ms(7_200_000)
        for mount in ("token", "approle"):
            assert (await secrets("update", f"auth/{mount}/tidy")).status == 202
        assert made["accessor"] not in ((await secrets("list", "auth/token/accessors")).data or {})["keys"]
        with pytest.raises(errors.NotFound):
            await secrets("list", "auth/approle/role/r/secret-id")

    run(main)


def test_a_lookup_shows_that_a_token_is_an_orphan_and_when_it_was_renewed() -> None:
    async def main() -> None:
        secrets, wanted = await Secrets().init(), {"ttl": "1h", "no_parent": True}
        made = await secrets("update", "auth/token/create", wanted, token=secrets.root_token)
        token = (made.auth or {})["client_token"]
        secrets.clock.advance_ms(60_000)
        await secrets("update", "auth/token/renew-self", token=token)
        shown = (await secrets("read", "auth/token/lookup-self", token=token)).data or {}
        assert (shown["orphan"], shown["last_renewal_time"] - shown["creation_time"]) == (True, 60)

    run(main)
