"""Comparisons of states on a leader that cannot commit. Time is virtual."""

import logging
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.cluster.store.checkpoints import CheckpointDigest
from aspenfs.cluster.store.divergence import CHECKPOINT, COMPARE, DigestComparison, DivergenceDetector
from aspenfs.cluster.store.node_store import NodeStore
from tests.cluster.store.lone_leader import store as store
from tests.support.cluster.chunk_cluster import run
from tests.support.cluster.transfer_wire import Wire
from tests.support.state_machine.subject import FakeClock


def divergence_of(store: NodeStore, wire: Wire) -> DivergenceDetector:
    """Nodes 1 and 2 have the same digest."""
    checkpoints = Mock(find=lambda index: CheckpointDigest(index, b"same", 0, 0))
    divergence = DivergenceDetector(
        store, checkpoints, wire.end(1), FakeClock(), AsyncMock(), period_s=10, again_s=1
    )
    wire.handlers[2, CHECKPOINT] = wire.handlers[1, CHECKPOINT]
    return divergence


def test_comparisons_that_cannot_begin_are_repeated(
    store: NodeStore, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        with trio.move_on_after(15):
            await divergence_of(store, Wire()).run()

    caplog.set_level(logging.DEBUG)
    store.damage.note(errors.Corrupt("data.mdb", 0, "a damaged row", "", key=b"k/a"))
    run(main)
    assert caplog.text.count("states not compared") > 1
    assert caplog.text.count("a row is damaged, and states were not compared") > 1


def test_a_verdict_that_is_not_committed_is_not_reported(
    store: NodeStore, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(divergence_of(store, wire := Wire()).run)
            await wait_all_tasks_blocked()
            with pytest.raises(errors.InvalidArgument, match="must have an index"):
                await wire.handlers[1, COMPARE](2, {})
            with pytest.raises(errors.NoQuorum, match="ended without a result"):
                await wire.handlers[1, COMPARE](2, {"index": 0})
            nursery.cancel_scope.cancel()

    caplog.set_level(logging.INFO)
    monkeypatch.setattr(store, "checkpoint", AsyncMock(return_value=7))  # the majority is lost right after it
    run(main)
    assert "index=7 states not compared" in caplog.text


@pytest.mark.parametrize(("own_digest", "comparisons"), [(b"other", 1), (b"same", 0)])
def test_a_node_that_has_replaced_a_bad_state_has_the_states_compared_at_once(store, own_digest, comparisons):
    async def main() -> None:
        divergence = divergence_of(store, Wire())
        divergence.latest = DigestComparison(7, 0, b"same", {1: own_digest, 2: b"same", 3: b"same"}, {})
        divergence.compare = AsyncMock()
        for callback in store.replaced:
            callback()
        with trio.move_on_after(1):
            await divergence.run()
        assert divergence.compare.await_count == comparisons

    run(main)
