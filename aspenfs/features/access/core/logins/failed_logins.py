"""Limits the rate of failed logins for each source and mount, in this node's memory only.

Many clients can share a source, so there are three limits: for the same credentials, for a name, and for the
whole source. A client that repeats stale credentials meets the first, and is refused. One that guesses meets
one of the other two. Its logins cannot be told from valid ones before they are verified, so all of them wait
for a turn, in the order of their arrival: a refusal would leave every turn to the fastest client. No
credential skips the queue, since that would confirm a guess.

Only failures count. Attempts that fail at the same time can exceed a burst; the wait is then longer.
"""

import hashlib
import ipaddress
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from aspenfs import errors
from aspenfs.features.access.core.request import JSON, NO_DATA, CallerIdentity
from aspenfs.limits import HTTP_REQUESTS_MAX
from aspenfs.lru import Lru
from aspenfs.seams import Clock

BURST: Final = 60
INTERVAL_NS: Final = 1_000_000_000  # after which one failure is forgotten
SOURCE_FACTOR: Final = 10  # by which the burst and the rate of a whole source are larger
SOURCES_KEPT: Final = 30_000  # buckets, of which a failure has three
WAIT_NS_MAX: Final = 5 * INTERVAL_NS  # below the timeouts of clients; 5 turns of a name, and 50 of a source
WAITING_MAX: Final = HTTP_REQUESTS_MAX // 4  # logins of all sources, each of which holds a request's slot
_FAILURES: Final = (errors.InvalidArgument, errors.AccessDenied, errors.NotFound)

_Limits = dict[tuple[object, ...], int]  # the interval of each bucket


class FailedLogins:
    """A leaky bucket for each limit, kept as the time at which it is empty."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._waiting = 0
        self._empty_ns: Lru[tuple[object, ...], int] = Lru(SOURCES_KEPT)

    @contextmanager
    def attempt(
        self, mount: str, caller: CallerIdentity, path: str = "", data: JSON = NO_DATA
    ) -> Iterator[float]:
        """Counts a failure of the enclosed login, which must first wait for the seconds that this yields.

        Raises Overloaded if these credentials have failed too often, or too many logins wait.
        """
        # `source`, `name` and `same` are the keys of the three buckets; `same` is that of these credentials.
        source = mount, source_of(caller)
        # Only the first name that is given counts: else varying an ignored field would allow more guesses.
        who = path.removeprefix("auth/").partition("/login/")[2] or data.get("role_id") or data.get("role")
        name = *source, _digest(path.lower(), str(who).strip().lower() if who else caller.certificates[:1])
        same = *name, _digest(sorted(data.items()))
        if self._wait_ns(same, INTERVAL_NS):
            raise errors.Overloaded("too many failed logins with these credentials: try again in a minute")
        limits: _Limits = {name: INTERVAL_NS, source: INTERVAL_NS // SOURCE_FACTOR}
        if self._empty_ns.get(same) is not None:  # a repetition is no guess
            del limits[name]
        wait_ns = max(self._wait_ns(*limit) for limit in limits.items())
        if wait_ns > WAIT_NS_MAX or (wait_ns and self._waiting >= WAITING_MAX):
            raise errors.Overloaded("too many failed logins at once from this address: try again in a minute")
        reserved = limits if wait_ns else {}  # a turn counts as a failure until its login has succeeded
        self._count(reserved)
        if reserved:
            self._waiting += 1
        try:
            yield wait_ns / 1e9
            self._count(reserved, -1)  # the login has succeeded, so its turn was no failure
        except _FAILURES:
            if self._empty_ns.get(same) is not None and not reserved:  # it has failed twice at the same time
                limits.pop(name, None)
            self._count({same: INTERVAL_NS, **({} if reserved else limits)})
            raise
        finally:
            if reserved:
                self._waiting -= 1

    def _wait_ns(self, key: tuple[object, ...], interval_ns: int) -> int:
        """Returns the time until a bucket has room for one more failure."""
        full_ns = self._clock.monotonic_ns() + BURST * INTERVAL_NS
        return max(0, (self._empty_ns.get(key) or 0) + interval_ns - full_ns)

    def _count(self, limits: _Limits, failures: int = 1) -> None:
        for key, interval_ns in limits.items():
            since_ns = max(self._empty_ns.get(key) or 0, self._clock.monotonic_ns())
            self._empty_ns.keep(key, since_ns + interval_ns * failures)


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
