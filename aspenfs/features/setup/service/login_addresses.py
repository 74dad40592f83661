"""Collects the URLs at which the members serve HTTP, so that a login outlasts one of them.

setup.addresses   nil   ->   [URL, ...]
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

import trio

from aspenfs import errors
from aspenfs.access.core.request import JSON
from aspenfs.cluster.peers.addresses import PeerAddress
from aspenfs.features.resources import Resources
from aspenfs.host.loopback import is_loopback

_KIND: Final = "setup.addresses"
_ANSWER_S: Final = 2.0  # a command waits meanwhile
_URLS_MAX: Final = 8  # of one member, which a command tries in turn


class LoginAddresses:
    """`advertised` returns the hosts at which other members reach this one."""

    def __init__(self, resources: Resources, advertised: Callable[[], Sequence[str]]) -> None:
        self._resources = resources
        self._advertised = advertised
        if resources.peers is not None:
            resources.peers.handle(_KIND, lambda sender, body: self.own())

    async def of_members(self) -> JSON:
        """Returns `cluster_id`, and in `members` the URLs by node id: None if a member does not answer."""
        peers = self._resources.peers
        own = self._resources.store.node_id
        found: dict[int, Sequence[str] | None] = {own: await self.own()}

        async def ask(node: int) -> None:
            found[node] = None
            with suppress(errors.AspenError):
                found[node] = await peers.request(node, _KIND, None, timeout_s=_ANSWER_S) if peers else None

        async with trio.open_nursery() as nursery:
            for node in self._resources.view().members.keys() - {own}:
                nursery.start_soon(ask, node)
        return {"cluster_id": self._resources.cluster.rpartition("/")[2], "members": found}

    async def own(self) -> list[str]:
        """Returns a URL for each name that this member may have. Only a caller can find out which works."""
        ports = self._resources.ports
        urls = list[str]()
        for scheme in ("http", "https"):
            for listener in ports.open.get(scheme, ()) if ports else ():
                bound, _, port = listener.replace("[", "").replace("]", "").rpartition(":")
                hosts = [*self._advertised(), *self._resources.certificate_names()]
                urls += (
                    f"{scheme}://{PeerAddress(host, int(port))}"
                    for host in (bound, *hosts)
                    if host not in ("0.0.0.0", "::")
                    and "*" not in host
                    and is_loopback(host) == is_loopback(bound)
                )
        return list(dict.fromkeys(urls))[:_URLS_MAX]
