"""A member that cannot be dialled dials back, and those connections serve the other one's links."""

from contextlib import asynccontextmanager

import pytest
import trio

from aspenfs.cluster.peers import channel, frames
from aspenfs.cluster.peers.frames import Direction, LinkKind
from aspenfs.cluster.peers.network import LinkStates
from tests.support.cluster.nodes import Row, in_trio_without_leaks, make_nodes, message, running
from tests.support.waiting import DEADLINE_S, trio_pause, until

NOWHERE = ("127.0.0.1:9",)


@pytest.fixture(autouse=True)
def quick_pings(monkeypatch):
    monkeypatch.setattr(channel, "PEER_PING_MS", 50)


@asynccontextmanager
async def one_hidden(directory):
    """Yields node 1, and node 2, of which the table has an address where nobody listens."""
    public, hidden = make_nodes(directory, 2)
    async with running(public, hidden, connect=False):
        for node in (public, hidden):
            node.network.set_members({1: public.row, 2: Row(NOWHERE)})
        yield public, hidden


@in_trio_without_leaks
async def test_both_directions_work_and_survive_a_renewal(tmp_path):
    async with one_hidden(tmp_path) as (public, hidden):
        asked, release = trio.Event(), trio.Event()

        async def echo(peer, body):
            asked.set()
            await release.wait()
            return peer, body

        hidden.network.handle("blob.echo", echo)
        await until(lambda: public.network.link_states() == LinkStates({2}, {2}, {}))
        assert hidden.network.link_states() == LinkStates({1}, set(), {})
        assert not public.network.reached_at()
        public.network.send(2, message(2, 1))
        hidden.network.send(1, message(1, 2))
        await until(lambda: hidden.received == [(1, message(2, 1))] and public.received)

        async def renew():
            await asked.wait()
            link = public.network._links[2, LinkKind.BULK]
            before = link.channel
            link.renew()
            await until(lambda: link.channel is not before)
            release.set()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(renew)
            body = bytes(1 << 20)
            assert await public.network.request(2, "blob.echo", body, timeout_s=DEADLINE_S) == (1, body)


@in_trio_without_leaks
async def test_a_member_is_dialled_again_once_that_works(tmp_path):
    async with one_hidden(tmp_path) as (public, hidden):
        await until(lambda: public.network.link_states().hidden)
        public.lost.clear()
        public.network.set_members({1: public.row, 2: hidden.row})
        await until(lambda: public.network.reached_at() == {2: hidden.address})
        await until(lambda: not any(link.is_reversed for link in public.network._links.values()))
        assert public.network.link_states() == LinkStates({2}, set(), {})
        assert not public.lost


@in_trio_without_leaks
async def test_a_hidden_member_that_is_removed_loses_all_connections(tmp_path):
    async with one_hidden(tmp_path) as (public, hidden):
        await until(lambda: len(hidden.network._incoming) == len(LinkKind))
        public.network.set_members({1: public.row, 2: Row(NOWHERE, "removed")})
        await until(lambda: not hidden.network._incoming and not hidden.network.connected())
        await until(lambda: "removed" in hidden.network.peer_error(1).cause)


@in_trio_without_leaks
async def test_an_older_release_is_not_asked_to_dial_back(tmp_path, monkeypatch):
    encode = frames.encode_hello
    monkeypatch.setattr(
        frames, "encode_hello", lambda hello: encode(hello[: hello._fields.index("direction")])
    )
    async with one_hidden(tmp_path) as (public, hidden):
        await until(lambda: len(public.network._incoming) == len(LinkKind))
        await trio_pause(0.3)
        assert [each.hello.direction for each in public.network._incoming] == [Direction.FORWARD] * 2
        assert not hidden.network._incoming
