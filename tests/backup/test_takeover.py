"""When a member that stands by replaces the one that takes the continuous backups."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.backup.continuous import service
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


@pytest.mark.parametrize(("refusal", "is_logged"), [(None, True), (errors.Stale("replaced"), False)])
def test_a_replaced_member_does_not_log_the_failure_of_its_last_run(refusal, is_logged, monkeypatch, caplog):
    monkeypatch.setattr(service, "change_record", AsyncMock(side_effect=refusal))
    backups = ContinuousBackups(Mock(), Mock(), Mock(), lambda _: True)
    backups.record = RunRecord
    backups._runs.run = AsyncMock(side_effect=errors.BucketRefused("this is a copy of the cluster"))
    trio.run(backups._run_once, Mock(every_s=EVERY_S), Mock(), 0)
    assert ("a copy of the cluster" in caplog.text) == is_logged
