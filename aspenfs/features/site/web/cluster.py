"""The page /cluster. Anybody who is signed in sees members and conditions; each panel needs its own right.

The page is needed most during an outage, so a panel that fails or hangs leaves the others in place.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import trio

from aspenfs import errors
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer, CallerCredentials
from aspenfs.features.resources import Resources
from aspenfs.features.site.web.cluster_api import shown_conditions
from aspenfs.features.site.web.visit import Visit, WebPage, no_page
from aspenfs.monitoring.conditions import Condition

PANEL_S: Final = 5  # longer than a panel waits for a silent member
_READ: Final = SecretsOperation.READ

# Returns values for the page's template, or None if the caller lacks the right.
Panel = Callable[[Visit, Authorizer], Awaitable[Mapping[str, Any] | None]]


class ClusterPage:
    """Answers /cluster. Features add to its `panels`."""

    def __init__(
        self,
        secrets: AccessCore,
        status: Callable[[], Mapping[str, Any]],
        conditions: Callable[[], Sequence[Condition]],
        admit: Callable[[Visit], Awaitable[None]],
    ) -> None:
        self._secrets = secrets
        self._status = status
        self._conditions = conditions
        self._admit = admit
        self.panels: dict[str, Panel] = {}

    async def answer(self, visit: Visit) -> WebPage:
        if visit.path != b"cluster":
            raise no_page()
        await self._admit(visit)
        caller = await caller_of(self._secrets, visit)
        panels = await fill_panels(self.panels, visit, caller)
        shown = await shown_conditions(self._secrets, self._conditions(), caller)
        return WebPage("cluster.html", {"status": self._status(), "conditions": shown, **panels})


async def caller_of(secrets: AccessCore, visit: Visit) -> Authorizer | None:
    """Returns the rights of a visitor who has been admitted, or None if that was the token's last use."""
    with suppress(errors.AccessDenied):
        return await secrets.authorizer(CallerCredentials(visit.token, remote=visit.peer.remote))
    return None


async def fill_panels(panels: Mapping[str, Panel], visit: Visit, caller: Authorizer | None) -> dict[str, Any]:
    """Returns the values of each panel or None by its name, and in `failures` their errors."""
    values: dict[str, Any] = dict.fromkeys(panels)
    failures = {}

    async def fill(name: str, caller: Authorizer) -> None:
        try:
            with trio.fail_after(PANEL_S):
                values[name] = await panels[name](visit, caller)
        except (errors.AspenError, trio.TooSlowError) as error:
            failures[name] = str(error) or f"there was no answer within {PANEL_S} seconds"

    if caller is not None:
        async with trio.open_nursery() as nursery:
            for name in panels:
                nursery.start_soon(fill, name, caller)
    return values | {"failures": failures}


async def figures(resources: Resources, visit: Visit, caller: Authorizer) -> Mapping[str, Any] | None:
    """Returns the panel with seals, disks, the last backup and the plots. It needs the right to metrics."""
    if not caller.may(_READ, "sys/metrics") or resources.member_figures is None:
        return None
    await caller.check(_READ, "sys/metrics")  # for its audit record
    return {"members": await resources.member_figures(), "minutes": resources.last_hour()}
