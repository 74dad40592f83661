"""Releases that do not know the feature level in force are kept out, and hear why."""

from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.cluster.peers import ca, frames
from aspenfs.cluster.peers.frames import LinkKind, PeerFrameType, PeerHello, PeerWelcome
from aspenfs.host.installation.releases import PREVIOUS_LEVEL
from aspenfs.host.state_directory.refusals import OUTDATED
from aspenfs.state_machine import levels
from tests.cluster.peers.clusters import running_cluster
from tests.support.cluster.nodes import (
    CLUSTER_ID,
    Node,
    in_trio_without_leaks,
    make_authority,
    make_credentials,
    running,
)
from tests.support.waiting import until

OLD, NEW = levels.FIRST, levels.KNOWN


def test_greetings_of_release_0_1_0_name_no_level_and_mean_the_first_one() -> None:
    hello = [frames.MAGIC, [frames.VERSION], LinkKind.BULK, CLUSTER_ID, 3, 1, 1, ["a:1"], [4]]
    assert frames.decode_hello(memoryview(frames.pack(hello))).level == OLD
    assert frames.decode_welcome(memoryview(frames.pack([frames.VERSION, 5, 1, [4]]))).level == OLD


def test_levels_go_with_greetings() -> None:
    hello = PeerHello(LinkKind.BULK, CLUSTER_ID, 3, 5, 1, ("a:1",), (4, 3), 7)
    assert frames.decode_hello(frames.split(memoryview(frames.encode_hello(hello))[4:])[1]) == hello
    welcome = PeerWelcome(5, 1, (4, 3), 7)
    assert frames.decode_welcome(frames.split(memoryview(frames.encode_welcome(welcome))[4:])[1]) == welcome
    for level in (0, "2", None):
        with pytest.raises(errors.ProtocolError, match="feature level"):
            frames.decode_welcome(memoryview(frames.pack([frames.VERSION, 5, 1, [], level])))


@in_trio_without_leaks
async def test_a_level_that_rises_ends_the_connections_of_who_does_not_know_it(tmp_path: Path) -> None:
    authority = make_authority()
    shown = [make_credentials(tmp_path / f"n{number}", authority, number) for number in (1, 2, 3)]
    new, old, other = Node(shown[0]), Node(shown[1], knows_level=PREVIOUS_LEVEL), Node(shown[2])
    async with running(new, old, other):
        assert (new.network.known_level(2), new.network.known_level(3)) == (PREVIOUS_LEVEL, NEW)
        for node in (new, other):
            node.network.set_level(NEW)
        await until(lambda: new.network.connected() == {3} and not old.network.connected())

        def refused(at: Node, by: int) -> bool:
            error = at.network.peer_error(by)
            return error is not None and (error.code, error.refused) == (OUTDATED, 2)

        await until(lambda: refused(new, 2) and refused(old, 1))
        with pytest.raises(
            errors.PeerUnreachable, match="install the release that the members run"
        ) as caught:
            await old.network.request(1, "any", None, timeout_s=1)
        assert (caught.value.code, caught.value.node) == (OUTDATED, 2)
        assert new.network.connected() == {3}


@in_trio_without_leaks
async def test_who_joins_with_an_older_release_is_refused_and_keeps_its_ticket(tmp_path: Path) -> None:
    async with running_cluster(tmp_path) as running:
        first = await running.found()
        await running.cluster.store.require_level(NEW)
        ticket = await running.make_ticket()
        csr = ca.request(ca.new_key(), "second")
        wish = frames.JoinRequest(
            ticket.cluster_id, ticket.secret, csr, b"b" * 16, "second", ("127.0.0.1:1",), True
        )
        with pytest.raises(errors.PeerRefused, match=r"second runs a release .* join again") as caught:
            await first.reception.answer(PeerFrameType.JOIN, frames.encode_join(wish)[5:], "host")
        assert caught.value.code == OUTDATED
        assert running.cluster.admissions == 0
        await running.join(ticket, "second")
