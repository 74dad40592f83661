"""`aspen status` and `aspen check` still answer when the state does not."""

from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from aspenfs import errors
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.state.database import StateDb
from aspenfs.daemon.check.node import OnlineCheck
from aspenfs.daemon.status import document
from aspenfs.daemon.status.damaged_rows import DamagedRows
from aspenfs.features.events.service import event_stream
from aspenfs.features.forge.core import consistency_check
from aspenfs.features.hooks.tree.files import HookFiles
from tests.support.backup.backed_up import applied, on_a_node
from tests.support.daemon.offline_check import check
from tests.support.waiting import until


def damaged(*arguments: Any, **options: Any) -> None:
    raise errors.Corrupt("data.mdb", 0, "a page is damaged", "restore it")


def test_figures_and_hooks_are_left_out() -> None:
    store = Mock(get=damaged, range=damaged)
    assert consistency_check.figures(store) == event_stream.figures(Mock(store=store)) == {}
    assert document._state_metrics(Mock(inode_count=damaged)) == {}
    assert not HookFiles(Mock(names=damaged), int, Mock(), 0, 0).names()


@pytest.mark.parametrize(
    ("kind", "method", "part"), [(ChunkStore, "open", "blobs"), (StateDb, "verify", "state")]
)
def test_an_offline_check_reports_the_part_and_changes_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: Any, method: str, part: Any
) -> None:
    on_a_node(tmp_path, applied)
    with monkeypatch.context() as patch:
        patch.setattr(kind, method, damaged)
        assert [finding.part for finding in check(tmp_path, repair=False)] == [part]
    assert check(tmp_path, repair=False) == []


def test_an_online_check_reports_a_state_that_is_damaged_or_stands_still() -> None:
    async def stand_still(revision: Any) -> None:
        await trio.sleep_forever()

    store = Mock(committed=AsyncMock(), applied=AsyncMock(), state=Mock(verify=damaged))
    call = Mock(item=AsyncMock())
    assert trio.run(OnlineCheck(store, Mock())._check, call)["keys"] == 0
    assert call.item.await_args.args[0][:2] == ["state", "data.mdb"]
    store.damage.note.assert_called_once()
    store.applied = stand_still
    with pytest.raises(errors.Busy, match="is not catching up with the log"):
        trio.run(OnlineCheck(store, Mock())._check, call, clock=MockClock(autojump_threshold=0))


def test_a_damaged_row_whose_name_cannot_be_read_is_shown_by_its_key(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def main() -> None:
        rows = DamagedRows(Mock(read_view=damaged, damage=Mock(rows=[b"k/a"])))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(rows.run)
            await until(lambda: "their names cannot be determined" in caplog.text)
            nursery.cancel_scope.cancel()
        assert "the row 6b2f61" in str(rows.problem())

    trio.run(main)
