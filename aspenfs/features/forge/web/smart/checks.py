"""The HTTP endpoint for check results: a CI system POSTs one for a commit, and GET lists them."""

import json
from collections.abc import Mapping
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.forge.core.repository import Repository
from aspenfs.features.forge.web.authentication import Visitor
from aspenfs.features.forge.web.smart.exchange import HttpExchange
from aspenfs.limits import HTTP_SMALL_BODY_BYTES
from aspenfs.web.json_body import parse

_FIELDS: Final = ("name", "state", "url", "description")


async def answer(exchange: HttpExchange, visitor: Visitor, repository: Repository) -> None:
    tracker = visitor.service.forge.tracker(repository)
    commit = exchange.request.path_params["commit"]
    result: Mapping[str, Any]
    if exchange.request.scope["method"] == "POST":
        who = visitor.checker(repository)
        fields = _fields(parse(await exchange.read_all(HTTP_SMALL_BODY_BYTES)))
        status = 201
        result = (await tracker.report(commit, who, **fields))._asdict()
    else:
        commit = await tracker.checked_commit(commit)
        status = 200
        result = {"checks": [check._asdict() for check in tracker.checks(commit)]}
    await exchange.begin("application/json", status)
    await exchange.end(json.dumps(result).encode() + b"\n")


def _fields(given: Mapping[str, Any]) -> dict[str, str]:
    for name, value in given.items():
        if name not in _FIELDS:
            raise errors.InvalidArgument(f"unknown field {name[:40]!r}; the fields are {', '.join(_FIELDS)}")
        if not isinstance(value, str | None):
            raise errors.InvalidArgument(f"{name}: must be a string")
    return {name: given.get(name) or "" for name in _FIELDS}
