"""Counts and times the requests of client mounts, the control socket, SSH and etcd's API.

Each of these entrances reports to the daemon's one `Entrances`. `daemon/status/requests.py` shows the result,
together with the requests of FUSE and HTTP.
"""

import errno
from collections.abc import Callable, Hashable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol

from aspenfs.monitoring.histogram import new_timings

# These results count as no failure. As in `fuse/tap.c` they mean success, absent, unsupported or to be
# repeated. ESHUTDOWN is that of a cancellation.
_ROUTINE: Final = 0, errno.ENOENT, errno.ENODATA, errno.EOPNOTSUPP, errno.ESTALE, errno.ESHUTDOWN

# Whether the running HTTP request has become a long poll or a stream.
HTTP_MAY_WAIT: Final[ContextVar[bool]] = ContextVar("http_may_wait", default=False)


class Requester(NamedTuple):
    """A local process, or a host at `address`. `name` is that of a client mount, or of a person over SSH."""

    uid: int | None = None
    pid: int = 0
    address: str = ""
    name: str = ""
    token_name: str = ""


@dataclass(slots=True, eq=False)
class EntranceRequest:
    """One request. Its key is as in `Timings`, and comes from a bounded set.

    Each of `places` is an inode of the mount or a path, and a name below that or b"". They and `size`, the
    bytes of a read or write, are only needed while there is an observer.
    """

    key: tuple[str, str, str]
    requester: Requester
    began_ns: int = 0
    places: tuple[tuple[int | bytes, bytes], ...] = ()
    size: int | None = None
    entry: int = 0  # the inode of the mount that the answer gives for the name
    may_wait: bool = False  # it is a long poll or a stream, so its duration is no load


class Shares(Protocol):
    """The part of `fair_shares.FairShares` that an entrance uses. Trees import this module, and no loop."""

    def note_request(self, caller: Hashable) -> None: ...
    def try_begin(self, caller: Hashable, cost_s: float) -> bool: ...
    def charge(self, caller: Hashable, cost_s: float) -> None: ...
    async def wait(self, caller: Hashable, cost_s: float, *, is_create: bool = False) -> None: ...


class Entrances:
    """`observer` gets each answered request, its result, whether it has failed, and its nanoseconds."""

    def __init__(self, monotonic_ns: Callable[[], int] = lambda: 0, shares: Shares | None = None) -> None:
        """Without a clock it only counts. Without `shares` no busy caller gives way."""
        self.shares = shares
        self._now_ns = monotonic_ns
        self.timings = new_timings()
        self.unanswered: set[EntranceRequest] = set()
        self.observer: Callable[[EntranceRequest, str, bool, int], None] | None = None

    def begin(
        self, key: tuple[str, str, str], requester: Requester, *, lasts: bool = False
    ) -> EntranceRequest:
        """Starts to time a request, for which `end` must follow. One that `lasts` is never late."""
        request = EntranceRequest(key, requester, self._now_ns())
        if not lasts:
            self.unanswered.add(request)
        return request

    def end(self, request: EntranceRequest, outcome: object = None) -> None:
        """Counts a request: as an error if `outcome` is an exception, other than a routine one.

        Call it before the answer is sent, since a short process may end right after that.
        """
        self.unanswered.discard(request)
        code = getattr(outcome, "errno", 0) or errno.EIO if isinstance(outcome, Exception) else 0
        duration_ns = self._now_ns() - request.began_ns
        self.timings[request.key].note(duration_ns, has_failed := code not in _ROUTINE)
        if self.observer is not None:
            self.observer(request, errno.errorcode[code] if code else "ok", has_failed, duration_ns)
