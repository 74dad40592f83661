"""Which warnings a mute covers, for how long, and which requests are refused."""

from types import SimpleNamespace

import pytest
import trio

from aspenfs import errors
from aspenfs.daemon.status.mutes import Mutes
from aspenfs.host.system import SystemClock, SystemEntropy
from aspenfs.monitoring.conditions import Condition
from aspenfs.state_machine.memory_store import MemoryStore
from tests.support.trio_loop import in_trio


class SealedCluster:
    def __init__(self):
        self.store = MemoryStore(SystemClock(), SystemEntropy(), trio.Event)
        self.members = {self.store.node_id: "a", 22: "b"}
        self.now_ns = 0
        self.mutes = Mutes(self.store, lambda: self.members, lambda: self.now_ns)

    async def call(self, verb, name="secrets_sealed", **params):
        return await self.mutes.commands()[f"mute.{verb}"].handler(
            SimpleNamespace(params={"name": name, **params})
        )

    def muted(self, name="secrets_sealed", severity="warning"):
        found = [
            Condition(name, member, severity, 0, "", "", node=node) for node, member in self.members.items()
        ]
        return [one.member for one in self.mutes.mark(found) if one.is_muted]


@in_trio
async def test_the_mute_of_a_member_covers_neither_another_nor_a_successor_with_its_name():
    cluster = SealedCluster()
    await cluster.call("set", member="b")
    assert cluster.muted() == ["b"]
    assert cluster.muted("keeper_gone") == cluster.muted(severity="problem") == []
    assert "warning_muted" not in str(cluster.mutes.series())
    cluster.members[33] = cluster.members.pop(22)
    assert cluster.muted() == await cluster.call("list") == []


@in_trio
async def test_a_mute_ends_with_its_time_or_by_a_command():
    cluster = SealedCluster()
    await cluster.call("set", member="b")
    await cluster.call("set", for_ms=1000)
    assert cluster.muted() == ["a", "b"]
    with pytest.raises(errors.InvalidArgument, match="on all members"):
        await cluster.call("remove", member="a")
    cluster.now_ns += 10**9
    assert cluster.muted() == ["b"]
    await cluster.call("remove")
    assert cluster.muted() == []


@in_trio
async def test_a_mute_that_is_wrong_or_could_have_no_effect_is_refused():
    cluster = SealedCluster()
    for params, cause in [
        ({"name": "no_quorum"}, "only warnings"),
        ({"name": "secret_sealed"}, "did you mean secrets_sealed"),
        ({"name": "client_outdated"}, "a client warning"),
        ({"name": "two_voters", "member": "a"}, "whole cluster"),
        ({"member": ""}, "no member"),
        ({"for_ms": 1 << 62}, "indefinitely"),
        ({"reason": "\x1b[2J"}, "printable"),
    ]:
        with pytest.raises(errors.AspenError, match=cause):
            await cluster.call("set", **params)
    assert await cluster.call("list") == []
