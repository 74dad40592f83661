"""Limits the rate of failed logins for each source and mount, in this node's memory only.

Only failures count, so any number of callers behind one address can log in. Attempts that fail at the same
time can exceed the burst; the source then waits that much longer.
"""

import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aspenfs import errors
from aspenfs.access.core.request import CallerIdentity
from aspenfs.lru import Lru
from aspenfs.seams import Clock

BURST: Final = 60
INTERVAL_NS: Final = 1_000_000_000  # after which one failure is forgotten
SOURCES_KEPT: Final = 10_000
_FAILURES: Final = (errors.InvalidArgument, errors.AccessDenied, errors.NotFound)


class FailedLogins:
    """A leaky bucket for each source, kept as the time at which it is empty."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._empty_ns: Lru[tuple[str, str], int] = Lru(SOURCES_KEPT)

    @contextmanager
    def attempt(self, mount: str, caller: CallerIdentity) -> Iterator[None]:
        """Counts a failure of the enclosed code. Raises Overloaded if the source has failed too often."""
        key = mount, source_of(caller)
        if (self._empty_ns.get(key) or 0) > self._clock.monotonic_ns() + (BURST - 1) * INTERVAL_NS:
            raise errors.Overloaded("too many failed logins from this address: try again in a minute")
        try:
            yield
        except _FAILURES:
            since_ns = max(self._empty_ns.get(key) or 0, self._clock.monotonic_ns())
            self._empty_ns.keep(key, since_ns + INTERVAL_NS)
            raise


def source_of(caller: CallerIdentity) -> str:
    """Returns a caller's uid, its IPv4 address, or the /64 of its IPv6 address, all of which one host has."""
    try:
        address = ipaddress.ip_address(caller.remote.partition("%")[0])
    except ValueError:
        return f"uid {caller.uid}"
    address = getattr(address, "ipv4_mapped", None) or address
    return str(address) if address.version == 4 else address.packed[:8].hex()
