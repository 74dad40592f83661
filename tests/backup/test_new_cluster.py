"""A new cluster gives out no number that the lost one may have given, and says which events are unknown."""

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs.backup.new_cluster import OfflineApplier, convert_to_new_cluster
from aspenfs.cluster.state.database import StateDb
from aspenfs.features.events.core import journal_reader
from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.hooks.service.handlers import HookHandlers
from aspenfs.features.topics.core import rows
from aspenfs.features.topics.core.group import ConsumerGroup, Lane
from aspenfs.features.topics.core.model import GroupSettings
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine import journal
from aspenfs.state_machine.types import put
from tests.support.state_machine.subject import FakeClock

FAR = 1 << 39  # more than a lost cluster has made


@pytest.mark.parametrize(("index", "now_ns"), [(5, 0), (5, 10**18), (10**15, 10**18), (4 * 10**15, 10**18)])
def test_revisions_leap_whatever_the_clock_says(tmp_path: Path, index: int, now_ns: int) -> None:
    clock = FakeClock()
    clock.now_ns = now_ns
    with closing(StateDb(tmp_path)) as state:
        state.apply([], index)
        state.refresh()
        assert OfflineApplier(state, clock, SystemEntropy()).leap() > index + FAR


def test_a_hook_publishes_the_large_revisions_to_a_topic() -> None:
    handlers = Mock(_topics=AsyncMock())
    for revision in (7, (1 << 41) + 7, 2 * 10**15):
        trio.run(
            HookHandlers.publish,
            handlers,
            "t",
            StreamEvent("kv.write", "kv/a", {}, revision),
            "",
            "hook",
            "h",
        )
    producers, sequences = zip(*(call.args[2:] for call in handlers._topics.publish.mock_calls), strict=True)
    assert len(set(producers)) == 3
    assert max(sequences) < 1 << 63


def test_the_tokens_of_topics_leap_too_and_the_journal_records_the_gap(tmp_path: Path) -> None:
    with closing(StateDb(tmp_path)) as state:
        made = OfflineApplier(state, FakeClock(), SystemEntropy())
        group, broken = rows.group_key(1, "g"), rows.group_key(1, "broken")
        made.change(
            [
                put(journal.HEAD, journal.HEAD_FIELDS.pack(0, 0)),
                put(rows.CLOCK, rows.pack(77, 3)),
                put(group, rows.pack_group(ConsumerGroup(GroupSettings(), [Lane(0)], 3))),
                put(broken, b"no group"),
            ]
        )
        convert_to_new_cluster(made, 1)
        engine: Any = made.engine
        written_ms, token = rows.unpack(engine.get(rows.CLOCK).value)
        assert written_ms == 77
        assert min(token, rows.unpack_group(engine.get(group).value).token) > FAR
        assert journal_reader.known_from(engine, 2) == journal_reader.known_from(engine, FAR) > FAR
