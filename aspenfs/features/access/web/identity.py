"""`aspen identity` over HTTP: POST /api/v1/identity/METHOD.

The fields are those of the control methods, and the answer has their `items` and their `result`.
"""

from functools import partial

from starlette.routing import BaseRoute, Route

from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.service.revocation import METHODS, call_and_collect
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode


def routes(core: AccessCore) -> list[BaseRoute]:
    async def answer(method: str, exchange: ApiExchange) -> None:
        result, items = await call_and_collect(core, exchange.credentials, method, exchange.fields)
        await exchange.write(encode({"items": items, "result": result}) + b"\n")

    return [
        Route(f"{PREFIX}/{name.replace('.', '/')}", TokenApi(core, "POST", partial(answer, name)))
        for name in METHODS
    ]
