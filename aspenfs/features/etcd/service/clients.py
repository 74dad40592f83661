"""The server's connections, and their bounds.

With TLS, a connection is *anonymous* until one of its calls has shown a valid token, password or certificate.
Anonymous connections are few, and take turns, so that they cannot use up the memory or the CPU.
"""

import asyncio
from collections.abc import Callable
from ipaddress import ip_address
from typing import Final

from aspenfs.features.access.core.logins.failed_logins import source_of
from aspenfs.features.access.core.request import CallerIdentity

HOST_CONNECTIONS_MAX: Final = 512  # of one other host
_ANONYMOUS_SHARE: Final = 8  # one in so many connections may be anonymous
_TURNS = 4  # a host's anonymous connections get so many turns in `_TURN_S`
_TURN_S = 0.02


class _Host:
    def __init__(self, name: str) -> None:
        self.name = name
        self.count = 0
        self.anonymous: dict[EtcdClient, None] = {}  # the oldest first
        self.turns = asyncio.Semaphore(_TURNS)


class EtcdClient:
    """One connection from the address `remote`, which `disconnect` ends.

    `certificates` is the chain that it has shown in TLS. While it is anonymous, a call holds `attempt` to ask
    the daemon, and `on_turn` is called after each turn. `on_authenticated` is called when that ends.
    """

    def __init__(self, remote: str, host: _Host, disconnect: Callable[[], object]) -> None:
        self.remote = remote
        self.host = host
        self.disconnect = disconnect
        self.certificates: tuple[bytes, ...] = ()
        self.is_new = True  # its first request is still to be served
        self.attempt = asyncio.Lock()
        self.is_anonymous = True
        self.on_turn: Callable[[], None] = lambda: None
        self.on_authenticated: Callable[[], None] = lambda: None

    def mark_authenticated(self) -> None:
        self.is_anonymous = False
        self.host.anonymous.pop(self, None)
        self.on_authenticated()

    async def wait_turn(self) -> None:
        """Delays a handshake or a request of an anonymous connection, if its host makes many."""
        if self.is_anonymous:
            await self.host.turns.acquire()
            asyncio.get_running_loop().call_later(_TURN_S, self.host.turns.release)
            self.on_turn()


class EtcdClients:
    """Admits up to `count_max` connections. Unless `is_checked`, none is anonymous."""

    def __init__(self, count_max: int, *, is_checked: bool) -> None:
        self._count_max = count_max
        self._is_checked = is_checked
        self._hosts: dict[str, _Host] = {}
        self._count = 0

    def admit(self, remote: str, disconnect: Callable[[], object]) -> EtcdClient | None:
        """Counts a new connection, or returns None if there is no room for it.

        If too many are anonymous, it disconnects the oldest of the host that has the most.
        """
        name = source_of(CallerIdentity(name="", remote=remote))
        host = self._hosts.get(name) or _Host(name)
        is_greedy = host.count >= HOST_CONNECTIONS_MAX and not ip_address(remote).is_loopback
        if is_greedy or self._count >= self._count_max:
            return None
        self._hosts[name], client = host, EtcdClient(remote, host, disconnect)
        self._count += 1
        host.count += 1
        if not self._is_checked:
            client.mark_authenticated()
            return client
        groups = [other.anonymous for other in self._hosts.values()]
        if sum(map(len, groups)) >= self._count_max // _ANONYMOUS_SHARE:
            largest = max(groups, key=len)
            del largest[oldest := next(iter(largest))]
            oldest.disconnect()
        host.anonymous[client] = None
        return client

    def remove(self, client: EtcdClient) -> None:
        host = client.host
        host.anonymous.pop(client, None)
        self._count -= 1
        host.count -= 1
        if not host.count:
            del self._hosts[host.name]
