"""A new cluster gives out no number that the lost one may have given, and says which events are unknown."""

from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from aspenfs.events.stream import entries
from aspenfs.events.topics import rows
from aspenfs.events.topics.group import Group, Lane
from aspenfs.events.topics.model import GroupSettings
from aspenfs.kv import journal
from aspenfs.kv.types import put
from aspenfs.runtime.backup.refounding import Entries, refound
from aspenfs.runtime.machine.system import SystemEntropy
from aspenfs.runtime.state.database import StateDb
from tests.kv.subject import FakeClock

FAR = 1 << 39  # more than a lost cluster has made


@pytest.mark.parametrize(("index", "now_ns"), [(5, 0), (5, 10**18), (10**15, 10**18), (4 * 10**15, 10**18)])
def test_revisions_leap_whatever_the_clock_says(tmp_path: Path, index: int, now_ns: int) -> None:
    clock = FakeClock()
    clock.now_ns = now_ns
    with closing(StateDb(tmp_path)) as state:
        state.apply([], index)
        state.refresh()
        assert Entries(state, clock, SystemEntropy()).leap() > index + FAR


def test_the_tokens_of_topics_leap_too_and_the_journal_records_the_gap(tmp_path: Path) -> None:
    with closing(StateDb(tmp_path)) as state:
        made = Entries(state, FakeClock(), SystemEntropy())
        group, broken = rows.group_key(1, "g"), rows.group_key(1, "broken")
        made.change([
            put(journal.HEAD, journal.HEAD_FIELDS.pack(0, 0)), put(rows.CLOCK, rows.pack(77, 3)),
            put(group, rows.pack_group(Group(GroupSettings(), [Lane(0)], 3))), put(broken, b"no group"),
        ])  # fmt: skip
        refound(made, 1)
        engine: Any = made.engine
        written_ms, token = rows.unpack(engine.get(rows.CLOCK).value)
        assert written_ms == 77
        assert min(token, rows.unpack_group(engine.get(group).value).token) > FAR
        assert entries.known_from(engine, 2) == entries.known_from(engine, FAR) > FAR
