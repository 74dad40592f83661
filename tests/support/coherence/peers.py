"""Requests between the hosts of `hosts.py`, in virtual time."""

from collections import Counter
from typing import TYPE_CHECKING, Any

import trio

from aspenfs import errors

if TYPE_CHECKING:
    from tests.support.coherence.hosts import Host


class HostPeers:
    """`PeerRequests` of one host. A host that is `cut` has no links; one that is `paused` answers nothing."""

    def __init__(self, host: Host) -> None:
        self.host, self.handlers = host, dict[str, Any]()
        self.down = set[int]()  # nodes to which only this link is down
        self.sent = Counter[str]()  # by kind

    def handle(self, kind: str, handler: Any) -> None:
        self.handlers[kind] = handler

    def _others(self) -> dict[int, Host]:
        up = [] if self.host.store.cut else [host for host in self.host.hosts.hosts if not host.store.cut]
        return {host.store.node_id: host for host in up if host is not self.host}

    def connected(self) -> set[int]:
        return self._others().keys() - self.down

    async def request(self, to: int, kind: str, body: Any, *, timeout_s: float) -> Any:
        self.sent[kind] += 1
        if to in self.connected():
            other = self._others()[to]
            with trio.move_on_after(timeout_s):
                await trio.sleep(timeout_s * 2 if other.store.paused else 0.0005)
                answer = await other.peers.handlers[kind](self.host.store.node_id, body)
                await trio.sleep(0.0005)
                return answer
        raise errors.PeerUnreachable(f"node {to} does not answer")
