"""`aspen access` and `aspen audit search` over HTTP: POST /api/v1/access/METHOD and /api/v1/audit/search.

The fields are those of the control methods, and the answer has their `items` and their `result`.
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final

import trio
from starlette.routing import BaseRoute, Route

from aspenfs.features.access.core.decision import Subject
from aspenfs.features.access.core.request import JSON, SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.access.service.audit.paths import RECORDS_PATH
from aspenfs.features.access.service.inquiry import Inquiry, Report, require_auditor
from aspenfs.features.access.service.rights.rpc import POLICY_PATH
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode

_POLICY_PATHS: Final = {"access": POLICY_PATH, "audit": RECORDS_PATH}


def routes(core: AccessCore, reports: Mapping[str, Report]) -> list[BaseRoute]:
    return [
        Route(
            f"{PREFIX}/{name.replace('.', '/')}", TokenApi(core, "POST", partial(_answer, core, name, report))
        )
        for name, report in reports.items()
    ]


async def inquire(
    core: AccessCore,
    who: CallerCredentials,
    method: str,
    params: JSON,
    item: Callable[[Any], Awaitable[None]],
) -> Inquiry:
    """Checks and audits the caller of a report. Raises AccessDenied."""
    path = _POLICY_PATHS[method.partition(".")[0]]

    def allows(known: Authorizer) -> bool:
        require_auditor(known.subject, path)
        return True

    caller = (await core.permit(who, SecretsOperation.READ, path, allows)).subject

    async def rights() -> Subject:
        return caller

    return Inquiry(params, item, caller, rights)


async def _answer(core: AccessCore, method: str, report: Report, exchange: ApiExchange) -> None:
    separator = b""
    writing = trio.Lock()  # several members' records arrive at once

    async def write(item: Any) -> None:
        nonlocal separator
        async with writing:
            await exchange.write(separator + encode(item))
            separator = b","

    inquiry = await inquire(core, exchange.credentials, method, exchange.fields, write)
    await exchange.write(b'{"items":[')
    result = await report(inquiry)
    await exchange.write(b'],"result":%b}\n' % encode(result))
