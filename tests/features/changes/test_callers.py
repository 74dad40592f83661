"""The list of changes checks its caller at each entrance, before any history applies the policies."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aspenfs import errors
from aspenfs.control.command import Call
from aspenfs.features.changes.service.listing import ChangeList
from aspenfs.features.changes.web.api import route
from aspenfs.web.connection import HttpPeer
from tests.support.secrets.people import ACCOUNT, Place
from tests.support.trio_loop import in_trio


class EmptyList(ChangeList):
    async def _list(self, caller, params, send, page=None):
        return []


@in_trio
async def test_neither_a_disabled_user_nor_a_token_that_has_just_expired_lists_changes():
    at = await Place().start()
    changes = EmptyList(SimpleNamespace(store=at.store, clock=at.clock, part=lambda _: at.core))
    token = (await at("update", "auth/token/create", {"policies": "a", "ttl": "1h"})).auth["client_token"]

    async def by_socket():
        call = Call({}, b"", ACCOUNT.uid, AsyncMock(), list, 77)
        await changes.commands()["changes.list"].for_users(call)

    async def status_by_http():
        scope = {
            "type": "http",
            "method": "POST",
            "path": "/api/v1/changes/list",
            "query_string": b"",
            "headers": [(b"authorization", f"Bearer {token}".encode())],
            "state": {"client": SimpleNamespace(peer=HttpPeer())},
        }
        receive, send = AsyncMock(return_value={"type": "http.request", "body": b"{}"}), AsyncMock()
        await route(at.core, changes).app(scope, receive, send)
        return send.await_args_list[0].args[0]["status"]

    await by_socket()
    await at.entity("ann", ((await at.read("sys/auth/unix"))["accessor"], "daemon"), disabled=True)
    with pytest.raises(errors.AccessDenied):
        await by_socket()
    assert await status_by_http() == 200
    at.clock.set_wall_ahead_ms(3_601_000)
    assert await status_by_http() == 403
