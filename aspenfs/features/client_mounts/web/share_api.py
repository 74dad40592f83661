"""`aspen share` over HTTP: POST /api/v1/share/METHOD, with the fields of `service/shares.py`."""

from functools import partial

from starlette.routing import Route

from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode
from aspenfs.features.client_mounts.service import shares
from aspenfs.features.client_mounts.service.member.server import ClientServer


def routes(server: ClientServer) -> list[Route]:
    core = server.resources.part(AccessCore)

    async def answer(method: str, exchange: ApiExchange) -> None:
        result = await shares.call(server, exchange.credentials, method, exchange.fields)
        await exchange.write(encode({"result": result}))

    return [
        Route(f"{PREFIX}/{method.replace('.', '/')}", TokenApi(core, "POST", partial(answer, method)))
        for method in shares.METHODS
    ]
