"""The requests that remove expired messages, unused uploads, and the rows of inactive producers.

Each request removes a bounded part, and returns whether it stopped at that bound. `maintenance.py` sends
them.
"""

from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from typing import Final

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.group import NEVER
from aspenfs.features.topics.core.model import Partition, StoredMessage, TopicSettings, TopicState, weight
from aspenfs.features.topics.core.pending_txn import PendingTxn
from aspenfs.limits import MIB
from aspenfs.state_machine.keys import pack_u64
from aspenfs.state_machine.types import RowReader

_REMOVED_MAX: Final = 2_000  # messages or rows, by one request
_REMOVED_BYTES_MAX: Final = 2 * MIB  # by `weight`, which also bounds the uploads among them
_SWEEP_OPS_MAX: Final = 100  # of a transaction's operations; the largest upload takes 66


def _expiry_ms(settings: TopicSettings, partition: Partition, oldest: StoredMessage) -> int:
    """Returns the log time at which a partition's oldest message must go, or 0 if it is over a limit."""
    count = partition.end - partition.first
    has_too_many = 0 < settings.max_messages < count
    is_too_large = 0 < settings.max_bytes < partition.size and count > 1  # the newest message always stays
    if has_too_many or is_too_large:
        return 0
    return oldest.log_ms + settings.max_age_ms if settings.max_age_ms else NEVER


def trim_due_ms(state: RowReader, topic: TopicState) -> int:
    settings = topic.settings
    due_ms = NEVER
    if settings.max_age_ms or settings.max_messages or settings.max_bytes:
        for partition, span in zip(topic.partitions, rows.spans(topic), strict=True):
            for oldest in islice(rows.messages(state, span), 1):
                due_ms = min(due_ms, _expiry_ms(settings, partition, oldest))
    return due_ms


def trim(txn: PendingTxn, key: bytes) -> bool:
    """Removes the expired messages of the topic in the row `key`. Returns whether more may be due."""
    topic = txn.topic(key)
    deleted = key.startswith(rows.DELETED)
    if topic is None:
        return False
    count = size = 0
    for partition, span in zip(topic.partitions, rows.spans(topic), strict=True):
        messages = _surviving(txn.state, span) if deleted else rows.messages(txn.state, span)
        for message in messages:
            is_kept = not deleted and _expiry_ms(topic.settings, partition, message) > txn.now_ms
            if is_kept or count >= _REMOVED_MAX or size >= _REMOVED_BYTES_MAX:
                break
            count += 1
            size = size + weight(message)
            partition.first = message.offset + 1
            partition.size -= message.size
            if message.upload:
                txn.reference_upload(message.upload, -1)
        else:
            if deleted:
                partition.first = partition.end  # also past lost rows
        if partition.first > span.first:
            txn.drop(rows.segment_key(*span[:3]), rows.segment_key(*span[:2], partition.first))
    if deleted and all(partition.first == partition.end for partition in topic.partitions):
        txn.set(key, None)
    return count >= _REMOVED_MAX or size >= _REMOVED_BYTES_MAX


def _surviving(state: RowReader, span: rows.MessageSpan) -> Iterator[StoredMessage]:
    """Yields the readable messages of `span`, so that a damaged topic can be deleted too."""
    for key, row in state.scan(rows.segment_key(*span[:3]), rows.segment_key(*span[:2], span.end)):
        end = int.from_bytes(key[-8:], "big") + 1  # a segment's key ends in the offset of its last message
        with suppress(errors.Corrupt):
            _, _, entries, *_ = rows.unpack(row.value)
            yield from rows.messages(state, span._replace(end=end), end - len(entries))


def sweep_due_ms(state: RowReader) -> int:
    times = [rows.unpack(row.value)[0] for _, row in islice(rows.under(state, rows.UNUSED), _REMOVED_MAX)]
    return min(times, default=NEVER)


def has_old_producers(state: RowReader, now_ms: int) -> bool:
    return any(state.scan(rows.PRODUCER, _producers_end(now_ms)))


def _producers_end(now_ms: int) -> bytes:
    return rows.PRODUCER + pack_u64(now_ms // rows.DAY_MS)


def sweep(txn: PendingTxn) -> bool:
    """Removes some producers that were inactive for a whole day, and some expired unused uploads.

    Returns whether more may be due.
    """
    old = list(islice(txn.state.scan(rows.PRODUCER, _producers_end(txn.now_ms)), _REMOVED_MAX))
    if old:
        txn.drop(rows.PRODUCER, old[-1][0] + b"\0")
    operations = 0
    for key, _ in islice(rows.under(txn.state, rows.UNUSED), _REMOVED_MAX):
        mark = txn.get(key)
        upload = rows.UPLOAD + key.removeprefix(rows.UNUSED)
        if mark is not None and rows.unpack(mark)[0] <= txn.now_ms:
            digests = rows.digests(txn.get(upload) or b"")
            operations += 2 + len(digests)
            if operations > _SWEEP_OPS_MAX:
                return True
            for digest in digests:
                txn.chunks[digest] -= 1
            txn.set(key, None)
            txn.set(upload, None)
    return len(old) == _REMOVED_MAX
