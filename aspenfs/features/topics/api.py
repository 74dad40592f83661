"""What topics/ offers to other features: publishing, and the rows of a restored cluster."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Protocol, runtime_checkable

from aspenfs.errors import Corrupt
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.api import Topics as Topics
from aspenfs.features.topics.core.model import KEY_BYTES_MAX as KEY_BYTES_MAX
from aspenfs.features.topics.core.model import TopicMessage as TopicMessage
from aspenfs.features.topics.core.model import check_name as check_name
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.types import Operation, prefix_end, put


@runtime_checkable
class TopicsPart(Protocol):
    """The class by which `Resources.part` finds this feature. It keeps this module as pure as a `core/`."""

    topics: Topics


def raised_tokens(engine: Engine, least: int) -> Iterator[Operation]:
    """Yields the operations that raise the tokens of topics and their groups to at least `least`.

    A row that cannot be decoded issues no tokens, and is left to `aspen check`.
    """
    with suppress(Corrupt):
        clock = engine.get(rows.CLOCK)
        written_ms, token = rows.unpack(clock.value) if clock else (0, 0)
        yield put(rows.CLOCK, rows.pack(written_ms, max(token, least)))
    for key, record in engine.range(rows.GROUP, prefix_end(rows.GROUP)):
        with suppress(Corrupt):
            group = rows.unpack_group(record.value)
            group.token = max(group.token, least)
            yield put(key, rows.pack_group(group))
