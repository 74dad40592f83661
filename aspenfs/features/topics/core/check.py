"""The checks of `aspen check` for topics: offsets without holes, sizes, groups, and the reference counts of
uploads.
"""

from collections import Counter
from collections.abc import Iterator
from itertools import chain

from aspenfs import errors
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.model import TopicState
from aspenfs.state_machine.types import RowReader


def faults(state: RowReader) -> Iterator[tuple[str, str]]:
    """Yields the location and description of each inconsistency. `state` must not change meanwhile."""
    named: Counter[bytes] = Counter()
    for key, row in chain(rows.under(state, rows.TOPIC), rows.under(state, rows.DELETED)):
        name = key[len(rows.TOPIC) :].decode(errors="replace") if key.startswith(rows.TOPIC) else "(deleted)"
        try:
            topic = rows.unpack_topic(row.value)
            for text in chain(_partitions(state, topic, named), _groups(state, topic)):
                yield f"topics/{name}", text
        except (errors.Corrupt, ValueError, TypeError) as error:
            yield f"topics/{name}", str(error)
    for key, row in rows.under(state, rows.UPLOAD):
        upload = key.removeprefix(rows.UPLOAD)
        count = int.from_bytes(row.value[:8], "little")
        references = named.pop(upload, 0)
        # An upload must have a row in UNUSED exactly if no message names it.
        if count != references or (state.get(rows.UNUSED + upload) is None) != bool(references):
            yield (
                f"topics: payload {upload.hex()}",
                f"{references} messages name it, which its rows do not record",
            )
    for upload in named:
        yield f"topics: payload {upload.hex()}", "a message names it, but it is missing"


def _partitions(state: RowReader, topic: TopicState, named: Counter[bytes]) -> Iterator[str]:
    for partition, span in zip(topic.partitions, rows.spans(topic), strict=True):
        count = size = 0
        for message in rows.messages(state, span):
            count += 1
            size = size + message.size
            if message.upload:
                named[message.upload] += 1
        if (count, size) != (span.end - span.first, partition.size):
            yield (
                f"partition {span.partition} has {count} messages of {size} bytes, "
                f"and should have {span.end - span.first} of {partition.size}"
            )


def _groups(state: RowReader, topic: TopicState) -> Iterator[str]:
    prefix = rows.group_key(topic.id)
    for key, row in rows.under(state, prefix):
        name = key[len(prefix) :].decode()
        group = rows.unpack_group(row.value)
        for lane, span in zip(group.lanes, rows.lanes(topic, group, None), strict=True):
            if lane.next > span.end:
                yield f"group {name} is beyond the end of partition {span.partition}"
            if lane.owner and lane.owner not in group.members:
                yield f"in group {name}, the owner of partition {span.partition} is not a member"
