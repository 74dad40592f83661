"""Logins by name and password, and the lockout."""

from functools import partial

import pytest
import trio

from aspenfs import errors
from aspenfs.features.access.core.logins import userpass
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.access.service import login_work
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

FAR = CallerCredentials(remote="192.0.2.1")
USERS, TUNE = "auth/userpass/users", "sys/auth/userpass/tune"


@pytest.fixture
def quick(monkeypatch):
    monkeypatch.setattr(userpass, "MEMORY_KIB", 8)


async def prepared(**user):
    secrets = await Secrets().init()
    await secrets("update", "sys/auth/userpass", {"type": "userpass"})
    await secrets("update", f"{USERS}/Ann", {"password": "right", **user})
    return secrets


async def login(secrets, password="right", name="ann"):
    """The login's `auth`, or None for the one refusal."""
    try:
        return (
            await secrets("update", f"auth/userpass/login/{name}", {"password": password}, caller=FAR)
        ).auth
    except errors.InvalidArgument as error:
        if str(error) != userpass.METHOD.refusal:
            raise
        return None


async def fail(secrets, times):
    for _ in range(times):
        assert not await login(secrets, "wrong")


async def locked(secrets):
    spaces = (await secrets("read", "sys/locked-users")).data["by_namespace"]
    return {one["mount_accessor"]: one["alias_identifiers"] for at in spaces for one in at["mount_accessors"]}


def test_user_logs_in_with_the_current_password_and_renews_while_unchanged(quick):
    async def main():
        secrets = await prepared(policies="web", ttl="1h")
        auth = await login(secrets, name="ANN")
        assert (auth["policies"], auth["lease_duration"]) == (["default", "web"], 3600)
        assert auth["metadata"] == {"username": "ann"}
        assert "argon2" not in str((await secrets("read", f"{USERS}/ann")).data)
        assert (await secrets("list", USERS)).data == {"keys": ["ann"]}

        own = await secrets.token(f'path "{USERS}/ann/password" {{ capabilities = ["update"] }}')
        await secrets("update", f"{USERS}/ann/password", {"password": "new", "policies": "all"}, token=own)
        assert not await login(secrets)
        assert (await login(secrets, "new"))["policies"] == ["default", "web"]

        await secrets("update", "auth/token/renew-self", token=auth["client_token"])
        await secrets("update", f"{USERS}/ann/policies", {"policies": "other"})
        with pytest.raises(errors.InvalidArgument, match="policies have changed"):
            await secrets("update", "auth/token/renew-self", token=auth["client_token"])
        await secrets("update", f"{USERS}/ann", {"bound_cidrs": "10.0.0.0/8"})
        assert not await login(secrets, "new")
        await secrets("delete", f"{USERS}/ann")
        with pytest.raises(errors.AccessDenied, match="deleted"):
            await secrets("update", "auth/token/renew-self", token=auth["client_token"])
        for path, data in ("ann", {}), ("ann/password", {"password": "x"}), ("bo", {"password": "x" * 1025}):
            with pytest.raises(errors.InvalidArgument):
                await secrets("update", f"{USERS}/{path}", data)

    run(main)


def test_each_failure_costs_one_hash_of_the_same_parameters_and_writes_nothing(monkeypatch):
    async def main():
        secrets, seen, real = await prepared(), [], userpass.is_password
        await secrets("update", TUNE, {"user_lockout_config": {"lockout_threshold": 1}})
        assert await login(secrets)
        monkeypatch.setattr(
            userpass, "is_password", lambda *given: seen.append(given[1].split("$")) or real(*given)
        )
        revision = secrets.store.revision
        for password, name in ("right", "nobody" * 999), ("wrong", "ann"), ("right", "ann"):
            assert not await login(secrets, password, name)
        assert [(*parts[:4], *map(len, parts[4:])) for parts in seen] == [
            ("", "argon2id", "v=19", "m=19456,t=2,p=1", 22, 43)
        ] * 3
        assert secrets.store.revision == revision
        assert list((await locked(secrets)).values()) == [["ann"]]

    run(main)


def test_lockout_counts_recent_failures_in_a_row_and_ends_by_itself(quick):
    async def main():
        secrets = await prepared()
        for _ in range(2):
            await fail(secrets, 4)
            assert await login(secrets)
        await fail(secrets, 4)
        secrets.clock.advance_ms(900_000)
        await fail(secrets, 4)
        assert not await locked(secrets)
        await fail(secrets, 1)
        assert not await login(secrets)
        assert await locked(secrets)
        secrets.clock.advance_ms(899_000)
        assert not await login(secrets)
        await secrets("update", TUNE, {"user_lockout_config": {"lockout_disable": True}})
        assert await login(secrets)
        await secrets("update", TUNE, {"user_lockout_config": {"lockout_disable": False}})
        secrets.clock.advance_ms(1000)
        assert await login(secrets)
        with pytest.raises(errors.InvalidArgument, match="only userpass"):
            await secrets("update", "sys/auth/token/tune", {"user_lockout_config": {"lockout_threshold": 1}})

    run(main)


def test_lock_and_unlock_reach_other_nodes(quick):
    async def main():
        one = await prepared()
        other = Secrets(one.store, one.core.entropy)
        await other("update", "sys/unseal", {"key": one.shares[0]})
        await fail(one, 5)
        await SecretsMaintenance(one.core).take_turn()
        assert not await login(other)
        (accessor,) = await locked(other)
        await other("update", f"sys/locked-users/{accessor}/unlock/Ann")
        assert await login(one)
        await fail(one, 5)  # a lock that is not published yet
        await other("update", f"sys/locked-users/{accessor}/unlock/ann")
        assert await login(one)

    run(main)


def test_approle_locks_only_when_tuned():
    async def main():
        secrets = await Secrets().init()
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        await secrets("update", "auth/approle/role/r", {"role_id": "Id"})
        await secrets("update", "auth/approle/role/r/custom-secret-id", {"secret_id": "s", "num_uses": 2})

        async def attempt(secret_id):
            return await secrets("update", "auth/approle/login", {"role_id": "Id", "secret_id": secret_id})

        async def refused(*secret_ids):
            for secret_id in secret_ids:
                with pytest.raises(errors.InvalidArgument, match="invalid role or secret ID"):
                    await attempt(secret_id)

        await refused(*"xxxxxx")
        await attempt("s")
        await secrets("update", "sys/auth/approle/tune", {"user_lockout_config": {"lockout_threshold": "2"}})
        assert (await secrets("read", "sys/auth/approle/tune")).data["user_lockout_threshold"] == 2
        await refused(*"xxs")
        (accessor,) = await locked(secrets)
        await secrets("update", f"sys/locked-users/{accessor}/unlock/Id")
        await attempt("s")

    run(main)


def test_work_beyond_the_queue_is_refused():
    async def main():
        work, results = login_work.LoginWork(), []

        async def one():
            try:
                results.append(await work(lambda: "done"))
            except errors.Overloaded:
                results.append("refused")

        async with trio.open_nursery() as nursery:
            for _ in range(100):
                nursery.start_soon(one)
        assert 0 < results.count("done") - login_work.WAITING_MAX <= login_work.THREADS_MAX
        assert await work(lambda: "again") == "again"

    run(main)


@pytest.mark.parametrize("kind", ["service", "batch"])
def test_a_stream_stays_logged_in_while_its_token_and_its_password_hold(quick, kind):
    async def main():
        secrets = await prepared(ttl="60s", token_type=kind)
        stay, caller = (
            partial(secrets.core.stay_logged_in, remote=FAR.remote),
            FAR._replace(stays_logged_in=True),
        )
        answer = await secrets("update", "auth/userpass/login/ann", {"password": "right"}, caller=caller)
        first, ordinary = answer.auth["client_token"], (await login(secrets))["client_token"]
        assert await stay(first) == (first, pytest.approx(50, abs=1))
        secrets.clock.advance_ms(55_000)
        second, _ = await stay(first)
        with pytest.raises(errors.AccessDenied, match="this token cannot be renewed"):
            await stay(ordinary)
        secrets.clock.advance_ms(55_000)
        with pytest.raises(errors.AccessDenied, match="expired"):
            await stay(first)
        assert (await stay(second))[0] != second
        await secrets("update", f"{USERS}/ann/password", {"password": "new"})
        with pytest.raises(errors.InvalidArgument, match="password has changed"):
            await stay(second)

    run(main)


@pytest.mark.parametrize("by", ["token", "accessor"])
@pytest.mark.parametrize("replacements", [1, 3])
def test_revoking_the_first_token_of_a_stream_revokes_its_successors(quick, by, replacements):
    async def main():
        secrets, caller = await prepared(ttl="60s"), FAR._replace(stays_logged_in=True)
        stay = partial(secrets.core.stay_logged_in, remote=FAR.remote)
        log_in = partial(secrets, "update", "auth/userpass/login/ann", {"password": "right"}, caller=caller)
        first, other = (await log_in()).auth, (await log_in()).auth
        tokens = [first["client_token"], other["client_token"]]
        for _ in range(replacements):
            secrets.clock.advance_ms(55_000)
            tokens = [(await stay(token))[0] for token in tokens]
        path, field = ("revoke", "client_token") if by == "token" else ("revoke-accessor", by)
        await secrets("update", f"auth/token/{path}", {by: first[field]})
        with pytest.raises(errors.AccessDenied):
            await stay(tokens[0])
        assert (await stay(tokens[1]))[0] == tokens[1]

    run(main)
