"""When a member that stands by replaces the one that takes the continuous backups."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from aspenfs.backup.continuous.pipe import RunProgress
from aspenfs.backup.continuous.rows import EVERY_S, RunRecord
from aspenfs.backup.continuous.service import ContinuousBackups


@pytest.mark.parametrize(("progress", "is_replaced"), [(None, True), (RunProgress(), False)])
def test_after_a_failure_a_member_is_replaced_only_between_its_runs(progress, is_replaced):
    async def watch():
        peers = Mock(request=AsyncMock(return_value=progress))
        backups = ContinuousBackups(Mock(), peers, Mock(), lambda _: True)
        record = RunRecord(node=2, failure="the process that uploads has exited")
        assert not await backups._has_failed(record, EVERY_S)
        await trio.sleep(2 * EVERY_S)
        return await backups._has_failed(record, EVERY_S)

    assert trio.run(watch, clock=MockClock(autojump_threshold=0)) == is_replaced
