"""POST /api/v1/changes/list, by which `aspen changes` works after `aspen login`."""

from functools import partial
from typing import Any

from starlette.routing import Route

from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode
from aspenfs.features.changes.service.listing import ChangeList


def route(core: AccessCore, changes: ChangeList) -> Route:
    return Route(f"{PREFIX}/changes/list", TokenApi(core, "POST", partial(_answer, core, changes)))


async def _answer(core: AccessCore, changes: ChangeList, exchange: ApiExchange) -> None:
    separator = b""

    async def write(item: Any) -> None:
        nonlocal separator
        await exchange.write(separator + encode(item))
        separator = b","

    await core.store.barrier()
    who = await core.authorizer(exchange.credentials)  # first, since the admission may take its last use
    await core.admit(exchange.credentials, "changes")
    await exchange.write(b'{"items":[')
    result = await changes.for_token(who, exchange.fields, write)
    await exchange.write(b'],"result":%b}\n' % encode(result))
