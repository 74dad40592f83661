"""The maintenance of secrets/ and topics/: a failure is logged, and the work starts again after a pause."""

from unittest.mock import AsyncMock, MagicMock, Mock, patch

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.features import Feature
from aspenfs.features.access import feature as access
from aspenfs.features.access.service.audit.trail import AuditTrail
from aspenfs.features.topics import feature as topics


@pytest.mark.parametrize(
    ("record", "work", "error", "pause_s"),
    [
        (
            access.FEATURE,
            "aspenfs.features.access.core.maintenance.SecretsMaintenance.take_turn",
            errors.NoQuorum("cut off"),
            access.LOOK_S,
        ),
        (
            topics.FEATURE,
            "aspenfs.features.topics.core.maintenance.TopicMaintenance.run",
            KeyError("a bug"),
            60,
        ),
    ],
)
def test_upkeep_outlives_a_failure(
    record: Feature, work: str, error: Exception, pause_s: float, caplog: pytest.LogCaptureFixture
) -> None:
    began_s: list[float] = []

    async def fail_once(*_: object) -> None:
        began_s.append(trio.current_time())
        if len(began_s) == 1:
            raise error
        await trio.sleep_forever()

    async def main() -> None:
        trail = Mock(AuditTrail, batches=MagicMock(receive=trio.sleep_forever), copy_problems={})
        part = MagicMock(audit=trail, seal=AsyncMock(is_outdated=False))
        assert record.run is not None
        without_copying = patch("aspenfs.features.access.feature._replication", return_value=AsyncMock())
        with patch(work, fail_once), without_copying, trio.move_on_after(1000):
            await record.run(Mock(is_removed=bool, options={}), part)

    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert began_s[1] - began_s[0] == pause_s
    assert str(error) in caplog.text
