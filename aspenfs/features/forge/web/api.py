"""The self-service methods and those of the tracker over HTTP: POST /api/v1/GROUP/METHOD, with JSON."""

from base64 import b64encode
from functools import partial
from typing import Any, Final

from starlette.routing import BaseRoute, Route

from aspenfs import errors
from aspenfs.errors import Reason
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode
from aspenfs.features.forge.service import self_service, tracker_rpc
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.requester import Requester
from aspenfs.features.forge.web.authentication import identify
from aspenfs.web.connection import HttpPeer

_METHOD_NAMES: Final = {*self_service.METHODS, *tracker_rpc.METHODS}


def routes(service: ForgeService) -> list[BaseRoute]:
    api = TokenApi(service.secrets, "POST", partial(_answer, service))
    groups = sorted({name.rpartition(".")[0].replace(".", "/") for name in _METHOD_NAMES})
    return [Route(f"{PREFIX}/{group}/{{method}}", api) for group in groups]


async def _answer(service: ForgeService, exchange: ApiExchange) -> None:
    caller = exchange.credentials
    if caller.token is None:
        raise errors.AccessDenied("permission denied: a token is required")
    name = exchange.path.replace("/", ".")
    if name not in _METHOD_NAMES:
        raise errors.NotFound(f"there is no method {exchange.path[:60]!r}").because(Reason.NO_ROUTE)
    requester = (await identify(service, HttpPeer(remote=caller.remote), caller.token)).requester(caller)
    if name in tracker_rpc.METHODS:
        await _stream(exchange, tracker_rpc.METHODS[name], requester)
    else:
        result = await self_service.METHODS[name](requester, exchange.fields)
        await exchange.write(encode({"result": result}) + b"\n")


async def _stream(exchange: ApiExchange, method: tracker_rpc.TrackerMethod, requester: Requester) -> None:
    """Writes a method's items as they come, and then its result."""
    separator = b""

    async def write(item: Any) -> None:
        nonlocal separator
        value = {"base64": b64encode(item).decode()} if isinstance(item, bytes) else item
        await exchange.write(separator + encode(value))
        separator = b","

    await exchange.write(b'{"items":[')
    result = await method(requester, exchange.fields, write)
    await exchange.write(b'],"result":%b}\n' % encode(result))
