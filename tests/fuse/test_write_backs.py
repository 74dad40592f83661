"""The ten minutes for which write-backs wait. On real mounts: tests/mount/cluster/test_write_back.py."""

from contextlib import suppress
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.fuse.write_backs import WriteBackWaits
from aspenfs.state_machine.patience import is_patient


def started(table, clock, *, is_hard=False):
    waits = WriteBackWaits(table, clock)
    waits.start(lambda: True, is_hard=is_hard)
    return waits


@pytest.mark.parametrize("is_hard", [False, True])
def test_the_write_backs_of_one_outage_share_ten_minutes_also_across_a_takeover(is_hard):
    table = {}
    clock = Mock(return_value=1000)
    with started(table, clock).patient():
        inherited = dict(table)
    assert not is_patient()
    clock.return_value += 599
    waits = started(inherited, clock, is_hard=is_hard)
    for pause_s, lasts in (0, True), (2, is_hard), (1, is_hard), (60, True):
        clock.return_value += pause_s
        with suppress(errors.NoQuorum), waits.patient():
            assert is_patient() == lasts
            raise errors.NoQuorum("timed out")
