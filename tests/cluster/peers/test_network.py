"""PeerNetwork over real TLS on loopback: messages, requests, members coming and going."""

import contextlib
import logging
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from aspenfs import errors
from aspenfs.cluster.members.peer_service import DeferredPeers
from aspenfs.cluster.peers import frames, links
from aspenfs.cluster.peers.frames import LinkKind
from aspenfs.cluster.peers.incarnations import IncarnationTracker
from aspenfs.cluster.raft.messages import Message, MessageType
from aspenfs.host.state_directory.identity import Incarnation
from aspenfs.limits import (
    PEER_QUEUE_BYTES_MAX,
    PEER_REQUEST_BYTES_MAX,
    PEER_REQUESTS_BYTES_MAX,
    PEER_REQUESTS_MAX,
    PEER_SMALL_REQUEST_BYTES,
)
from tests.support.cluster.nodes import (
    Node,
    Row,
    in_trio_without_leaks,
    make_authority,
    make_credentials,
    make_nodes,
    message,
    running,
)
from tests.support.faults.faultproxy import FaultProxy
from tests.support.waiting import DEADLINE_S, NEVER_S, trio_pause, until


async def echo(peer: int, body: Any) -> Any:
    return body


# --- messages ---


@in_trio_without_leaks
async def test_messages_arrive_in_order_and_many_in_one_frame(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two):
        sent = [message(2, 1, commit=number) for number in range(1000)]
        one.network._gathers = True
        for each in sent:
            one.network.send(2, each)
        one.network.flush()
        await until(lambda: len(two.received) == len(sent))
        assert two.received == [(1, each) for each in sent]
        assert len(two.batches) < 10
        assert one.lost == []


@in_trio_without_leaks
async def test_both_directions_work_between_three_nodes(tmp_path: Path) -> None:
    nodes = make_nodes(tmp_path, 3)
    async with running(*nodes):
        for node in nodes:
            for other in nodes:
                if other is not node:
                    node.network.send(other.id, message(other.id, node.id))
        for node in nodes:
            await until(lambda node=node: len(node.received) == 2)  # type: ignore[misc]
            assert {peer for peer, _ in node.received} == {1, 2, 3} - {node.id}
            assert node.network.connected() == {1, 2, 3} - {node.id}


@in_trio_without_leaks
async def test_a_message_larger_than_a_batch_and_those_around_it_arrive(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two):
        entry = (1, 8, 1, b"e" * (3 << 20))
        large = message(2, 1)._replace(type=1, index=7, entries=(entry,), log_term=1)  # type: ignore[arg-type]
        for each in (message(2, 1), large, message(2, 1), large, message(2, 1)):
            one.network.send(2, each)
        await until(lambda: len(two.received) == 5)
        assert two.received[3][1].entries[0].data == b"e" * (3 << 20)


@in_trio_without_leaks
async def test_a_message_to_who_is_not_connected_is_lost_and_reported(tmp_path: Path) -> None:
    (one,) = make_nodes(tmp_path, 1)
    async with running(one, connect=False):
        one.network.set_members({1: one.row, 2: Row(("127.0.0.1:1",))})
        for _ in range(5):
            one.network.send(2, message(2, 1))
        assert one.lost == []  # never within send
        await until(lambda: one.lost)
        await until(lambda: one.network.peer_error(2))
        error = one.network.peer_error(2)
        assert error is not None
        assert "Connection refused" in error.cause
        assert one.network.connected() == set()


@in_trio_without_leaks
async def test_the_queue_of_a_peer_that_does_not_read_is_bounded_and_what_is_dropped_is_reported(
    tmp_path: Path,
) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two):
        entry = (1, 8, 1, b"e" * (1 << 20))
        large = message(2, 1)._replace(type=1, index=7, entries=(entry,), log_term=1)  # type: ignore[arg-type]
        count = 2 * PEER_QUEUE_BYTES_MAX // (1 << 20)
        for _ in range(count):  # no await in between: nothing is written meanwhile
            one.network.send(2, large)
        channel = one.network._links[2, LinkKind.MESSAGES].channel
        assert channel is not None
        assert channel.queued_bytes <= PEER_QUEUE_BYTES_MAX
        await until(lambda: one.lost == [2])
        await until(lambda: not channel.queued_bytes)
        await until(lambda: len(two.received) > count // 3)  # some are still in the sockets
        assert len(two.received) < count


@in_trio_without_leaks
async def test_what_the_core_raises_ends_the_network(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)

    def broken(peer: int, messages: object) -> None:
        raise ZeroDivisionError

    two.network.deliver = broken
    with pytest.RaisesGroup(pytest.RaisesExc(ZeroDivisionError), flatten_subgroups=True):
        async with running(one, two):
            one.network.send(2, message(2, 1))
            await trio.sleep_forever()


@in_trio_without_leaks
async def test_a_bug_in_reading_a_frame_ends_its_connection_only(
    tmp_path: Path, expected_errors: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    one, two = make_nodes(tmp_path, 2)
    two.network.handle("echo", echo)
    expected_errors += ["node=1 a frame could not be read", "node=2 a frame could not be read"]

    def buggy(payload: object) -> Any:
        monkeypatch.undo()
        raise KeyError("a bug")

    async with running(one, two):
        for name in ("decode_request", "decode_answer"):
            monkeypatch.setattr(frames, name, buggy)
            link = one.network._links[2, LinkKind.MESSAGES]
            former = link.channel
            with pytest.raises(errors.PeerUnreachable):
                await one.network.request(2, "echo", 1, timeout_s=DEADLINE_S)
            await until(lambda: link.channel not in (None, former))  # noqa: B023
            assert await one.network.request(2, "echo", 1, timeout_s=DEADLINE_S) == 1


# --- requests ---


@in_trio_without_leaks
async def test_a_request_is_answered_with_what_its_handler_returns(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    two.network.handle("echo", echo)
    async with running(one, two):
        body = (b"bytes", "text", 7, None, (1, (2,)), {"map": b"\0"})
        assert await one.network.request(2, "echo", body, timeout_s=DEADLINE_S) == body
        assert await one.network.request(2, "echo", [1, [2]], timeout_s=DEADLINE_S) == (1, (2,))


@pytest.mark.parametrize("kind", ["blob.echo", "echo"])
@in_trio_without_leaks
async def test_requests_of_any_allowed_size_are_answered(tmp_path: Path, kind: str) -> None:
    one, two = make_nodes(tmp_path, 2)
    two.network.handle(kind, echo)
    async with running(one, two):
        for size in (0, 1, 65_520, 65_536, 65_600, 1 << 20, PEER_REQUEST_BYTES_MAX - 64):
            body = b"x" * size
            assert await one.network.request(2, kind, body, timeout_s=DEADLINE_S) == body
        with pytest.raises(errors.TooLarge):
            await one.network.request(2, kind, b"x" * (PEER_REQUEST_BYTES_MAX + 200), timeout_s=DEADLINE_S)


@in_trio_without_leaks
async def test_many_requests_at_once_get_each_its_own_answer(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    most = under_way = 0

    async def slow(peer: int, body: Any) -> Any:
        nonlocal most, under_way
        under_way += 1
        most = max(most, under_way)
        await trio_pause(0.001 * (body % 7))
        under_way -= 1
        return body * 2

    two.network.handle("slow", slow)
    answers: dict[int, Any] = {}

    async def ask(number: int) -> None:
        answers[number] = await one.network.request(2, "slow", number, timeout_s=DEADLINE_S)

    async with running(one, two):
        async with trio.open_nursery() as nursery:
            for number in range(500):
                nursery.start_soon(ask, number)
        assert answers == {number: 2 * number for number in range(500)}
        assert most <= PEER_REQUESTS_MAX


@in_trio_without_leaks
async def test_the_bytes_of_requests_under_way_are_bounded(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    release = trio.Event()
    held = answered = 0

    async def hold(peer: int, body: bytes) -> int:
        nonlocal held
        held += len(body)
        await release.wait()
        return len(body)

    two.network.handle("blob.put", hold)

    async def ask() -> None:
        nonlocal answered
        assert await one.network.request(2, "blob.put", bytes(3 << 20), timeout_s=DEADLINE_S) == 3 << 20
        answered += 1

    async with running(one, two), trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(ask)
        most = PEER_REQUESTS_BYTES_MAX // (3 << 20) * (3 << 20)
        await until(lambda: held >= most)
        await trio_pause(0.2)
        assert held == most
        release.set()
        await until(lambda: answered == 20)


@in_trio_without_leaks
async def test_the_error_of_a_handler_is_raised_where_it_was_asked(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)

    async def not_leader(peer: int, body: Any) -> Any:
        raise errors.NotLeader("ask node 3", leader=3)

    two.network.handle("lead", not_leader)
    async with running(one, two):
        with pytest.raises(errors.NotLeader, match="ask node 3") as raised:
            await one.network.request(2, "lead", None, timeout_s=DEADLINE_S)
        assert raised.value.leader == 3
        with pytest.raises(errors.NotSupported, match="nothing"):
            await one.network.request(2, "nothing", None, timeout_s=DEADLINE_S)


@in_trio_without_leaks
async def test_a_bug_in_a_handler_is_logged_and_answered(tmp_path: Path, expected_errors: list[str]) -> None:
    one, two = make_nodes(tmp_path, 2)

    async def buggy(peer: int, body: Any) -> Any:
        raise KeyError("a bug")

    async def unsendable(peer: int, body: Any) -> Any:
        return object()

    two.network.handle("buggy", buggy)
    two.network.handle("unsendable", unsendable)
    two.network.handle("echo", echo)
    expected_errors.append("request=buggy failed")
    async with running(one, two):
        with pytest.raises(errors.RemoteFailure):
            await one.network.request(2, "buggy", None, timeout_s=DEADLINE_S)
        with pytest.raises(errors.InvalidArgument):
            await one.network.request(2, "unsendable", None, timeout_s=DEADLINE_S)
        assert await one.network.request(2, "echo", 1, timeout_s=DEADLINE_S) == 1


@in_trio_without_leaks
async def test_a_request_that_is_not_answered_in_time_is_given_up_at_both_ends(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    ended = trio.Event()

    async def for_ever(peer: int, body: Any) -> Any:
        try:
            await trio.sleep_forever()
        finally:
            ended.set()

    two.network.handle("for_ever", for_ever)
    two.network.handle("echo", echo)
    async with running(one, two):
        with pytest.raises(
            errors.PeerUnreachable, match=r"did not answer the for_ever request within 0\.05 s"
        ):
            await one.network.request(2, "for_ever", None, timeout_s=0.05)
        await ended.wait()
        assert await one.network.request(2, "echo", 1, timeout_s=DEADLINE_S) == 1


@in_trio_without_leaks
async def test_a_request_whose_peer_goes_away_fails_at_once(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    asked = trio.Event()

    async def for_ever(peer: int, body: Any) -> Any:
        asked.set()
        await trio.sleep_forever()

    two.network.handle("for_ever", for_ever)

    async def ask() -> None:
        with pytest.raises(errors.PeerUnreachable, match="disconnected before it answered"):
            await one.network.request(2, "for_ever", None, timeout_s=NEVER_S)

    async with running(one):
        async with trio.open_nursery() as nursery, running(two):
            for node in (one, two):
                node.network.set_members({1: one.row, 2: two.row})
            await until(lambda: one.network.connected())
            nursery.start_soon(ask)
            await asked.wait()
        await until(lambda: one.lost)  # reported by a task of its own
    assert one.lost == [2]


@in_trio_without_leaks
async def test_a_small_request_does_not_wait_behind_bulk_data(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    asked, hold = trio.Event(), trio.Event()

    async def held(peer: int, body: Any) -> None:
        asked.set()
        await hold.wait()

    two.network.handle("blob.put", held)
    two.network.handle("echo", echo)
    async with running(one, two), trio.open_nursery() as nursery:

        async def put() -> None:
            await one.network.request(2, "blob.put", bytes(1 << 20), timeout_s=NEVER_S)

        for _ in range(2 * PEER_REQUESTS_MAX):
            nursery.start_soon(put)
        await asked.wait()
        assert await one.network.request(2, "echo", 1, timeout_s=60) == 1
        hold.set()


@in_trio_without_leaks
async def test_a_request_waits_for_the_bulk_link_of_a_peer_that_lives(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    two.network.handle("blob.echo", echo)
    async with running(one, two):
        link = one.network._links[2, LinkKind.BULK]
        await link.up.wait()
        assert link.channel is not None
        link.channel.end("for the test")
        await until(lambda: link.channel is None)
        assert await one.network.request(2, "blob.echo", 7, timeout_s=DEADLINE_S) == 7


@in_trio_without_leaks
async def test_a_patient_request_does_not_wait_long_for_a_link_that_stays_down(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.setattr("aspenfs.cluster.peers.network._LINK_WAIT_S", 0.1)
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two, connect=False):
        one.network.set_members({1: one.row, 2: two.row})  # two does not know one, and refuses it
        monkeypatch.setattr(one.network, "connected", lambda: {2})  # as just before its death is noticed
        with trio.fail_after(10), pytest.raises(errors.PeerUnreachable):
            await one.network.request(2, "blob.echo", 7, timeout_s=120)


# --- members ---


@in_trio_without_leaks
async def test_a_node_that_is_not_in_the_table_is_refused_and_let_in_when_it_is(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two, connect=False):
        one.network.set_members({1: one.row, 2: two.row})
        await until(lambda: one.network.peer_error(2))
        error = one.network.peer_error(2)
        assert error is not None
        assert "node 1 is not in the member list of node 2" in error.cause
        two.network.set_members({1: one.row, 2: two.row})
        await until(lambda: one.network.connected() == {2} and two.network.connected() == {1})
        assert one.network.peer_error(2) is None


@in_trio_without_leaks
async def test_a_removed_member_is_thrown_out_and_refused(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two):
        one.network.set_members({1: one.row, 2: two.row._replace(state="removed")})
        assert one.network.connected() == set()
        await until(lambda: two.network.peer_error(1))
        await until(lambda: "was removed" in two.network.peer_error(1).cause)  # type: ignore[union-attr]
        await until(lambda: two.network.peer_error(1).attempts > 2)  # type: ignore[union-attr]
        assert not one.network._incoming


@in_trio_without_leaks
async def test_a_member_that_lost_its_log_is_refused(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two, connect=False):
        two.network.set_members({1: one.row, 2: two.row})
        one.network.set_members({1: one.row, 2: two.row._replace(log_id=b"b" * 16)})
        await until(lambda: two.network.peer_error(1) and one.network.peer_error(2))
        for error in (two.network.peer_error(1), one.network.peer_error(2)):
            assert error is not None
            assert "its disk was replaced" in error.cause


@in_trio_without_leaks
async def test_who_answers_under_another_members_address_is_not_taken_for_it(tmp_path: Path) -> None:
    one, two, three = make_nodes(tmp_path, 3)
    async with running(one, two, three, connect=False):
        table = {node.id: node.row for node in (one, two, three)}
        two.network.set_members(table)
        three.network.set_members(table)
        one.network.set_members({1: one.row, 2: three.row._replace(log_id=b""), 3: three.row})
        await until(lambda: one.network.connected() == {3})
        await until(lambda: one.network.peer_error(2))
        assert "node 3 answered at the address of node 2" in one.network.peer_error(2).cause  # type: ignore[union-attr]


@pytest.mark.parametrize("count", [2, 4])
@in_trio_without_leaks
async def test_members_that_have_swapped_addresses_find_each_other(tmp_path: Path, count: int) -> None:
    nodes = make_nodes(tmp_path, count)
    async with running(*nodes, connect=False):
        table = {one.id: one.row._replace(addresses=(nodes[at - 1].address,)) for at, one in enumerate(nodes)}
        for node in nodes:
            node.network.set_advertise([node.address])
            node.network.set_members(table)
        await until(lambda: all(len(node.network.connected()) == count - 1 for node in nodes))


@in_trio_without_leaks
async def test_a_changed_address_is_followed_at_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("PEER_BACKOFF_MS_MIN", "PEER_BACKOFF_MS_MAX"):
        monkeypatch.setattr(links, name, 1_000_000)
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two, connect=False):
        table = {1: one.row, 2: two.row}
        one.network.set_members({**table, 2: two.row._replace(addresses=("127.0.0.1:1",))})
        two.network.set_members(table)
        # Who is called by a peer tries it at once: not that is to help here.
        await until(lambda: len(one.network._incoming) == len(LinkKind))
        await until(lambda: one.network.peer_error(2))
        await trio.testing.wait_all_tasks_blocked(0.1)
        one.network.set_members(table)  # in a pause that is longer than this test
        await until(lambda: one.network.connected() == {2})


@in_trio_without_leaks
async def test_of_several_addresses_the_one_that_works_is_found(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two, connect=False):
        good = f"localhost:{two.network.ports[0]}"
        places = ("127.0.0.1:1", "not a host", "does-not-exist.invalid:7420", good)
        one.network.set_members({1: one.row, 2: two.row._replace(addresses=places)})
        two.network.set_members({1: one.row, 2: two.row})
        await until(lambda: one.network.connected() == {2})


@in_trio_without_leaks
async def test_a_node_that_was_away_is_connected_again(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    authority = make_authority()
    one = Node(make_credentials(tmp_path / "n1", authority, 1))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    two = Node(shown)
    async with running(one):
        async with running(two):
            table = {1: one.row, 2: two.row}
            for node in (one, two):
                node.network.set_members(table)
            await until(lambda: one.network.connected() == {2})
        await until(lambda: one.network.peer_error(2))
        await until(lambda: one.lost)  # told by a task of its own
        two = Node(shown, incarnation=2)
        async with running(two):
            for node in (one, two):
                node.network.set_members({1: one.row, 2: two.row})
            await until(lambda: one.network.connected() == {2} and two.network.connected() == {1})
            one.network.send(2, message(2, 1))
            await two.arrived.wait()
    # What happens again and again is written once.
    refusals = [record for record in caplog.records if "not connected" in record.message]
    assert len(refusals) <= 4


def cause_at(node: Node, peer: int) -> str:
    """Why `peer` is not connected to that node."""
    error = node.network.peer_error(peer)
    return error.cause if error is not None else ""


async def see(one: Node, member: Node, *, promises: bool = True) -> None:
    """`one` is connected to that start of a member, which then ends."""
    async with running(member):
        one.network.set_members({1: one.row, 2: member.row})
        member.network.set_members({1: one.row, 2: member.row})
        await until(lambda: one.network.connected() == {2} and member.network.connected() == {1})
        if promises:
            one.arrived = trio.Event()
            member.network.send(1, Message(MessageType.VOTE_RESP, 1, 2, 1))
            await one.arrived.wait()


@in_trio_without_leaks
async def test_a_copy_that_is_started_beside_the_original_is_refused_and_the_original_stays(
    tmp_path: Path,
) -> None:
    authority = make_authority()
    one = Node(make_credentials(tmp_path / "n1", authority, 1))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    original = Node(shown, incarnation=6, mark=60, former=(50,))
    copies = Node(shown, incarnation=7, mark=70, former=(60, 50)), Node(shown, incarnation=6, mark=61)
    async with running(one, original, *copies, connect=False):
        table = {1: one.row, 2: original.row}
        for node in (one, original):
            node.network.set_members(table)
        await until(lambda: one.network.connected() == {2} and original.network.connected() == {1})
        for copy, says in zip(copies, ("is already running", "is running twice"), strict=True):
            copy.network.set_members(table)
            await until(lambda c=copy, s=says: s in cause_at(c, 1), what=says)  # type: ignore[misc]
            assert one.network.refused[2].host == "127.0.0.1"
            # The first copy goes on trying too, and only the latest refusal is kept.
            await until(lambda s=says: s in one.network.refused[2].cause, what=says)
        assert one.network.connected() == {2}
        assert original.network.connected() == {1}


def test_a_member_that_stalls_while_it_listens_for_the_original_still_refuses_the_copy() -> None:
    clock, original = trio.testing.MockClock(autojump_threshold=0), Mock(incarnation=6, heard_at=0.0)

    async def stall() -> None:
        clock.jump(2)
        await trio.sleep(0.01)  # timers fire before the ping that has arrived meanwhile is read
        original.heard_at = trio.current_time()

    async def main() -> None:
        known = IncarnationTracker(lambda peer: [original])
        await known.admit(2, Incarnation(6, 60, ()))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(stall)
            with pytest.raises(errors.PeerRefused, match="is already running"):
                await known.admit(2, Incarnation(7, 70, (60,)))

    trio.run(main, clock=clock)


@in_trio_without_leaks
async def test_a_copy_leaves_members_that_do_not_know_the_original(tmp_path: Path) -> None:
    """One that has just been started may hear the copy before the original."""
    authority = make_authority()
    one, three = (Node(make_credentials(tmp_path / f"n{n}", authority, n)) for n in (1, 3))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    original = Node(shown, incarnation=6, mark=60)
    copy = Node(shown, incarnation=7, mark=70, former=(60,))
    async with running(one, three, original, copy, connect=False):
        one.network.set_members({1: one.row, 2: original.row})
        original.network.set_members({1: one.row, 2: original.row})
        await until(lambda: one.network.connected() == {2} and original.network.connected() == {1})
        copy.network.set_members({2: copy.row, 3: three.row})
        three.network.set_members({2: copy.row, 3: three.row})
        await until(lambda: copy.network.connected() == {3} and three.network.connected() == {2})
        copy.network.set_members({1: one.row, 2: copy.row, 3: three.row})
        await until(lambda: "is already running" in cause_at(copy, 1))
        await until(lambda: not copy.network.connected() and not three.network.connected())
        assert "node 1 reports that this node is a copy" in cause_at(copy, 3)


@in_trio_without_leaks
async def test_an_old_copy_of_a_node_is_refused(tmp_path: Path) -> None:
    authority = make_authority()
    one = Node(make_credentials(tmp_path / "n1", authority, 1))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    old = Node(shown, incarnation=6)
    async with running(one):
        await see(one, Node(shown, incarnation=7))
        async with running(old):
            old.network.set_members({1: one.row, 2: old.row})
            await until(lambda: "is an old copy" in cause_at(old, 1))


@in_trio_without_leaks
async def test_a_copy_that_ends_before_it_has_promised_anything_keeps_the_original_out_of_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The original was down for a moment, and the copy found that its log is too old."""
    monkeypatch.setattr("aspenfs.cluster.peers.incarnations._PROVISIONAL_S", NEVER_S)  # however long it took
    authority = make_authority()
    one = Node(make_credentials(tmp_path / "n1", authority, 1))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    original, again = Node(shown, incarnation=6, mark=60), Node(shown, incarnation=7, mark=70, former=(60,))
    async with running(one):
        await see(one, original)
        await see(one, Node(shown, incarnation=7, mark=71, former=(60,)), promises=False)
        await until(lambda: not one.network._channels(2))
        async with running(again):
            again.network.set_members({1: one.row, 2: again.row})
            await until(lambda: again.network.connected() == {1}, what="the original is back")


@in_trio_without_leaks
async def test_an_old_copy_is_refused_however_often_it_is_started(tmp_path: Path) -> None:
    authority = make_authority()
    one = Node(make_credentials(tmp_path / "n1", authority, 1))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    copies = [
        Node(shown, incarnation=7, mark=71, former=(61, 51, 41, 30)),
        Node(shown, incarnation=8, mark=81, former=(71, 61, 51, 41, 30)),
    ]
    latest = Node(shown, incarnation=6, mark=60, former=(50, 40, 30))
    async with running(one):
        await see(one, latest)
        async with running(*copies, connect=False):
            for copy in copies:
                copy.network.set_members({1: one.row, 2: copy.row})
                await until(lambda copy=copy: copy.network.peer_error(1))  # type: ignore[misc]
                says = "node 2 has no record of its start number 6, which this node has seen"
                assert cause_at(copy, 1) == f"{says}: its state directory is an old copy"


@in_trio_without_leaks
@pytest.mark.parametrize(
    ("incarnation", "former"),
    [(7, (60, 50)), (9, (80, 70, 60)), (40, tuple(range(390, 70, -10))), (9, ()), (9, (80, 70))],
)
async def test_a_later_start_is_let_in(tmp_path: Path, incarnation: int, former: tuple[int, ...]) -> None:
    """Also one of an earlier release, or after one, or after very many: nothing is known against it."""
    authority = make_authority()
    one = Node(make_credentials(tmp_path / "n1", authority, 1))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    latest = Node(shown, incarnation=6, mark=60, former=(50, 40, 30))
    later = Node(shown, incarnation=incarnation, mark=7, former=former)
    async with running(one):
        await see(one, latest)
        async with running(later):
            later.network.set_members({1: one.row, 2: later.row})
            await until(lambda: later.network.connected() == {1})


@in_trio_without_leaks
async def test_a_start_whose_machine_died_without_a_word_gives_way_to_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.cluster.peers.channel.PEER_IDLE_MS", 1000 * NEVER_S)  # or it would end them
    authority = make_authority()
    one = Node(make_credentials(tmp_path / "n1", authority, 1))
    shown = make_credentials(tmp_path / "n2", authority, 2)
    former, newer = Node(shown, incarnation=1), Node(shown, incarnation=2)
    async with running(one, former, newer, connect=False) as nursery:
        to_one, to_former = (FaultProxy("127.0.0.1", node.network.ports[0]) for node in (one, former))
        for proxy in (to_one, to_former):
            await nursery.start(proxy.run)
        former.network.set_members({1: one.row._replace(addresses=(to_one.address,)), 2: former.row})
        one.network.set_members({1: one.row, 2: former.row._replace(addresses=(to_former.address,))})
        await until(lambda: len(one.network._channels(2)) == 2 * len(LinkKind))
        for proxy in (to_one, to_former):
            proxy.cut()  # its connections stay, silent, and it can make no new ones
        newer.network.set_members({1: one.row, 2: newer.row})
        await until(lambda: newer.network.connected() == {1})
        await until(lambda: {channel.incarnation for channel in one.network._channels(2)} == {2})


@in_trio_without_leaks
async def test_a_node_does_not_talk_to_itself(tmp_path: Path) -> None:
    authority = make_authority()
    shown = make_credentials(tmp_path / "n1", authority, 1)
    one, copy = Node(shown), Node(shown, incarnation=2)
    async with running(one, copy, connect=False):
        one.network.set_members({1: one.row})
        copy.network.set_members({1: copy.row, 2: one.row._replace(log_id=b"")})
        await until(lambda: copy.network.peer_error(2))
        assert "node 1 answered at the address of node 2" in copy.network.peer_error(2).cause  # type: ignore[union-attr]


# --- renewal, ends ---


@in_trio_without_leaks
async def test_a_connection_is_renewed_without_a_request_or_a_message_lost(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    asked, hold = trio.Event(), trio.Event()

    async def held(peer: int, body: Any) -> Any:
        asked.set()
        await hold.wait()
        return body

    two.network.handle("held", held)
    two.network.handle("echo", echo)
    async with running(one, two), trio.open_nursery() as nursery:

        async def ask() -> None:
            assert await one.network.request(2, "held", 7, timeout_s=DEADLINE_S) == 7

        nursery.start_soon(ask)
        await asked.wait()
        link = one.network._links[2, LinkKind.MESSAGES]
        for number in range(3):
            former = link.channel
            one.network.set_credentials(one.credentials)
            one.network.send(2, message(2, 1, commit=number))
            await until(lambda former=former: link.channel is not former)  # type: ignore[misc]
            assert await one.network.request(2, "echo", number, timeout_s=DEADLINE_S) == number
        assert one.lost == []
        hold.set()
        await until(lambda: len(two.received) == 3)
        await until(lambda: len(two.network._incoming) == 2)
    assert one.lost == []


@in_trio_without_leaks
async def test_nothing_is_left_when_the_network_is_cancelled_in_the_middle_of_it(tmp_path: Path) -> None:
    nodes = make_nodes(tmp_path, 3)

    async def slow_echo(peer: int, body: Any) -> Any:
        await trio_pause(0.001)
        return body

    for node in nodes:
        node.network.handle("echo", slow_echo)

    async def busy(node: Node, other: Node) -> None:
        with contextlib.suppress(errors.PeerUnreachable):
            while True:
                node.network.send(other.id, message(other.id, node.id))
                await node.network.request(other.id, "echo", bytes(200_000), timeout_s=DEADLINE_S)

    async with trio.open_nursery() as nursery, running(*nodes):
        for node in nodes:
            for other in nodes:
                if node is not other:
                    nursery.start_soon(busy, node, other)
        await trio_pause(0.1)


@in_trio_without_leaks
async def test_a_port_that_is_taken_is_named(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one):
        with pytest.raises(errors.Busy, match=rf"127\.0\.0\.1:{one.network.ports[0]}.*choose another port"):
            await two.network.run([one.address])
        with pytest.raises(errors.InvalidArgument, match="cannot listen"):
            await two.network.run(["192.0.2.1:7420"])


@in_trio_without_leaks
async def test_a_node_listens_and_connects_over_ipv6(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with trio.open_nursery() as nursery:
        for node in (one, two):
            await nursery.start(node.network.run, ["[::1]:0"])
        table = {node.id: Row((f"[::1]:{node.network.ports[0]}",)) for node in (one, two)}
        for node in (one, two):
            node.network.set_members(table)
        await until(lambda: one.network.connected() and two.network.connected())
        nursery.cancel_scope.cancel()


@in_trio_without_leaks
async def test_pings_measure_the_way(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    async with running(one, two):
        await until(lambda: 0 < one.network.round_trip_ns(2) < 1_000_000_000)


def test_the_log_names_node_and_address(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    @in_trio_without_leaks
    async def connect() -> None:
        one, two = make_nodes(tmp_path, 2)
        async with running(one, two):
            pass

    connect()
    assert {record.levelno for record in caplog.records} == {logging.INFO}
    assert any("node=1 link=messages address=127.0.0.1:" in record.message for record in caplog.records)


@in_trio_without_leaks
async def test_a_request_without_a_task_starts_only_if_it_is_small_and_connected(tmp_path: Path) -> None:
    one, two = make_nodes(tmp_path, 2)
    asking, answering, answers = DeferredPeers(), DeferredPeers(), list[object]()

    def start(to: int, body: object) -> bool:
        return asking.start_request(to, "echo", body, answers.append, timeout_s=60)

    assert not start(2, 7)
    asking.attach(one.network)
    answering.attach(two.network)
    answering.handle_at_once("echo", lambda peer, body, done: done((peer, body)))
    async with running(one, two):
        large = bytes(PEER_SMALL_REQUEST_BYTES)
        assert [start(3, 7), start(2, large), start(2, object()), start(2, 7)] == [False, False, False, True]
        await until(lambda: answers)
        assert answers == [(1, 7)]
