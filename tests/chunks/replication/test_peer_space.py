"""Chunks are accepted ahead of the log only while a majority reports room for them."""

import pytest
import trio

from aspenfs import errors
from aspenfs.chunks.replication import wire
from aspenfs.chunks.replication.peer_space import MARGIN_BYTES, POLL_NS, VALID_NS
from aspenfs.limits import AHEAD_BYTES_MAX, MIB
from tests.support.cluster.chunk_cluster import Cluster, chunk, cluster, run

LEAST_BYTES = MARGIN_BYTES + 3 * AHEAD_BYTES_MAX


async def poll_after(nodes: Cluster, duration_ns: int) -> bool:
    await trio.sleep(duration_ns / 1e9 + 0.01)
    nodes[1].replicator.poll_room()
    await trio.sleep(0.01)
    return nodes[1].replicator.poll_room()


@pytest.mark.parametrize("fault", ["full", "nearly full", "down", "hung"])
def test_one_voter_of_three_may_lack_room_and_two_may_not(fault: str) -> None:
    async def test() -> None:
        async with cluster(3, learners=1) as nodes:
            nodes[2].full = True
            assert await poll_after(nodes, 0)
            if fault == "full":
                nodes[3].full = True
            elif fault == "nearly full":
                nodes[3].free_bytes = LEAST_BYTES
            else:
                getattr(nodes.network, fault).add(3)
            assert not await poll_after(nodes, VALID_NS if fault == "hung" else POLL_NS)
            nodes[2].full = False
            assert await poll_after(nodes, POLL_NS)

    run(test)


def test_between_two_answers_a_node_uses_only_its_share() -> None:
    async def test() -> None:
        async with cluster(3) as nodes:
            nodes[2].free_bytes = nodes[3].free_bytes = LEAST_BYTES + MIB
            await poll_after(nodes, 0)
            for number, has_room in enumerate((True, False)):
                nodes[1].replicator.put(chunk(number, MIB // 4))
                assert nodes[1].replicator.poll_room() == has_room
            await trio.sleep(5)
            assert [kind for _, _, kind, _ in nodes.network.requests].count(wire.ROOM) == 2

    run(test)


def test_an_answer_that_is_no_number_is_refused() -> None:
    with pytest.raises(errors.ProtocolError):
        wire.room_of(None)
