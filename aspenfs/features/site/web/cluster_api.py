"""POST /api/v1/cluster/show, for `aspen status --login`: what the page /cluster shows to every visitor."""

from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio
from starlette.routing import Route

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer
from aspenfs.features.access.web.token_api import PREFIX, ApiExchange, TokenApi, encode
from aspenfs.features.resources import Resources
from aspenfs.monitoring.conditions import Condition

MAJORITY_S: Final = 3  # sign-in, the cluster's page and this route wait so long for a barrier
_OF_CLUSTER: Final = ("name", "leader", "term", "revision", "upgrade")
_OF_MEMBER: Final = ("name", "role", "state", "since", "cause", "lag", "release", "addresses")


def route(resources: Resources) -> Route:
    core = resources.part(AccessCore)
    return Route(f"{PREFIX}/cluster/show", TokenApi(core, "POST", partial(_answer, resources, core)))


async def shown_conditions(
    core: AccessCore, conditions: Iterable[Condition], caller: Authorizer | None
) -> list[dict[str, object]]:
    """Returns the fields of each condition for a page. `is_report` marks one that its member reports about
    itself, whose texts call that member "this node".
    """
    readable = await _readable(core, conditions, caller)
    return [condition.fields() | {"is_report": bool(condition.node)} for condition in readable]


async def _readable(
    core: AccessCore, conditions: Iterable[Condition], caller: Authorizer | None
) -> list[Condition]:
    """Returns each condition, with its details only if the caller may read its subject."""
    readable = []
    for condition in conditions:
        may_read = condition.subject and caller and await _may_read(core, caller, condition.subject)
        readable.append(condition if may_read else condition.public())
    return readable


async def _may_read(core: AccessCore, caller: Authorizer, subject: str) -> bool:
    top, _, name = subject.partition("/")
    if top == "forge":  # everybody's policy has forge/*, and leaves the rest to the repository's roles
        return await core.may_read_repository(caller, name)
    return caller.may(SecretsOperation.READ, subject)


async def _answer(resources: Resources, core: AccessCore, exchange: ApiExchange) -> None:
    if exchange.fields:
        raise errors.InvalidArgument("this request does not accept any fields")
    # The status is needed most without a quorum. This node's own state then judges the token.
    with trio.move_on_after(MAJORITY_S), suppress(errors.ClusterError):
        await core.store.barrier()
    caller = await core.admit(exchange.credentials, "cluster")
    status = resources.status()
    conditions = await _readable(core, resources.conditions(), caller)
    result = {name: status.get(name) for name in _OF_CLUSTER} | {
        "healthy": not status["problems"],
        "conditions": [condition.fields() for condition in conditions],
        "members": [{name: row.get(name) for name in _OF_MEMBER} for row in status["members"]],
    }
    await exchange.write(encode({"items": [], "result": result}) + b"\n")
