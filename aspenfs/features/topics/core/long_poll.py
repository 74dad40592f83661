"""The background work for this node's calls of `receive` that wait for messages.

One task announces the waiting consumers to the leader (`waitlist.py`), and requeues messages that were put in
flight for calls that have ended without them.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from aspenfs import errors
from aspenfs.features.topics.core.batching_client import BatchingClient
from aspenfs.features.topics.core.catalog import TopicCatalog
from aspenfs.features.topics.core.waitlist import WaitingConsumer, Waitlist
from aspenfs.limits import PROPOSAL_TIMEOUT_MS
from aspenfs.seams import Clock

_RENEW_NS: Final = 150_000_000  # between two announcements of the same waiters
_VALID_NS: Final = 2 * _RENEW_NS  # of an announcement, so also of the last one of a node that fails
# a consumer is unlisted so long before its deadline, so that its delivery is in time
_MARGIN_NS: Final = 20_000_000
# a delivery may commit so long after its call has ended
_LATE_NS: Final = 2 * PROPOSAL_TIMEOUT_MS * 1_000_000


class LongPolls:
    def __init__(
        self, catalog: TopicCatalog, batching_client: BatchingClient, waitlist: Waitlist, clock: Clock
    ) -> None:
        self._catalog = catalog
        self._batching_client = batching_client
        self._waitlist = waitlist
        self._clock = clock
        self._store = catalog.store
        self._host = catalog.host
        self._calls = 0
        # Maps each consumer that is announced to the leader to the time until which it waits.
        self._listed: dict[WaitingConsumer, int] = {}
        # Maps a consumer whose call has ended unserved to the time until which a delivery may still appear.
        self._abandoned: dict[WaitingConsumer, int] = {}
        self._changed = self._host.event()
        self._is_running = self._has_withdrawal = False

    @contextmanager
    def call(self) -> Iterator[None]:
        """Keeps the background task running during a call of `receive`. The other methods must be used inside
        this context.
        """
        if not self._is_running:
            self._is_running = True
            self._host.spawn(self._run)
        self._calls += 1
        try:
            yield
        finally:
            self._calls -= 1

    def enlist(self, waiter: WaitingConsumer, deadline_ns: int) -> None:
        if waiter not in self._listed and deadline_ns - _MARGIN_NS > self._clock.monotonic_ns():
            self._listed[waiter] = deadline_ns - _MARGIN_NS
            self._changed.set()

    def finish(self, waiter: WaitingConsumer, *, is_served: bool) -> None:
        """Unlists a consumer whose call returns normally.

        The leader is not notified: it unlists a consumer by itself when that is served or its announcement
        expires.
        """
        if self._listed.pop(waiter, 0) and not is_served:
            self._abandoned[waiter] = self._clock.monotonic_ns() + _LATE_NS

    def abandon(self, waiter: WaitingConsumer) -> None:
        """Withdraws a consumer whose call was cancelled or has failed. Messages that are still delivered to
        it will be requeued.
        """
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
                with suppress(errors.AspenError):  # consumers then request their messages themselves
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
        now_ns = self._clock.monotonic_ns()
        leader = self._host.leader()
        announced = [(waiter, min(until_ns - now_ns, _VALID_NS)) for waiter, until_ns in self._listed.items()]
        if leader == self._store.node_id:
            await self._waitlist.replace(leader, announced)
        elif leader:
            await self._host.announce(leader, announced)

    async def _give_back(self) -> None:
        """Requeues the messages that were delivered to abandoned consumers, and prunes `_abandoned`."""
        now_ns = self._clock.monotonic_ns()
        ids = {waiter.id for waiter in self._abandoned}
        for topic, group in sorted({(waiter.topic, waiter.group) for waiter in self._abandoned}):
            with suppress(errors.AspenError):  # at worst the message is in flight until its ack deadline
                state, _ = self._catalog.group(topic, group)
                served = {message.waiter for message in state.pending.values() if message.token}
                if leaseholders := ids & served:
                    await self._batching_client.ask("give_back", topic, group, sorted(leaseholders))
        self._abandoned = {
            waiter: until_ns for waiter, until_ns in self._abandoned.items() if until_ns > now_ns
        }
