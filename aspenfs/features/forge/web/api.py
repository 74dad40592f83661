"""The self-service methods over HTTP: POST /api/v1/account/METHOD and /api/v1/forge/METHOD, with JSON."""

from functools import partial

from starlette.routing import BaseRoute, Route

from aspenfs import errors
from aspenfs.features.forge.service.context import ForgeService
from aspenfs.features.forge.service.self_service import METHODS
from aspenfs.features.forge.web.authentication import identify
from aspenfs.features.secrets.web.token_api import PREFIX, ApiExchange, TokenApi, encode
from aspenfs.web.connection import HttpPeer


def routes(service: ForgeService) -> list[BaseRoute]:
    api = TokenApi(service.secrets, "POST", partial(_answer, service))
    return [Route(f"{PREFIX}/{group}/{{method}}", api) for group in ("account", "forge")]


async def _answer(service: ForgeService, exchange: ApiExchange) -> None:
    caller = exchange.credentials
    if caller.token is None:
        raise errors.AccessDenied("permission denied: show a token")
    if (method := METHODS.get(exchange.path.replace("/", "."))) is None:
        raise errors.NotFound(f"there is no method {exchange.path[:60]!r}")
    visitor = await identify(service, HttpPeer(remote=caller.remote), caller.token)
    await exchange.write(encode({"result": await method(visitor.requester(caller), exchange.fields)}) + b"\n")
