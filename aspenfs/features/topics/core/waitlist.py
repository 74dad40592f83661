"""The leader's list of waiting consumers, which get their messages in the transaction that publishes them.

The list is in memory and only saves a commit: a consumer that is missing from it requests its messages
itself. The consumers' side is in `long_poll.py`.

A call of `receive` is a *waiter*. Its leases carry its random id, and it finds them in the row of its group,
so a change of leader loses none.

A node that fails can still get leases for 300 ms. They run until their timeout, like those that it held
before. So this list makes only first deliveries, and none if the group allows only one: such a lease never
makes a dead letter.
"""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from aspenfs import errors
from aspenfs.features.topics.core import requests
from aspenfs.features.topics.core.pending_txn import PendingTxn
from aspenfs.seams import Clock

_LEASES_MAX: Final = 16  # attempts in one transaction; each reads a group's pending messages
_SERVED_MAX: Final = 4_096  # far more than are served while one announcement is under way


class WaitingConsumer(NamedTuple):
    """One call of `receive` on a competing group. The messages in flight for it carry its random `id`."""

    id: int
    topic: str
    group: str
    limit: int


class _Entry(NamedTuple):
    waiter: WaitingConsumer
    node: int
    until_ns: int


class Waitlist:
    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._listed: dict[int, _Entry] = {}  # by the waiter's id, the oldest first
        # The ids of the waiters that were served last, since a late announcement may still list one.
        self._served: OrderedDict[int, None] = OrderedDict()

    async def replace(self, node: int, announced: Sequence[Any]) -> None:
        """Replaces the waiting consumers of `node`. Each comes with the nanoseconds that it stays listed."""
        now_ns = self._clock.monotonic_ns()
        new = {}
        for fields, valid_ns in announced:
            waiter = WaitingConsumer(*fields)
            new[waiter.id] = _Entry(waiter, node, now_ns + valid_ns)
        listed = {}
        for key, entry in (self._listed | new).items():  # one that is announced again keeps its place
            has_left = entry.node == node and key not in new
            if not has_left and entry.until_ns > now_ns and key not in self._served:
                listed[key] = entry
        self._listed = listed

    def lease(self, txn: PendingTxn) -> None:
        """Delivers to the consumers of the topics that `txn` publishes to, the longest waiting first."""
        now_ns = self._clock.monotonic_ns()
        attempts = 0
        drained = set()  # the groups that have nothing more to deliver
        for waiter, _, until_ns in self._listed.values():
            group = waiter.topic, waiter.group
            is_waiting = until_ns > now_ns and waiter.id not in txn.served
            if is_waiting and waiter.topic in txn.published and group not in drained:
                with suppress(errors.NotFound, errors.Corrupt):  # the consumer gets the same error itself
                    if not requests.lease_ahead(txn, *group, waiter.limit, waiter.id):
                        drained.add(group)
                attempts += 1
                if attempts == _LEASES_MAX:
                    return

    def remove(self, served: Iterable[int]) -> None:
        """Takes served consumers off the list for good, because a second delivery would reach nobody."""
        for key in served:
            self._listed.pop(key, None)
            self._served[key] = None
            if len(self._served) > _SERVED_MAX:
                self._served.popitem(last=False)
