"""The methods for the keys of a login check its token and its policies, which may come from a cache."""

import base64
import json
from functools import partial
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.features.access.core.router import CallerCredentials
from aspenfs.features.kv.api import KVTree
from aspenfs.features.secrets.web.key_methods import answer
from aspenfs.state_machine.types import delete, put
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import rule
from tests.support.trio_loop import in_trio

ROWS = b"k/app/a", b"k/app/b"
ALL = "create", "read", "update", "delete", "list", "sudo"


class Login:
    """A token for an hour, and the keys app/a and app/b, which have held 1 and now hold 2."""

    async def start(self, *capabilities):
        self.secrets = secrets = await Secrets().init()
        await self.allow(*capabilities)
        created = await secrets("update", "auth/token/create", {"policies": ["keys"], "ttl": "1h"})
        self.credentials = CallerCredentials(created.auth["client_token"])
        self.tree = KVTree(store=secrets.store, clock=secrets.clock)
        await secrets.store.txn([], [put(row, b"1") for row in ROWS])
        self.first_revision = secrets.store.revision
        await secrets.store.txn([], [put(row, b"2") for row in ROWS])
        self.flush = AsyncMock()  # a rollback awaits it after each write
        return self

    async def allow(self, *capabilities):
        await self.secrets("update", "sys/policy/keys", {"policy": rule("keys*", *capabilities)})

    async def call(self, method, key, **fields):
        exchange = SimpleNamespace(
            path=f"kv/{method}",
            fields={"key": base64.b64encode(key).decode(), **fields},
            credentials=self.credentials,
            write=AsyncMock(),
            flush=self.flush,
        )
        await answer(self.secrets.core, self.tree, exchange)
        return json.loads(b"".join(call.args[0] for call in exchange.write.await_args_list))

    def values(self):
        return [self.secrets.store.get(row).value for row in ROWS]


@pytest.mark.parametrize("method", ["list", "rollback"])
@in_trio
async def test_a_token_that_has_just_expired_neither_lists_nor_rolls_back(method):
    login = await Login().start(*ALL)
    await login.call("list", b"app/")
    login.secrets.clock.set_wall_ahead_ms(3_601_000)
    with pytest.raises(errors.AccessDenied):
        await login.call(method, b"app/")


@in_trio
async def test_a_rollback_writes_no_further_key_once_its_caller_may_not_read_them():
    login = await Login().start(*ALL)
    login.flush = partial(login.allow, "update", "list", "sudo")
    await login.call("rollback", b"app/", revision=login.first_revision)
    assert login.values() == [b"1", b"2"]


@pytest.mark.parametrize(
    ("missing", "method", "key"),
    [
        (["read"], "put", b"app/a"),
        (["read"], "delete", b"app/a"),
        (["read"], "rollback", b"app/absent"),
        (ALL, "list", b"app/"),
    ],
)
@in_trio
async def test_a_method_is_denied_without_its_capability(missing, method, key):
    login = await Login().start(*([name for name in ALL if name not in missing] or ["deny"]))
    with pytest.raises(errors.AccessDenied):
        await login.call(method, key, **({"value": ""} if method == "put" else {}))
    assert login.values() == [b"2", b"2"]


@pytest.mark.parametrize("dry_run", [False, True])
@pytest.mark.parametrize("missing", ["update", "delete"])
@in_trio
async def test_a_rollback_needs_the_capability_of_each_change(missing, dry_run):
    login = await Login().start(*(name for name in ALL if name != missing))
    created = (await login.secrets.store.txn([], [put(b"k/app/new", b"1")])).revision
    key, undone = (b"app/new", created) if missing == "delete" else (b"app/a", login.first_revision + 1)
    items = (await login.call("rollback", key, first=undone, last=undone, dry_run=dry_run))["items"]
    assert {item["action"] for item in items} == {"failed"}
    assert login.values() == [b"2", b"2"]
    assert login.secrets.store.get(b"k/app/new")


@in_trio
async def test_an_earlier_value_needs_sudo_under_a_rule_with_conditions():
    login = await Login().start(*ALL)
    policy = 'path "keys*" { capabilities = ["read", "update", "list"] denied_parameters = { "x" = [] } }'
    await login.secrets("update", "sys/policy/keys", {"policy": policy})
    assert (await login.call("get", b"app/a"))["items"]
    with pytest.raises(errors.AccessDenied, match=r"requires sudo on keys/app/a$"):
        await login.call("get", b"app/a", revision=login.first_revision)
    await login.secrets.store.txn([], [delete(b"k/app/a")])
    with pytest.raises(errors.AccessDenied, match=r"requires sudo on keys/app/a$"):
        await login.call("rollback", b"app/a")
