"""Waiting: the background work for this node's calls of `receive`.

One task announces waiting consumers to the leader (`waitlist.py`), and gives back the leases of calls that
ended without them.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from aspenfs import errors
from aspenfs.events.topics.catalog import Catalog
from aspenfs.events.topics.courier import Courier
from aspenfs.events.topics.waitlist import Waiter, Waitlist
from aspenfs.limits import PROPOSAL_TIMEOUT_MS
from aspenfs.seams import Clock

_RENEW_NS: Final = 150_000_000  # between two announcements of the same waiters
_VALID_NS: Final = 2 * _RENEW_NS  # of an announcement, so also of the last one of a node that fails
_MARGIN_NS: Final = 20_000_000  # a waiter is unlisted so long before its deadline, so its lease is in time
_LATE_NS: Final = 2 * PROPOSAL_TIMEOUT_MS * 1_000_000  # a lease may commit so long after its call has ended


class Waiting:
    def __init__(self, catalog: Catalog, courier: Courier, waitlist: Waitlist, clock: Clock) -> None:
        self._catalog, self._courier, self._waitlist, self._clock = catalog, courier, waitlist, clock
        self._store, self._host = catalog.store, catalog.host
        self._calls = 0
        self._listed: dict[Waiter, int] = {}  # until which time
        self._abandoned: dict[Waiter, int] = {}  # until which time a lease may still appear
        self._changed = self._host.event()
        self._is_running = self._has_withdrawal = False

    @contextmanager
    def call(self) -> Iterator[None]:
        """Keeps the task running during a call of `receive`. The other methods are for use inside it."""
        if not self._is_running:
            self._is_running = True
            self._host.spawn(self._run)
        self._calls += 1
        try:
            yield
        finally:
            self._calls -= 1

    def enlist(self, waiter: Waiter, deadline_ns: int) -> None:
        if waiter not in self._listed and deadline_ns - _MARGIN_NS > self._clock.monotonic_ns():
            self._listed[waiter] = deadline_ns - _MARGIN_NS
            self._changed.set()

    def finish(self, waiter: Waiter, *, is_served: bool) -> None:
        """For a call that returns. The leader unlists a waiter by itself when it is served or expired."""
        if self._listed.pop(waiter, 0) and not is_served:
            self._abandoned[waiter] = self._clock.monotonic_ns() + _LATE_NS

    def abandon(self, waiter: Waiter) -> None:
        """For a call that was cancelled or has failed."""
        self._abandoned[waiter] = self._clock.monotonic_ns() + _LATE_NS
        if self._listed.pop(waiter, 0):
            self._has_withdrawal = True
            self._changed.set()

    async def _run(self) -> None:
        now_ns = self._clock.monotonic_ns
        renew_ns = now_ns() + _RENEW_NS
        try:
            while self._calls or self._abandoned:
                self._changed = self._host.event()
                with suppress(errors.AspenError):  # consumers then request their leases themselves
                    await self._announce()
                if now_ns() >= renew_ns:
                    renew_ns = now_ns() + _RENEW_NS
                    await self._give_back()
                await self._host.wait(self._changed, max(0, renew_ns - now_ns()) / 1e9)
        finally:
            self._is_running = False

    async def _announce(self) -> None:
        if not self._listed and not self._has_withdrawal:
            return
        self._has_withdrawal = False
        now_ns, leader = self._clock.monotonic_ns(), self._host.leader()
        announced = [(waiter, min(until_ns - now_ns, _VALID_NS)) for waiter, until_ns in self._listed.items()]
        if leader == self._store.node_id:
            await self._waitlist.replace(leader, announced)
        elif leader:
            await self._host.announce(leader, announced)

    async def _give_back(self) -> None:
        now_ns, ids = self._clock.monotonic_ns(), {waiter.id for waiter in self._abandoned}
        for topic, group in sorted({(waiter.topic, waiter.group) for waiter in self._abandoned}):
            with suppress(errors.AspenError):  # at worst the lease runs until its timeout
                state, _ = self._catalog.group(topic, group)
                if found := ids.intersection(one.waiter for one in state.pending.values() if one.token):
                    await self._courier.ask("give_back", topic, group, sorted(found))
        self._abandoned = {one: until_ns for one, until_ns in self._abandoned.items() if until_ns > now_ns}
