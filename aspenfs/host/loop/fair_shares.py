"""Lets a busy caller begin new work only while the event loop is idle, so that light callers go first.

A *caller* is one user in one tree of the mount or of a client mount, or one token of the HTTP API. Each
piece of new work has a cost in seconds, and time pays those costs. A caller whose costs are more than
`_BURST_S` ahead of the time is *busy*. While anybody else uses the daemon, a busy caller's request waits
until the loop is idle, or until time has paid for it. So it never waits for another request to end, and
each caller can always begin as much work as a light one.

The entrances decide which requests begin new work. docs/dev/design/fair-shares.md has the reasons.
"""

import math
import os
from collections.abc import Hashable
from time import monotonic
from typing import Final

import trio

from aspenfs.host.loop import polling
from aspenfs.limits import KIB, MIB, REQUESTS_IN_FLIGHT_MAX

# These costs leave a light caller 500 reads, 25 changes or 10 MiB in a second.
READ_COST_S: Final = 0.002
CHANGE_COST_S: Final = 0.04
BYTE_COST_S: Final = 0.1 / MIB
BULK_BYTES: Final = 32 * KIB  # a write of this size is new work, and a smaller one belongs to its open

WAITING_MAX: Final = REQUESTS_IN_FLIGHT_MAX // 2  # each keeps a worker of the mount, and others need some
_BURST_S: Final = 0.5
_DEBT_S_MAX: Final = 0.1  # work that an idle loop has served counts against its caller for this long
_COMPANY_S: Final = 5.0  # a caller is alone once nobody else has made a request for this long
_ACCOUNTS_SWEPT: Final = 1024  # with fewer accounts, those that are paid are not looked for


def cost_of_open_s(flags: int) -> float:
    return CHANGE_COST_S if flags & (os.O_ACCMODE | os.O_TRUNC) else READ_COST_S


class _Account:
    """The costs of one caller, and its requests that wait."""

    __slots__ = ("create_queue", "paid_at_s", "queue", "waiting_count")

    def __init__(self) -> None:
        self.paid_at_s = -math.inf  # time will have paid all costs by then
        self.queue = trio.Lock()  # its holder is the caller's oldest waiting request
        # The kernel locks a directory during a create. At the end of `queue`, a create would keep everybody
        # out of that directory for seconds.
        self.create_queue = trio.Lock()
        self.waiting_count = 0

    def debt_s(self, now_s: float) -> float:
        """Returns for how long the caller stays busy. That is negative for a light one."""
        return self.paid_at_s - _BURST_S - now_s

    def charge(self, cost_s: float, now_s: float) -> None:
        paid_at_s = max(self.paid_at_s, now_s) + cost_s
        self.paid_at_s = min(paid_at_s, now_s + _BURST_S + _DEBT_S_MAX)


class FairShares:
    """The accounts of one daemon's callers. Nobody waits before `start` or after `stop`."""

    def __init__(self) -> None:
        self._is_started = False
        # Maps a caller to its account, from its first cost until a sweep finds that paid.
        self._accounts: dict[Hashable, _Account] = {}
        self._sweep_at_count = _ACCOUNTS_SWEPT
        self._next_at_idle = trio.Lock()  # the oldest requests of the callers take turns at it
        # Maps each waiting request, the oldest first, to the scope that ends its wait.
        self._waiting: dict[Hashable, trio.CancelScope] = {}
        self._last_caller: Hashable = None
        self._last_seen_s = -math.inf
        self._other_seen_s = -math.inf  # the last request of anybody but `_last_caller` came then

    def start(self) -> None:
        self._is_started = True

    def stop(self) -> None:
        """Ends all waits for good. A daemon that hands over reads no requests, so its loop is never idle."""
        self._is_started = False
        for request in list(self._waiting):
            self.end_wait(request)

    def note_request(self, caller: Hashable) -> None:
        """Notes any request of a caller, which makes the other callers give way if they are busy."""
        if caller != self._last_caller:
            self._last_caller = caller
            self._other_seen_s = self._last_seen_s
        self._last_seen_s = monotonic()

    def is_anybody_waiting(self) -> bool:
        return bool(self._waiting)

    def has_waiting(self, caller: Hashable) -> bool:
        """Whether requests of the caller wait, which its later ones must not overtake."""
        if not self._waiting:
            return False
        account = self._accounts.get(caller)
        return account is not None and account.waiting_count > 0

    def try_begin(self, caller: Hashable, cost_s: float) -> bool:
        """Charges new work and returns True, unless it must give way. Then `wait` or `charge` follows."""
        self.note_request(caller)
        now_s = self._last_seen_s
        account = self._account(caller)
        has_company = now_s - self._other_seen_s < _COMPANY_S
        is_busy = account.waiting_count > 0 or account.debt_s(now_s) > 0
        if self._is_started and has_company and is_busy:
            return False
        account.charge(cost_s, now_s)
        return True

    def charge(self, caller: Hashable, cost_s: float) -> None:
        """Charges work that begins without a wait, even if its caller is busy."""
        self._account(caller).charge(cost_s, monotonic())

    async def wait(
        self, caller: Hashable, cost_s: float, request: Hashable = None, *, is_create: bool = False
    ) -> None:
        """Waits until a busy caller may begin new work, and charges that. `request` is for `end_wait`."""
        if len(self._waiting) >= WAITING_MAX:
            self.end_wait(next(iter(self._waiting)))
        request = object() if request is None else request
        account = self._account(caller)
        queue = account.create_queue if is_create else account.queue
        account.waiting_count += 1
        try:
            with trio.CancelScope() as self._waiting[request]:
                async with queue:
                    await self._wait_for_turn(account)
        finally:
            self._waiting.pop(request, None)
            account.waiting_count -= 1
        account.charge(cost_s, monotonic())

    def end_wait(self, request: Hashable) -> None:
        """Lets a request begin now, if it waits."""
        if (scope := self._waiting.pop(request, None)) is not None:
            scope.cancel()

    async def _wait_for_turn(self, account: _Account) -> None:
        with trio.move_on_after(max(0.0, account.debt_s(monotonic()))):
            async with self._next_at_idle:
                await polling.wait_idle()

    def _account(self, caller: Hashable) -> _Account:
        account = self._accounts.get(caller)
        if account is None:
            if len(self._accounts) >= self._sweep_at_count:
                self._sweep()
            account = self._accounts[caller] = _Account()
        return account

    def _sweep(self) -> None:
        """Drops the accounts that are as good as new, since tokens come and go."""
        now_s = monotonic()
        self._accounts = {
            caller: account
            for caller, account in self._accounts.items()
            if account.waiting_count or account.paid_at_s > now_s
        }
        self._sweep_at_count = max(_ACCOUNTS_SWEPT, 2 * len(self._accounts))
