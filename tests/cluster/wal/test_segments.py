"""The pool of segment files: when it has nothing to do, and when its work fails."""

from contextlib import closing
from unittest.mock import Mock

import pytest

from aspenfs.cluster.wal.format import segment_name
from aspenfs.cluster.wal.segments import SegmentPool
from tests.support.cluster.wal_driver import CLUSTER, SEGMENT_BYTES, open_wal
from tools.simulator.disk import SimDisk


def test_a_bug_in_the_thread_is_raised_when_a_segment_is_needed() -> None:
    disk = Mock(free_bytes=Mock(side_effect=[KeyError("a bug")]))
    pool = SegmentPool(disk, "wal", CLUSTER, SEGMENT_BYTES, next_number=1, has_spare=False, background=True)
    with closing(pool):
        pool.stir()
        assert pool._thread is not None
        pool._thread.join(60)
        assert not pool._thread.is_alive()
        with pytest.raises(KeyError, match="a bug"):
            pool.take()


def test_a_pool_with_a_segment_ready_does_no_work(monkeypatch: pytest.MonkeyPatch) -> None:
    pool = open_wal(SimDisk())._pool
    monkeypatch.setattr(pool, "_tidy", tidy := Mock())
    pool.stir()
    tidy.assert_not_called()


def test_a_trimmed_segment_that_is_gone_already_does_not_stop_the_log() -> None:
    disk = SimDisk()
    with closing(open_wal(disk)) as wal:
        for index in range(1, 20):
            wal.append(1, 1, index, bytes(3_000))
            wal.sync()
            if index == 10:
                disk.unlink(f"wal/{segment_name(1)}")
                wal.trim(index)
    assert segment_name(2) not in disk.list("wal")
    assert [frame.index for frame in open_wal(disk).replay(10)] == list(range(10, 20))
