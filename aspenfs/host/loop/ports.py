"""Keeps the TCP ports of the APIs open while a daemon is replaced, so that clients wait in their queues.

The keeper closes what it was left whenever a daemon reports that it is ready. So each daemon leaves its ports
right after that report, and they survive its crash too.
"""

import errno
import os
import socket
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from typing import Any, Final

import trio

PREFIX: Final = "port "  # of the names of the descriptors
_BACKLOG: Final = 0xFFFF  # the kernel lowers it to net.core.somaxconn
_DRAIN_S: Final = 2.0  # for the requests under way, while the mount still serves


class Ports:
    """The listening sockets of one daemon. Each of `drains` stops accepting, and waits for its requests.

    `open` has the addresses of each service, for the status. A service that binds by itself adds its own.
    """

    def __init__(self, inherited: Mapping[str, int] = {}) -> None:
        self._inherited = {name: socket.socket(fileno=number) for name, number in inherited.items()}
        self._own: dict[str, int] = {}  # they stay open for as long as the daemon serves
        self._leave: Callable[[str, int], None] = _forget
        self.drains: list[Callable[[], Awaitable[None]]] = []
        self.open: dict[str, list[str]] = {}

    def bind(
        self, addresses: Iterable[tuple[int, Any]], *, dualstack: bool = False, service: str = "other"
    ) -> list[socket.socket]:
        """Returns a listening socket for each (family, address) that the kernel supports, if possible the
        previous daemon's. The caller closes them. Raises OSError.
        """
        bound = {}
        with ExitStack() as unless_all:
            for family, address in dict.fromkeys(addresses):
                host, port = address[:2]
                name = f"{PREFIX}{port} {host}"
                try:
                    bound[name] = unless_all.enter_context(self._open(name, family, address, dualstack))
                except OSError as error:
                    if error.errno != errno.EAFNOSUPPORT:  # the caller's message has the address already
                        error.strerror = error.strerror and error.strerror.partition(" (while")[0]
                        raise
            unless_all.pop_all()
        if not bound:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        for name, listener in bound.items():
            self._own[name] = listener.fileno()
            self._leave(name, listener.fileno())
            self.open.setdefault(service, []).append(_shown(*listener.getsockname()[:2], dualstack=dualstack))
        return list(bound.values())

    def described(self) -> list[dict[str, str]]:
        """Returns the field `listeners` of the status."""
        return [
            {"service": name, "address": where} for name in sorted(self.open) for where in self.open[name]
        ]

    def _open(self, name: str, family: int, address: Any, dualstack: bool) -> socket.socket:
        inherited = self._inherited.get(name)
        if inherited is not None and inherited.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            return self._inherited.pop(name)
        for other_name, other in self._inherited.items():
            if other_name.startswith(f"{PREFIX}{address[1]} "):  # the option has another host now
                with suppress(OSError):
                    other.shutdown(socket.SHUT_RD)  # frees the port, although the keeper has the socket
        return socket.create_server(address, family=family, backlog=_BACKLOG, dualstack_ipv6=dualstack)

    def keep(self, leave: Callable[[str, int], None]) -> None:
        """Leaves all present and later ports to the keeper, and closes the inherited ones that are unused."""
        while self._inherited:
            _, unused = self._inherited.popitem()
            unused.close()
        self._leave = leave
        for name, descriptor in self._own.items():
            leave(name, descriptor)

    async def hand_over(self) -> None:
        """Finishes the requests under way."""
        with trio.move_on_after(_DRAIN_S):
            async with trio.open_nursery() as nursery:
                for drain in self.drains:
                    nursery.start_soon(drain)


def _shown(host: str, port: int, *, dualstack: bool) -> str:
    return f"*:{port}" if dualstack else f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def _forget(name: str, descriptor: int) -> None:
    """Stands in for a keeper."""
