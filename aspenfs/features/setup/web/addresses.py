"""GET /api/v1/addresses, for any valid token. `service/login_addresses.py` describes the answer."""

from starlette.routing import BaseRoute, Route

from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode
from aspenfs.features.setup.service.login_addresses import LoginAddresses


def routes(core: AccessCore, addresses: LoginAddresses) -> list[BaseRoute]:
    async def answer(exchange: ApiExchange) -> None:
        await exchange.permit(SecretsOperation.READ, "sys/addresses", lambda _: True)
        await exchange.write(encode(await addresses.of_members()))

    return [Route(f"{PREFIX}/addresses", TokenApi(core, "GET", answer))]
