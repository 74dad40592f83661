"""Opens a node's listeners, and retries those that fail while the node serves everything else.

A listener is named by its mount option. If that option or its TLS files are new, a failure ends the start,
so that a typing error is refused. If the node has mounted with them before, nobody may be watching: the
failure is a problem in the status until a retry succeeds.
"""

import errno
import logging
import socket
from collections.abc import Awaitable, Callable, Collection
from typing import Final

import trio

from aspenfs import errors
from aspenfs.host.loop.ports import Ports
from aspenfs.monitoring import conditions
from aspenfs.monitoring.problem import ClusterProblem

log = logging.getLogger(__name__)

RETRY_S: Final = 2.0
FIRST_ATTEMPT_S: Final = 3.0  # for which a resolver or a certificate's disk may delay the mount
_ADVICE: Final = f"fix that, or change the option with `aspen restart -o`; it is retried every {RETRY_S:g} s"

OpenListener = Callable[[], Awaitable[object]]


def is_own_address(host: str) -> bool:
    """Whether a name or address belongs to this host, which a trial bind(2) shows."""
    try:
        family, _, _, _, address = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family) as probe:
            probe.bind(address)
    except OSError as error:
        return not isinstance(error, socket.gaierror) and error.errno != errno.EADDRNOTAVAIL
    return True


class Listeners:
    def __init__(self, new_options: Collection[str] | None = None, ports: Ports | None = None) -> None:
        """`new_options` names the options that the previous mount did not have so. None: all are new."""
        self._new = new_options
        self.ports = ports or Ports()
        self._failed: dict[tuple[str, OpenListener], str] = {}  # the cause, for each listener that is down

    def is_new(self, option: str) -> bool:
        return self._new is None or any(f"{option}{end}" in self._new for end in ("", "_cert", "_key"))

    async def open(self, option: str, attempt: OpenListener) -> None:
        """Calls `attempt`, which returns once it listens. Raises its error only if the option is new."""
        if self.is_new(option):
            await attempt()
            return
        with trio.move_on_after(FIRST_ATTEMPT_S):
            await self._try(option, attempt)
            return
        self._failed[option, attempt] = f"{option}: opening its address or its files has timed out"

    async def run(self) -> None:
        """Retries the listeners that have failed so far, until all listen."""
        async with trio.open_nursery() as nursery:
            for option, attempt in self._failed:
                nursery.start_soon(self._retry, option, attempt)

    async def _retry(self, option: str, attempt: OpenListener) -> None:
        while (option, attempt) in self._failed:
            await trio.sleep(RETRY_S)
            await self._try(option, attempt)
        log.info("the listener is up now: %s", option)

    async def _try(self, option: str, attempt: OpenListener) -> None:
        try:
            await attempt()
        except (errors.AspenError, OSError) as error:
            if self._failed.get((option, attempt)) != (cause := f"{option}: {error}"):
                log.warning("a listener is down and will be retried: %s", cause)
            self._failed[option, attempt] = cause
        else:
            self._failed.pop((option, attempt), None)

    def problems(self) -> list[ClusterProblem]:
        return [
            conditions.LISTENER_DOWN(f"a listener is down: {cause}", _ADVICE)
            for cause in self._failed.values()
        ]

    def figures(self) -> dict[str, int]:
        return {"listeners_down": len(self._failed)}
