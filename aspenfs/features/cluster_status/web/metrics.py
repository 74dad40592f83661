"""Serves /api/v1/metrics: this node's `cluster/metrics`, for a token that may read sys/metrics."""

from collections.abc import Callable

from starlette.routing import BaseRoute, Route

from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi
from aspenfs.web.metrics_endpoint import CONTENT_TYPE


def route(text: Callable[[], str], secrets: AccessCore) -> BaseRoute:
    async def answer(exchange: ApiExchange) -> None:
        needed = SecretsOperation.READ, "sys/metrics"
        await exchange.permit(*needed, lambda caller: caller.may(*needed))
        await exchange.write(text().encode(), CONTENT_TYPE)

    return Route(PREFIX + "/metrics", TokenApi(secrets, "GET", answer))
