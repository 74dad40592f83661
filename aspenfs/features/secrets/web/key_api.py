"""The route POST /api/v1/kv/METHOD. Its methods are in `key_methods.py`."""

from starlette.routing import Route

from aspenfs.access.core.router import AccessCore
from aspenfs.access.web.token_api import PREFIX, ApiExchange, TokenApi
from aspenfs.features.kv.api import KVTree


def route(core: AccessCore, tree: KVTree) -> Route:
    async def answer(exchange: ApiExchange) -> None:
        from aspenfs.features.secrets.web import key_methods  # the pages are loaded for their first visitor

        await key_methods.answer(core, tree, exchange)

    return Route(f"{PREFIX}/kv/{{method}}", TokenApi(core, "POST", answer))
