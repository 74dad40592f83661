"""Limits the rate of failed logins for each source and mount, in this node's memory only.

Many clients can share a source, so there are three limits. A client that repeats stale credentials meets the
first, one that guesses for a role or a user the second, and neither reaches that of the whole source. Only
failures count. Attempts that fail at the same time can exceed a burst; the wait is then that much longer.
"""

import hashlib
import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aspenfs import errors
from aspenfs.access.core.request import JSON, NO_DATA, CallerIdentity
from aspenfs.lru import Lru
from aspenfs.seams import Clock

BURST: Final = 60
INTERVAL_NS: Final = 1_000_000_000  # after which one failure is forgotten
SOURCE_FACTOR: Final = 10  # by which the burst and the rate of a whole source are larger
SOURCES_KEPT: Final = 30_000  # buckets, of which a failure has three
_FAILURES: Final = (errors.InvalidArgument, errors.AccessDenied, errors.NotFound)


class FailedLogins:
    """A leaky bucket for each limit, kept as the time at which it is empty."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._empty_ns: Lru[tuple[object, ...], int] = Lru(SOURCES_KEPT)

    @contextmanager
    def attempt(
        self, mount: str, caller: CallerIdentity, path: str = "", data: JSON = NO_DATA
    ) -> Iterator[None]:
        """Counts a failure of the enclosed login. Raises Overloaded if such logins have failed too often."""
        source = mount, source_of(caller)
        # Only the first of these counts, or varying one that the method ignores would allow more guesses.
        who = path.removeprefix("auth/").partition("/login/")[2] or data.get("role_id") or data.get("role")
        name = *source, _digest(path.lower(), str(who).strip().lower() if who else caller.certificates[:1])
        same = *name, _digest(sorted(data.items()))
        limits: dict[tuple[object, ...], tuple[int, str]] = {
            same: (INTERVAL_NS, "with these credentials"),
            name: (INTERVAL_NS, "for this name from this address"),
            source: (INTERVAL_NS // SOURCE_FACTOR, "from this address"),
        }
        for key, (interval_ns, which) in limits.items():
            if (
                self._empty_ns.get(key) or 0
            ) + interval_ns > self._clock.monotonic_ns() + BURST * INTERVAL_NS:
                raise errors.Overloaded(f"too many failed logins {which}: try again in a minute")
        try:
            yield
        except _FAILURES:
            if self._empty_ns.get(same) is not None:  # a repetition is no guess
                del limits[name]
            for key, (interval_ns, _) in limits.items():
                since_ns = max(self._empty_ns.get(key) or 0, self._clock.monotonic_ns())
                self._empty_ns.keep(key, since_ns + interval_ns)
            raise


def _digest(*parts: object) -> bytes:
    return hashlib.sha256(ascii(parts).encode()).digest()[:8]


def source_of(caller: CallerIdentity) -> str:
    """Returns a caller's uid, its IPv4 address, or the /64 of its IPv6 address, all of which one host has."""
    try:
        address = ipaddress.ip_address(caller.remote.partition("%")[0])
    except ValueError:
        return f"uid {caller.uid}"
    address = getattr(address, "ipv4_mapped", None) or address
    return str(address) if address.version == 4 else address.packed[:8].hex()
