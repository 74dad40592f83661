"""The leader's periodic work on topics: retention, expiry of deadlines and sessions, dead letters, parking.

A deadline takes effect by a transaction, so all nodes agree on it, and waiting consumers wake by the change.
A topic is read again only when one of its rows has changed or its next deadline has come.

Any member also has the finished jobs of queues removed early, while its own disk is short of space.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.topics.core import queue_retention, retention, rows
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.group import NEVER
from aspenfs.features.topics.core.job_rows import StoredValues
from aspenfs.state_machine.types import Event

_TURN_S: Final = 0.2
_IDLE_S: Final = 2.0  # between turns in a cluster that never had a topic
# While a deadline is ahead, log time is written this often. A restart goes on from the written time.
_STAMP_MS: Final = 60_000
_SPACE_TURNS: Final = 10  # turns between two looks at the free space


class TopicMaintenance:
    def __init__(
        self,
        topics: Topics,
        failed: Callable[[errors.AspenError], object],
        is_short_of_space: Callable[[], bool] = lambda: False,
    ) -> None:
        """Starts observing the rows of topics.

        `failed` is called with the error of a request, which is retried in the next round.
        """
        self._topics = topics
        self._store = topics.store
        self._report = failed
        self._is_short_of_space = is_short_of_space
        self._turns_until_space_check = 0
        self._may_park = False  # as it was when `_due_ms` was computed
        self._has_failed = False
        # By topic, the log time at which it must be read again. None while this node does not lead.
        self._due_ms: dict[str, int] | None = None
        self._names: dict[bytes, str] = {}  # of topics, by the prefix of their groups' keys
        self._first_row = topics.host.event()
        self._store.observe(self._note, (rows.KEYSPACE,))

    def _failed(self, error: errors.AspenError) -> None:
        self._has_failed = True
        self._report(error)

    def _note(self, revision: int, events: Sequence[Event], origin: object) -> None:
        self._first_row.set()
        if self._due_ms is None:
            return
        for key, _, _ in events:
            if key.startswith(rows.TOPIC):
                self._due_ms[key[len(rows.TOPIC) :].decode()] = 0
            elif name := self._names.get(key[: len(rows.GROUP) + 8]):
                self._due_ms[name] = 0

    async def run(self, succeeded: Callable[[], object] = lambda: None) -> None:
        """Runs until cancelled, and calls `succeeded` after each round without a failure."""
        host = self._topics.host
        while True:
            self._has_failed = False
            try:
                if self._store.get(rows.CLOCK) is None:
                    self._first_row = host.event()
                    await host.wait(self._first_row, _IDLE_S)
                elif await self.turn():
                    continue
                if not self._has_failed:
                    succeeded()
            except errors.AspenError as error:
                self._failed(error)
            await host.wait(host.event(), _TURN_S)

    async def turn(self) -> bool:
        """Sends the requests that are due. Returns whether more may be due at once."""
        topics = self._topics
        store = self._store
        leads = topics.host.leader() == store.node_id
        topics.sequencer.time.tick(has_leader=bool(topics.host.leader()))
        now_ms = topics.sequencer.time.now_ms(leads=leads)
        requests = self._urgent_trims(now_ms)
        if leads:
            requests += self._due_requests(now_ms)
        else:
            self._due_ms = None
            self._names.clear()
        more = False
        for request in requests:
            try:
                more |= bool(await topics.batching_client.ask(*request))
            except (errors.NotFound, errors.Corrupt, errors.NoSpace) as error:
                self._failed(error)
        return more

    def _urgent_trims(self, now_ms: int) -> list[tuple[Any, ...]]:
        """Returns the requests that remove the finished jobs of queues early, if space is short."""
        if self._turns_until_space_check:
            self._turns_until_space_check -= 1
            return []
        trims: list[tuple[Any, ...]] = []
        for name in self._topics.names() if self._is_short_of_space() else ():
            with suppress(errors.Corrupt):
                if self._topics.topic(name).is_queue and not self._queue_due_ms(name, now_ms, is_urgent=True):
                    trims.append(("trim_queue", name, True))
        if not trims:
            self._turns_until_space_check = _SPACE_TURNS
        return trims

    def _queue_due_ms(self, name: str, now_ms: int, *, is_urgent: bool) -> int:
        topics = self._topics
        groups = [topics.group(name, group)[0] for group in topics.group_names(name)]
        values = StoredValues(self._store)
        return queue_retention.removal(values, topics.topic(name), groups, now_ms, is_urgent=is_urgent).due_ms

    def _due_requests(self, now_ms: int) -> list[tuple[Any, ...]]:
        """Returns the requests that are due, and notes when each topic that it has read is due again."""
        store = self._store
        may_park = self._topics.sequencer.may_park()
        # This node has just become the leader; or the level has risen, or the disk has room again.
        if self._due_ms is None or may_park != self._may_park:
            self._may_park = may_park
            self._due_ms = dict.fromkeys(self._topics.names(), 0)
        due: list[tuple[Any, ...]] = [("trim", key) for key, _ in rows.under(store, rows.DELETED)]
        due += [("discard_jobs", key) for key, _ in rows.under(store, rows.DISCARDED)]
        due_topics = [name for name, due_ms in self._due_ms.items() if due_ms <= now_ms]
        for name in due_topics:
            del self._due_ms[name]
            with suppress(errors.NotFound, errors.Corrupt):  # deleted; or damaged, and the others go on
                maintenance = list(self._scheduled_requests(name, now_ms))
                self._due_ms[name] = min(due_ms for due_ms, _ in maintenance)
                due += [request for due_ms, request in maintenance if due_ms <= now_ms]
        if len(self._names) > len(self._due_ms):
            self._names = {prefix: name for prefix, name in self._names.items() if name in self._due_ms}
        sweep_ms = retention.sweep_due_ms(store)
        has_deadline = min([sweep_ms, *self._due_ms.values()]) < NEVER
        if has_deadline:  # a sweep, like any request, writes the log time
            sweep_ms = min(sweep_ms, self._topics.sequencer.time.written_ms() + _STAMP_MS)
        if sweep_ms <= now_ms or retention.has_old_producers(store, now_ms):
            due.append(("sweep",))
        return due

    def _scheduled_requests(self, name: str, now_ms: int) -> Iterator[tuple[int, tuple[Any, ...]]]:
        """Yields the maintenance requests for a topic, each as (log time at which it is due, request)."""
        topic = self._topics.topic(name)
        self._names[rows.group_key(topic.id)] = name
        if topic.is_queue:
            yield self._queue_due_ms(name, now_ms, is_urgent=False), ("trim_queue", name, False)
        else:
            yield retention.trim_due_ms(self._store, topic), ("trim", rows.topic_key(name))
        for group in self._topics.group_names(name):
            state, lanes = self._topics.group(name, group)
            must_park = self._may_park and state.to_park()
            yield 0 if must_park else state.due_ms([lane.first for lane in lanes]), ("tend", name, group)
