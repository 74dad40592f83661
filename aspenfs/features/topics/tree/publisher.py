"""Publishes what is written to one file, and recognises a write that is repeated after it has failed.

A failed write may have been committed in whole or in part. Runtimes repeat it unasked: Python flushes its
buffer again at close. So each write borrows a producer, and the file keeps that of a failed write.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from aspenfs.features.topics.core import model
from aspenfs.features.topics.core.api import Topics
from aspenfs.features.topics.core.producers import short_hash


class FailedWrite(NamedTuple):
    producer: bytes
    sequence: int
    message_count: int
    content: bytes  # a hash of the messages


class FilePublisher:
    """The publisher of one open file or draft. Its calls must not overlap."""

    def __init__(self, failed: FailedWrite | None = None) -> None:
        self.failed = failed

    async def publish(
        self,
        topics: Topics,
        topic: str,
        messages: Sequence[model.TopicMessage],
        before_batch: Callable[[], object] = lambda: None,
    ) -> None:
        """Publishes messages. If they begin with those of a call that has just failed, these count once."""
        failed = self.failed
        producer, first = failed[:2] if failed else topics.borrow_producer()
        # Other messages than those of the failed call must not pass for its repetition, so they get later
        # numbers.
        if failed and short_hash(messages[: failed.message_count]) != failed.content:
            first += failed.message_count
        sequence = first
        try:
            for batch in model.batches(messages):
                before_batch()
                await topics.publish(topic, batch, producer, sequence)
                sequence += len(batch)
        except BaseException:
            self.failed = FailedWrite(producer, first, len(messages), short_hash(messages))
            raise
        self.failed = None
        topics.return_producer(producer, sequence)
