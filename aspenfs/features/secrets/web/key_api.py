"""The route POST /api/v1/kv/METHOD. Its methods are in `key_methods.py`."""

from starlette.routing import Route

from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi
from aspenfs.features.kv.api import KVTree
lazy from aspenfs.features.secrets.web import key_methods


def route(core: AccessCore, tree: KVTree) -> Route:
    async def answer(exchange: ApiExchange) -> None:
        await key_methods.answer(core, tree, exchange)

    return Route(f"{PREFIX}/kv/{{method}}", TokenApi(core, "POST", answer))
