"""`identity.revoke` beside requests that are under way."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.access.core.router import CallerCredentials
from aspenfs.access.service.revocation import identity_commands
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run
from tests.support.secrets.people import rule

PASSWORD = "auth/userpass/users/ann/password"


async def revoke(secrets, name):
    async def item(_):
        pass

    call = SimpleNamespace(uid=0, gid=0, pid=None, params={"name": name}, item=item)
    return await identity_commands(secrets.core)["identity.revoke"].handler(call)


def test_a_stolen_token_that_is_setting_the_password_does_not_keep_it():
    async def main():
        is_slow, hashed = False, trio.Event()

        async def login_work(work):
            nonlocal is_slow
            if is_slow:
                is_slow = False
                await hashed.wait()
            return work()

        secrets = await Secrets(login_work=login_work).init()

        async def log_in(password):
            path, data = "auth/userpass/login/ann", {"password": password}
            return (await secrets("update", path, data, caller=CallerCredentials())).auth["client_token"]

        async def set_password(token):
            with pytest.raises(errors.Conflict, match="revoked"):
                await secrets("update", PASSWORD, {"password": "thief"}, token=token)

        await secrets("update", "sys/auth/userpass", {"type": "userpass"})
        await secrets("update", "sys/policy/own", {"policy": rule(PASSWORD, "update")})
        await secrets("update", "auth/userpass/users/ann", {"password": "old", "policies": "own"})
        stolen, is_slow = await log_in("old"), True
        async with trio.open_nursery() as nursery:
            nursery.start_soon(set_password, stolen)
            await trio.testing.wait_all_tasks_blocked()
            assert not (await revoke(secrets, "ann"))["failed"]
            hashed.set()
        for password in ("old", "thief"):
            with pytest.raises(errors.InvalidArgument, match="invalid username"):
                await log_in(password)
        await secrets("update", PASSWORD, {"password": "new"})
        assert await log_in("new")

    run(main)


def test_an_unknown_number_and_the_name_of_the_root_tokens_are_refused():
    async def main():
        secrets = await Secrets().init()
        with pytest.raises(errors.NotFound, match="nobody is called"):
            await revoke(secrets, "987654")
        with pytest.raises(errors.InvalidArgument, match="accessors"):
            await revoke(secrets, "token:root")

    run(main)


@pytest.mark.parametrize(("uses", "kind"), [(0, "service"), (1, "service"), (0, "batch")])
def test_the_secret_ids_that_somebody_has_made_end_with_their_tokens_and_those_of_others_stay(uses, kind):
    async def main():
        secrets, made, tokens = await Secrets().init(), {}, {}
        await secrets("update", "sys/auth/userpass", {"type": "userpass"})
        await secrets("update", "sys/auth/approle", {"type": "approle"})
        role = {"role_id": "ci", "secret_id_num_uses": uses, "token_type": kind}
        await secrets("update", "auth/approle/role/ci", role)
        await secrets("update", "sys/policy/make", {"policy": rule("auth/approle/role/ci/*", "update")})

        async def log_in(path, **data):
            return (await secrets("update", path, data, caller=CallerCredentials())).auth["client_token"]

        for name in ("ann", "bob"):
            await secrets("update", f"auth/userpass/users/{name}", {"password": "p", "policies": "make"})
            token = await log_in(f"auth/userpass/login/{name}", password="p")
            made[name] = (await secrets("update", "auth/approle/role/ci/secret-id", {}, token=token)).data
            tokens[name] = await log_in("auth/approle/login", role_id="ci", secret_id=made[name]["secret_id"])
        answer = await revoke(secrets, "ann")
        with pytest.raises(errors.InvalidArgument, match="invalid role or secret ID"):
            await log_in("auth/approle/login", role_id="ci", secret_id=made["ann"]["secret_id"])
        assert uses or await log_in("auth/approle/login", role_id="ci", secret_id=made["bob"]["secret_id"])
        with pytest.raises(errors.AccessDenied, match="revoked"):
            await secrets("read", "auth/token/lookup-self", token=tokens["ann"])
        assert await secrets("read", "auth/token/lookup-self", token=tokens["bob"])
        assert "`aspen identity revoke approle:ROLE`" in str(answer["left"])
        assert not answer["failed"]

    run(main)
