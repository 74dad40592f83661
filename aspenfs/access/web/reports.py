"""`aspen access` and `aspen audit search` over HTTP: POST /api/v1/access/METHOD and /api/v1/audit/search.

The fields are those of the control methods, and the answer has their `items` and their `result`.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import trio
from starlette.routing import BaseRoute, Route

from aspenfs.access.core.decision import Subject
from aspenfs.access.core.request import SecretsOperation
from aspenfs.access.core.router import AccessCore, Authorizer
from aspenfs.access.service.audit.paths import RECORDS_PATH
from aspenfs.access.service.inquiry import Inquiry, Report, require_auditor
from aspenfs.access.service.rights.rpc import POLICY_PATH
from aspenfs.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode

_POLICY_PATHS: Final = {"access": POLICY_PATH, "audit": RECORDS_PATH}


def routes(core: AccessCore, reports: Mapping[str, Report]) -> list[BaseRoute]:
    return [
        Route(f"{PREFIX}/{name.replace('.', '/')}", TokenApi(core, "POST", partial(_answer, report)))
        for name, report in reports.items()
    ]


async def _answer(report: Report, exchange: ApiExchange) -> None:
    path = _POLICY_PATHS[exchange.path.partition("/")[0]]

    def allows(who: Authorizer) -> bool:
        require_auditor(who.subject, path)
        return True

    caller = (await exchange.permit(SecretsOperation.READ, path, allows)).authorizer.subject
    separator, writing = b"", trio.Lock()  # several members' records arrive at once

    async def rights() -> Subject:
        return caller

    async def write(item: Any) -> None:
        nonlocal separator
        async with writing:
            await exchange.write(separator + encode(item))
            separator = b","

    await exchange.write(b'{"items":[')
    result = await report(Inquiry(exchange.fields, write, caller, rights))
    await exchange.write(b'],"result":%b}\n' % encode(result))
