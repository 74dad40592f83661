"""Methods for members and certificates on a node that lacks connections, or the right time."""

from unittest.mock import AsyncMock, Mock

import pytest
import trio

from aspenfs import errors
from aspenfs.cluster.members.reach import APART_S, Reach
from aspenfs.cluster.peers.network import LinkStates
from aspenfs.cluster.rpc import ClusterControl
from aspenfs.control.command import Call
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.wrong_clock import a_year_ahead


def control(peering: Mock) -> ClusterControl:
    unused = Mock()
    return ClusterControl(
        node=unused,
        store=unused,
        members=unused,
        lags=unused,
        peering=peering,
        reports=unused,
        clock=unused,
        entropy=unused,
    )


def test_a_node_without_a_network_finds_no_members() -> None:
    call = Call({"addresses": ["127.0.0.1:1"]}, b"", 0, AsyncMock(), lambda: None)
    with pytest.raises(errors.NotSupported, match="no cluster network"):
        trio.run(control(Mock(network=None)).member_find, call)


def test_a_change_of_roles_avoids_or_names_members_that_cannot_reach_each_other() -> None:
    links = {1: LinkStates({2, 3, 4}), 2: LinkStates({1, 3}, set(), {4: APART_S})}
    members = Mock(
        change=AsyncMock(return_value=[]), leader=1, configuration=Mock(voters=(1, 2, 3)), table=dict
    )
    members.find, members.role = lambda word: Mock(node=int(word)), {1: "leader"}.get
    reports, unused = Mock(reach=lambda _: Reach(links)), Mock()
    methods = ClusterControl(
        node=unused,
        store=unused,
        members=members,
        lags=Mock(of=lambda _: 0),
        peering=unused,
        reports=reports,
        clock=unused,
        entropy=unused,
    )

    def ask(method, **params):
        return trio.run(method, Call(params, b"", 0, AsyncMock(), lambda: None))

    chosen = ask(methods.leader_transfer, member="")
    assert (chosen["node"], chosen["warnings"]) == (3, [])
    assert "serves no requests" in ask(methods.leader_transfer, member="2")["warnings"][0]
    assert (
        "cannot form a quorum together"
        in ask(methods.member_change, act="promote", member="4")["warnings"][0]
    )


def test_a_ticket_of_a_member_whose_clock_is_ahead_expires_by_the_time_of_the_majority() -> None:
    clock, unused = FakeClock(), Mock()
    settings = Mock(advertise=["127.0.0.1:1"])
    node = Mock(cluster_id=bytes(16))
    node.name = "demo"
    methods = ClusterControl(
        node=node,
        store=MemoryStore(clock, FakeEntropy(), trio.Event),
        members=Mock(table=dict),
        lags=unused,
        peering=Mock(settings=settings, certificates=Mock(signing_fingerprint=bytes(32))),
        reports=unused,
        clock=a_year_ahead(clock, voter_count=3),
        entropy=FakeEntropy(),
    )
    made = trio.run(methods.ticket_create, Call({"ttl_s": 600}, b"", 0, AsyncMock(), lambda: None))
    assert made["expires_ns"] // 10**9 == clock.time_ns() // 10**9 + 600
