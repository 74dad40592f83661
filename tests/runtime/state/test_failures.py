"""Errors of LMDB and of the disk below it."""

from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import lmdb
import pytest

from aspenfs import errors
from aspenfs.runtime.snapshots.blocks import finish_load
from aspenfs.runtime.state import database, readers


@pytest.fixture
def state(tmp_path: Path) -> Any:
    with closing(database.StateDb(tmp_path / "state", syncing=False)) as opened:
        yield opened


def test_a_failed_sync_or_copy_makes_nothing_durable(
    state: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    state.apply([], 1)
    failing = Mock(side_effect=lmdb.DiskError("no disk"))
    with monkeypatch.context() as patch:
        patch.setattr(state, "_env", Mock(sync=failing, copy=failing))
        for call in (state.sync, lambda: state.copy_to(tmp_path / "copy")):
            with pytest.raises(errors.SyncFailed, match="no disk"):
                call()
    assert state.durable_index == 0


def test_a_fetched_state_that_reads_back_differently_is_refused(state: Any) -> None:
    with pytest.raises(errors.Corrupt, match="reads back"):
        finish_load(state, 1, 1, None, bytes(32))
    assert state.durable_index == 0


def test_a_verification_that_was_overtaken_starts_again(state: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    summary = state.verify()
    monkeypatch.setattr(database, "verify_file", Mock(side_effect=[LookupError, summary]))
    assert state.verify() == summary


def test_the_map_does_not_shrink_for_ever(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lmdb, "Environment", Mock(side_effect=[lmdb.MemoryError("map")] * 40))
    with pytest.raises(lmdb.MemoryError):
        readers.mapped(str(tmp_path), 1 << 40)
