"""A whole node without its mount: the problems in its status, and failures at its start and its end."""

import errno
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import pytest

from aspenfs import errors
from aspenfs.chunks.local.store import ChunkStore
from aspenfs.cluster.raft.clock_rates import ClockRates, RateBounds
from aspenfs.cluster.store.node_store import NodeStore
from aspenfs.daemon.node import Node
from aspenfs.daemon.status.cluster import ChunkFacts
from aspenfs.daemon.storage.chunk_parts import ChunkParts
from tests.support.daemon.unmounted_node import opened
from tests.support.trio_loop import in_trio


def causes(node: Node) -> str:
    return "\n".join(problem["cause"] for problem in node.cluster.summary()["problems"])


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ((ClockRates, "doubts", {2: RateBounds(90_000, 91_000, 1)}), "clock drift"),
        (
            (ChunkParts, "facts", lambda _: ChunkFacts(unavailable=3)),
            "3 chunks of files are not on any reachable node",
        ),
        (
            (ChunkParts, "facts", lambda _: ChunkFacts(waiting_for_room=3)),
            "cannot be fetched until there is space",
        ),
        ((ChunkStore, "stats", lambda _: Mock(damaged=2)), "2 blobs are damaged"),
        ((NodeStore, "condition", "failed"), "the store has stopped"),
    ],
)
@in_trio
async def test_the_status_names_the_problem(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: Any, cause: str
) -> None:
    monkeypatch.setattr(*fault)
    with opened(tmp_path) as node:
        assert cause in causes(node)


@in_trio
async def test_the_status_names_an_expired_certificate(tmp_path: Path) -> None:
    with opened(tmp_path) as node:
        assert causes(node) == ""
        with patch.object(node.cluster.peering, "certificates", Mock(expires_ns=1)):
            assert causes(node) == "the certificate of this node has expired"


@in_trio
async def test_the_state_of_another_cluster_is_refused(tmp_path: Path) -> None:
    with opened(tmp_path):
        pass
    with pytest.raises(errors.InvalidArgument, match="'demo', not 'prod'"), opened(tmp_path, "prod"):
        pass


@in_trio
async def test_a_failed_handover_fails_the_end_only_if_a_sync_failed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    step_down = AsyncMock(side_effect=[errors.NoQuorum(), errors.SyncFailed("lost")])
    node = Mock(trees=AsyncMock(), chunks=AsyncMock(), cluster=Mock(members=Mock(step_down=step_down)))
    node._waiting_writes = AsyncMock()
    await Node._finish(node, hands_over=False)
    assert "another node becomes the leader" in caplog.text
    with pytest.raises(errors.SyncFailed):
        await Node._finish(node, hands_over=False)


@in_trio
async def test_no_successor_follows_a_failed_sync_of_chunks_that_the_log_has_not_seen(tmp_path: Path) -> None:
    with suppress(errors.SyncFailed), opened(tmp_path) as node, patch.object(node._stopping, "is_kept", True):
        node.chunk_store.put(b"x")
        before = node._stays()
        with patch("os.fdatasync", side_effect=OSError(errno.EIO, "lost")), suppress(errors.SyncFailed):
            await node.chunks.sync()
        after = node._stays()
    assert (before, after) == (True, False)
