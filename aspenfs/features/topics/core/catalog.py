"""Reads topics, groups and messages from this node's state, and waits for them to change.

Reads are local; `await store.barrier()` before them makes them current. The returned topics and groups are
shared between callers, and must not be changed.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import islice
from typing import Any, Final

from aspenfs import errors
from aspenfs.features.access.core.revision_cache import RevisionCache
from aspenfs.features.topics.core import model, rows
from aspenfs.features.topics.core.group import ConsumerGroup, withdrawn
from aspenfs.features.topics.core.job_rows import JobRows, StoredValues
from aspenfs.features.topics.core.model import StoredMessage, TopicState
from aspenfs.features.topics.core.ports import TopicHost
from aspenfs.state_machine.store import Store
from aspenfs.state_machine.types import Event
from aspenfs.state_machine.watch import Signal

_LOOK_AGAIN_S: Final = 2.0  # a state transfer replaces the state without calling observers
_DESCRIBED_MAX: Final = 4 * model.TOPICS_MAX  # topics, since those for dead letters count here too

# All consumers of a group wake at one change and read the same two rows.
_topic_of = lru_cache(32)(rows.unpack_topic)
_group_of = lru_cache(16)(rows.unpack_group)


def page(messages: Iterable[StoredMessage], limit: int) -> list[StoredMessage]:
    """Returns the first `limit` messages, or fewer once they exceed the size of a batch."""
    batch = []
    size = 0
    for message in islice(messages, limit):
        batch.append(message)
        size += model.weight(message)
        if size > model.BATCH_BYTES_MAX:
            break
    return batch


class TopicCatalog:
    def __init__(self, store: Store, host: TopicHost) -> None:
        self.store = store
        self.host = host
        self._waiting: dict[bytes, dict[Signal, None]] = {}  # by the key of a row
        # By topic, the result of `describe_groups`.
        self._described: RevisionCache[str, list[dict[str, Any]]] = RevisionCache(store, _DESCRIBED_MAX)
        store.observe(self._wake, (rows.KEYSPACE,))

    def _names(self, prefix: bytes) -> list[str]:
        return [key[len(prefix) :].decode() for key, _ in rows.under(self.store, prefix)]

    def names(self) -> list[str]:
        return self._names(rows.TOPIC)

    def group_names(self, topic: str) -> list[str]:
        return self._names(rows.group_key(self.topic(topic).id))

    def find(self, topic: str) -> TopicState | None:
        row = self.store.get(rows.topic_key(topic))
        return _topic_of(row.value) if row else None

    def topic(self, topic: str) -> TopicState:
        state = self.find(topic)
        if state is None:
            raise rows.no_topic(topic)
        return state

    def group(self, topic: str, group: str) -> tuple[ConsumerGroup, Sequence[rows.MessageSpan]]:
        """Returns a group's state and the range of messages in each of its lanes. Raises NotFound."""
        topic_state, state = self._topic_and_group(topic, group)
        dead = self.find(model.dead_topic(topic, group)) if state.redriven else None
        return state, rows.lanes(topic_state, state, dead)

    def _topic_and_group(self, topic: str, group: str) -> tuple[TopicState, ConsumerGroup]:
        topic_state = self.topic(topic)
        row = self.store.get(rows.group_key(topic_state.id, group))
        if row is None:
            raise rows.no_group(topic, group)
        return topic_state, _group_of(row.value)

    def _groups(self, topic: TopicState) -> Iterator[tuple[str, ConsumerGroup]]:
        prefix = rows.group_key(topic.id)
        for key, row in rows.under(self.store, prefix):
            yield key[len(prefix) :].decode(), _group_of(row.value)

    def gap(self, topic: str, group: str) -> int:
        """Returns how many unacknowledged messages retention has taken from a group since the last report."""
        state, spans = self.group(topic, group)
        if not (missed := state.missed([span.first for span in spans])):
            return 0
        notes = self.store.get(rows.notes_key(rows.group_key(spans[0].topic_id, group)))
        return max(0, missed - rows.unpack_notes(notes.value if notes else None)[0])

    def last_skip_ns(self, topic: str, group: str) -> int:
        """Returns when retention last took unacknowledged messages from a group, or 0 if that is unknown."""
        state, spans = self.group(topic, group)
        row = self.store.get(rows.last_skip_key(rows.group_key(spans[0].topic_id, group)))
        if row is None:
            return 0
        skipped, time_ns = rows.unpack(row.value)
        is_current = skipped == state.skipped  # an older leader raises the counter without this row
        return int(time_ns) if is_current else 0

    def read(self, topic: str, partition: int, offset: int, limit: int = 1) -> list[StoredMessage]:
        """Returns up to `limit` messages of a partition from `offset` on, or from the oldest that remains."""
        spans = rows.spans(self.topic(topic))
        if not 0 <= partition < len(spans):
            raise errors.NotFound(
                f"topic {topic} has no partition {partition}: its partitions are 0 to {len(spans) - 1}"
            )
        return page(rows.messages(self.store, spans[partition], offset), limit)

    def oldest_failure_ms(self, topic: str, group: str) -> int | None:
        """Returns the log time of the earliest first failure among a queue's unfinished jobs, or None."""
        state, spans = self.group(topic, group)
        jobs = JobRows(StoredValues(self.store), spans[0].topic_id, state)
        times = [message.failed_ms for message in state.pending.values() if message.has_failed]
        times += [failed_ms for failed_ms, _ in islice(jobs.by_time(rows.FAILED), 1)]
        return min(times, default=None)

    def size(self, topic: TopicState) -> tuple[int, int]:
        """Returns the number and the bytes of a topic's messages. A queue's include its groups' copies."""
        count = sum(partition.end - partition.first for partition in topic.partitions)
        size = sum(partition.size for partition in topic.partitions)
        if topic.is_queue:
            for _, group in self._groups(topic):
                count += group.copies
                size += group.copied_bytes
        return count, size

    def describe(self, topic: str) -> dict[str, Any]:
        """Returns a topic's settings and size as plain data."""
        state = self.topic(topic)
        count, size = self.size(state)
        return {
            "topic": topic,
            "id": state.id,
            "messages": count,
            "bytes": size,
            **state.settings._asdict(),
            "partitions": [
                {"first": partition.first, "end": partition.end, "bytes": partition.size}
                for partition in state.partitions
            ],
            "groups": self._names(rows.group_key(state.id)),
            "queue": state.is_queue,
        }

    def describe_group(self, topic: str, group: str) -> dict[str, Any]:
        """Returns a group's settings and progress as plain data.

        `lag` counts the messages that are neither acknowledged nor dead letters, including redriven ones.
        Of those, `waiting` are not running, and have been read or were published with a delay. `failing` have
        failed at least once.
        """
        return self._describe_group(topic, group, *self._topic_and_group(topic, group))

    def describe_groups(self, topic: str) -> Sequence[dict[str, Any]]:
        """Returns `describe_group` for each group of a topic.

        One scrape of the metrics needs them all three times, so they are kept until the store changes.
        """
        if (descriptions := self._described.get(topic)) is None:
            topic_state = self.topic(topic)
            descriptions = [
                self._describe_group(topic, name, topic_state, state)
                for name, state in self._groups(topic_state)
            ]
            self._described.keep(topic, descriptions, self.store.revision)
        return descriptions

    def _describe_group(
        self, topic: str, group: str, topic_state: TopicState, state: ConsumerGroup
    ) -> dict[str, Any]:
        dead = self.find(model.dead_topic(topic, group))
        spans = rows.lanes(topic_state, state, dead)
        pending = Counter(lane for lane, _ in state.pending)
        lanes: list[dict[str, Any]] = []
        for index, committed in enumerate(state.committed()):
            lane = state.lanes[index]
            span = spans[index]
            unread = span.end - max(lane.next, span.first)
            owner = state.members[lane.owner].name if lane.owner in state.members else ""
            lag = unread + pending[index] + lane.parked
            lanes.append({"committed": committed, "end": span.end, "lag": lag, "owner": owner})
        leased = sum(bool(message.token) for message in state.pending.values())
        unread_delayed = sum(
            rows.delayed_count(self.store, topic_state, index, lane.next)
            for index, lane in enumerate(state.lanes[:-1])
        )
        failing = state.parked_failing + sum(message.has_failed for message in state.pending.values())
        failing += sum(bool(lane.failures) for lane in state.lanes)  # in a partitioned group

        # The dead letters from `dead_from` on wait for a redrive, except those that are withdrawn.
        dead_from = state.redriven
        dead_withdrawn: list[int] = []
        dead_count = 0
        if dead:
            letters = dead.partitions[0]
            dead_from = max(letters.first, state.redriven)
            row = self.store.get(rows.overdue_key(rows.group_key(spans[0].topic_id, group)))
            overdue = rows.unpack_overdue(row.value if row else None)
            dead_withdrawn = withdrawn(overdue, dead_from, letters.end)
            dead_count = letters.end - dead_from - len(dead_withdrawn)
            next_redriven = max(state.lanes[-1].next, spans[-1].first)
            lanes[-1]["lag"] -= len(withdrawn(overdue, next_redriven, spans[-1].end))
        return {
            "topic": topic,
            "group": group,
            **state.settings._asdict(),
            "lag": sum(lane["lag"] for lane in lanes),
            "leased": leased,
            "dead": dead_count,
            "dead_from": dead_from,
            "dead_withdrawn": dead_withdrawn,
            "redriven": lanes[-1]["lag"],
            "skipped": state.skipped,
            "generation": state.generation,
            "rebalancing": any(lane.owner != lane.target for lane in state.lanes),
            "members": [member.name for member in state.members.values()],
            "partitions": lanes[:-1],
            "queue": state.is_queue,
            "waiting": state.parked + len(state.pending) - leased + unread_delayed,
            "failing": failing,
        }

    def figures(self) -> dict[str, int]:
        total = dict.fromkeys(("count", "messages", "bytes", "groups", "lag", "dead", "skipped"), 0)
        for topic in self.names():
            count, size = self.size(self.topic(topic))
            total["count"] += 1
            total["messages"] += count
            total["bytes"] += size
            for group in self.describe_groups(topic):
                total["groups"] += 1
                for figure in ("lag", "dead", "skipped"):
                    total[figure] += group[figure]
        return total

    async def changed(self, topic: str, timeout_s: float, group: str = "") -> None:
        """Waits until the topic, or the given group of it, changes. It may return earlier, so the caller must
        check again.
        """
        keys = [rows.topic_key(topic)]
        signal = self.host.event()
        if group:
            keys.append(rows.group_key(self.topic(topic).id, group))
        for key in keys:
            self._waiting.setdefault(key, {})[signal] = None
        try:
            await self.host.wait(signal, min(timeout_s, _LOOK_AGAIN_S))
        finally:
            for key in keys:
                del self._waiting[key][signal]
                if not self._waiting[key]:
                    del self._waiting[key]

    def _wake(self, revision: int, events: Sequence[Event], origin: object) -> None:
        if self._waiting:
            for event in events:
                for signal in self._waiting.get(event.key, ()):
                    signal.set()
