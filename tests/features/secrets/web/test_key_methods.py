"""The methods for the keys of a login check its token, whose policies may come from a cache."""

import base64
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.access.core.router import CallerCredentials
from aspenfs.features.kv.api import KVTree
from aspenfs.features.secrets.web.key_methods import answer
from aspenfs.state_machine.types import put
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import rule
from tests.support.trio_loop import in_trio


@pytest.mark.parametrize("method", ["list", "rollback"])
@in_trio
async def test_a_token_that_has_just_expired_neither_lists_nor_rolls_back(method):
    secrets = await Secrets().init()
    await secrets("update", "sys/policy/keys", {"policy": rule("keys*", "read", "list", "update", "sudo")})
    created = await secrets("update", "auth/token/create", {"policies": ["keys"], "ttl": "1h"})
    tree = KVTree(secrets.store, secrets.clock)
    for value in (b"1", b"2"):
        await secrets.store.txn([], [put(b"k/app/a", value)])
    exchange = SimpleNamespace(
        path="kv/list",
        fields={"key": base64.b64encode(b"app/").decode()},
        credentials=CallerCredentials(created.auth["client_token"]),
        write=AsyncMock(),
        flush=AsyncMock(),
    )
    await answer(secrets.core, tree, exchange)
    secrets.clock.set_wall_ahead_ms(3_601_000)
    exchange.path = f"kv/{method}"
    with pytest.raises(errors.AccessDenied):
        await answer(secrets.core, tree, exchange)
