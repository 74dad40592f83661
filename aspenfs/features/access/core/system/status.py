"""sys/health, sys/leader and sys/seal-status: the status of this node, readable without a token.

Load balancers choose nodes by these answers. Every node that reaches a majority serves all requests, so each
of them reports itself as active.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, NamedTuple

from aspenfs import errors
from aspenfs.features.access.core import fields
from aspenfs.features.access.core.executor import Executor, no_sleep, run_inline
from aspenfs.features.access.core.logins.account_names import (
    AskGroups,
    AskMembers,
    LookUp,
    no_groups,
    no_members,
    no_names,
)
from aspenfs.features.access.core.request import JSON, SecretsResponse
from aspenfs.features.access.core.seal.state import Seal
from aspenfs.seams import Clock

API_VERSION: Final = "1.14.0"  # clients choose the fields that they send by Vault's version
# The field that replaces a status, and Vault's default for it.
_CODES: Final = {"uninitcode": 501, "sealedcode": 503, "haunhealthycode": 474, "activecode": 200}


async def _always() -> bool:
    return True


class NodeDescription(NamedTuple):
    """The facts about this node for the status paths and the built-in engines.

    `has_majority` returns, within a few seconds, whether a read would succeed now. `hosts` returns the
    members' names, and `has_group` whether this host has a group of a name. `sleep` waits for some seconds.
    `in_turn` runs one function at a time off the event loop. `look_up` and `ask_members` find the names of
    uids and gids on this host and on all members, and `uids_with_gid` the users of a primary group.
    `group_members` returns the uid and primary gid of all members of a group, and `ask_groups` a user's
    groups on all members.
    """

    release: str = ""
    cluster_name: str = ""
    cluster_id: str = ""
    has_majority: Callable[[], Awaitable[bool]] = _always
    hosts: Callable[[], Iterable[str]] = lambda: ()
    has_group: Callable[[str], bool] = lambda _: False
    sleep: Callable[[float], Awaitable[None]] = no_sleep
    in_turn: Executor = run_inline
    look_up: LookUp = no_names
    ask_members: AskMembers = no_members
    uids_with_gid: Callable[[int], Iterable[int]] = lambda _: ()
    group_members: Callable[[str], Iterable[tuple[int, int]]] = lambda _: ()
    ask_groups: AskGroups = no_groups


ALONE: Final = NodeDescription()


class SystemStatus:
    def __init__(self, seal: Seal, clock: Clock, node: NodeDescription) -> None:
        self._seal = seal
        self._clock = clock
        self._node = node

    def _about(self) -> JSON:
        """Returns the version fields. As in Vault, the cluster's name and id are included only while
        unsealed.
        """
        node = self._node
        version = {"version": f"{API_VERSION}+aspenfs.{node.release}".rstrip(".")}
        cluster = {"cluster_name": node.cluster_name, "cluster_id": node.cluster_id}
        return version | cluster if self._seal.is_open else version

    def seal(self) -> JSON:
        return {**self._seal.status(), **self._about(), "build_date": ""}  # some clients require it

    async def health(self, data: JSON) -> SecretsResponse:
        codes = {name: fields.integer(data, name, default) for name, default in _CODES.items()}
        for name, code in codes.items():
            if not 200 <= code <= 599:
                raise errors.InvalidArgument(f"{name}: {code} is not a status from 200 to 599")
        is_initialized = self._seal.config is not None
        is_open = self._seal.is_open
        is_cut_off = is_open and not await self._node.has_majority()
        if is_open:
            status = codes["haunhealthycode" if is_cut_off else "activecode"]
        else:
            status = codes["sealedcode" if is_initialized else "uninitcode"]
        return SecretsResponse(
            status=status,
            data={
                "initialized": is_initialized,
                "sealed": not is_open,
                "standby": is_cut_off,
                "performance_standby": False,
                "replication_dr_mode": "disabled",
                "replication_performance_mode": "disabled",
                **({"ha_connection_healthy": not is_cut_off} if is_open else {}),
                "server_time_utc": self._clock.time_ns() // 1_000_000_000,
                **self._about(),
            },
        )

    async def leader(self) -> JSON:
        return {
            "ha_enabled": True,
            "is_self": await self._node.has_majority(),
            "leader_address": "",
            "leader_cluster_address": "",
            "performance_standby": False,
        }
