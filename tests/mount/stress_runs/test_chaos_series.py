"""The check of what a host may lose accepts a lost suffix, and nothing else."""

import os
from pathlib import Path

import pytest

from tests.support.faults.chaos_clients import Damage
from tests.support.faults.chaos_series import Series


def test_only_changes_at_the_end_and_behind_the_last_fsync_may_be_missing(tmp_path: Path) -> None:
    series = Series(tmp_path / "series", is_nowsync=True)
    with os.fdopen(series.begin(), "ab") as journal:
        for _ in range(3):
            series.extend(journal.fileno())
        (series.path / "2").unlink()
        with pytest.raises(Damage, match="not a suffix"):
            series.check()
        journal.truncate(2 * len(series.line(0)))
        assert series.check() == 4
        with pytest.raises(Damage, match="closed files are lost"):
            Series(series.path, is_nowsync=False, steps=3).check()
        series.sync(journal.fileno())
    with pytest.raises(Damage, match="durable changes are lost"):
        series.check()
