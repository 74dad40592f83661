"""The last sign-in and the devices of logins are rows of their own, on which no login depends."""

import pytest

from aspenfs import errors
from aspenfs.features.access.core.logins.sign_ins import device_of
from aspenfs.features.access.core.maintenance import SecretsMaintenance
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import CallerCredentials
from tests.support.secrets.cores import Secrets
from tests.support.secrets.engines import run

PASSWORD = {"password": "a long password"}


@pytest.mark.parametrize(
    ("user_agent", "device"),
    [
        ("Mozilla/5.0 (X11; Linux x86_64; rv:128.0) Gecko/20100101 Firefox/128.0", "Firefox on Linux"),
        ("Mozilla/5.0 (Linux; Android 10; K) Chrome/126.0.0.0 Mobile Safari/537.36", "Chrome on Android"),
        ("Mozilla/5.0 (Windows NT 10.0) Chrome/126.0.0.0 Safari/537.36 Edg/126.0.0.0", "Edge on Windows"),
        ("aspenfs (anns-laptop)", "aspen on anns-laptop"),
        ("aspenfs (\x1b[2J)", "aspenfs"),
        ("curl/8.5.0", "curl"),
        ("x" * 9000, "x" * 40),
        ("", ""),
    ],
    ids=range(8),
)
def test_a_device_has_a_few_plain_words(user_agent, device):
    assert device_of(user_agent) == device


async def with_ann():
    secrets = await Secrets().init()
    await secrets("update", "sys/auth/userpass", {"type": "userpass"})
    await secrets("update", "auth/userpass/users/ann", PASSWORD)
    return secrets


async def log_in(secrets):
    caller = CallerCredentials(user_agent="curl/8")
    return (
        await secrets.core.request(caller, SecretsOperation.UPDATE, "auth/userpass/login/ann", PASSWORD)
    ).auth


def test_a_login_works_if_its_rows_cannot_be_written(monkeypatch):
    async def refuse(changes):
        raise errors.NoSpace("the disk is full")

    async def main():
        secrets = await with_ann()
        await log_in(secrets)  # which makes her entity
        opened = secrets.core.opened()
        monkeypatch.setattr(opened.identities.storage, "commit", refuse)
        auth = await log_in(secrets)
        assert await opened.tokens.rows.find(auth["client_token"])
        assert await opened.logins.sign_ins.devices([auth]) == {}

    run(main)


def test_the_rows_go_with_their_token_and_their_entity():
    async def main():
        secrets = await with_ann()
        ended = await log_in(secrets)
        valid = await log_in(secrets)
        opened = secrets.core.opened()
        sign_ins = opened.logins.sign_ins
        ann = await opened.personal.get(valid["entity_id"])
        await secrets("update", "auth/token/revoke-accessor", {"accessor": ended["accessor"]})
        await SecretsMaintenance(secrets.core).tidy(0)
        assert await sign_ins.devices([ended, valid]) == {valid["accessor"]: "curl"}
        assert await sign_ins.last_ns(ann) > 0
        await secrets("delete", f"identity/entity/id/{ann.id}")
        await SecretsMaintenance(secrets.core).tidy(0)
        assert await sign_ins.last_ns(ann) == 0

    run(main)
