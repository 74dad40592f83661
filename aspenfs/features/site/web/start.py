"""The start page, to which a sign-in leads. Features fill it with panels, as they do the cluster's page.

Each panel examines a bounded number of rows, so that the page is as fast in a large cluster as in a new one.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from aspenfs.features.access.core.identity.index import IdentityIndex
from aspenfs.features.access.core.identity.names import ENTITY
from aspenfs.features.access.core.request import SecretsOperation
from aspenfs.features.access.core.router import AccessCore, Authorizer
from aspenfs.features.site.web.cluster import Panel, caller_of, fill_panels
from aspenfs.features.site.web.cluster_api import shown_conditions
from aspenfs.features.site.web.visit import Visit, WebPage
from aspenfs.monitoring.conditions import Condition

_MEMBERS_ADVISED: Final = 3  # the fewest that survive the loss of one


class StartPage:
    """Answers / for a visitor who has been admitted. Features add to its `panels`."""

    def __init__(
        self,
        secrets: AccessCore,
        status: Callable[[], Mapping[str, Any]],
        conditions: Callable[[], Sequence[Condition]],
    ) -> None:
        self._secrets = secrets
        self._status = status
        self._conditions = conditions
        self.panels: dict[str, Panel] = {}

    async def answer(self, visit: Visit) -> WebPage:
        caller = await caller_of(self._secrets, visit)
        values = await fill_panels(self.panels, visit, caller)
        values["cluster"] = await self._cluster(caller) if caller and _is_administrator(caller) else None
        return WebPage("start.html", values)

    async def _cluster(self, caller: Authorizer) -> dict[str, Any]:
        """Returns the cluster's health, and which of the first steps are done."""
        status = self._status()
        people = IdentityIndex(self._secrets.store).below(ENTITY, limit=2)
        return {
            "name": status["name"],
            "is_healthy": not status["problems"],
            "conditions": await shown_conditions(self._secrets, self._conditions(), caller),
            "members": [member["state"] for member in status["members"]],
            "last_backup_s": status["figures"].get("backup_last_timestamp_seconds"),
            "has_colleague": len(people) > 1,
            "has_enough_members": len(status["members"]) >= _MEMBERS_ADVISED,
        }


def _is_administrator(caller: Authorizer) -> bool:
    """Whether the visitor may see both the people and the cluster's figures, which the page sums up."""
    may_list_people = caller.may(SecretsOperation.LIST, "identity/entity/id/")
    return may_list_people and caller.may(SecretsOperation.READ, "sys/metrics")
