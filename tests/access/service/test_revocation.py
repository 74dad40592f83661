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
