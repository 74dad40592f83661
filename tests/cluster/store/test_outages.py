"""Time without a leader does not count against a user's lease."""

from pathlib import Path

import pytest
import trio

from aspenfs.cluster.store.outage_detector import FILE_NAME, LeadershipSample, OutageDetector
from aspenfs.limits import LEASE_OUTAGES_MAX, LEASE_RETURN_MS, LEASE_TIME_WRITE_MS
from aspenfs.state_machine.clocks.outages import Outages
from aspenfs.state_machine.commands import LEASE_KEEPALIVE, Command
from aspenfs.state_machine.engine import Engine
from aspenfs.state_machine.memory_state import MemoryState
from aspenfs.state_machine.types import put
from tests.support.cluster.store_cluster import store_cluster
from tests.support.state_machine.entries import run, settle
from tests.support.state_machine.subject import FakeClock, FakeEntropy
from tests.support.waiting import until

USERS, DAEMONS = 1, 2


class Node:
    """Has a lease of a user and one of a daemon, of 60 s each. Time passes only in `see`."""

    def __init__(self, directory: Path, daemons_key: bytes = b"f/h1") -> None:
        self.directory, self.base, self.clock = directory, MemoryState(), FakeClock()
        self.engine = Engine(self.base, self.clock, FakeEntropy(), trio.Event)
        for lease, key in (USERS, b"k/a"), (DAEMONS, daemons_key):
            self.engine.submit(self.engine.grant_command(60_000, lease))
            run(self.engine, put(key, b"", lease))
        self.watch = OutageDetector(self.engine, directory)
        self.see(0)

    def see(self, seconds: int, term: int = 1, role: str = "leader", *, step_ms: int = 250) -> None:
        """`role`: leader, voter, bystander (has a leader that it did not vote for), or none."""
        for step in [step_ms] * (seconds * 1000 // step_ms) or [0]:
            self.clock.advance_ms(step)
            has_voted = role in ("leader", "voter")
            self.watch.look(
                LeadershipSample(self.clock.monotonic_ns(), term, role != "none", role == "leader", has_voted)
            )
            self.engine.expired_leases()

    def restart(self, down_s: int, *, is_alone: bool = True) -> None:
        settle(self.engine, self.base)
        self.clock.advance_ms(down_s * 1000)
        self.engine = Engine(self.base, self.clock, FakeEntropy(), trio.Event, index=self.engine.revision)
        if is_alone:
            self.engine.log_clock.count_downtime()
        self.watch = OutageDetector(self.engine, self.directory)
        self.see(0)

    def run_alone(self, seconds: int) -> None:
        for _ in range(seconds):
            self.see(1)
            if command := self.engine.time_command():
                self.engine.submit(command)

    @property
    def left_s(self) -> float:
        return self.engine.leases()[0][2] / 1000


@pytest.mark.parametrize(
    ("role", "term", "is_outage"),
    [("leader", 2, True), ("voter", 2, True), ("voter", 1, False), ("bystander", 2, False)],
)
@pytest.mark.parametrize("is_frozen", [False, True])
def test_only_an_outage_of_the_cluster_prolongs_a_users_lease(
    tmp_path: Path, role: str, term: int, is_outage: bool, is_frozen: bool
) -> None:
    node = Node(tmp_path)
    node.see(10, 1, "voter")
    node.see(100, 1, "voter" if is_frozen else "none", step_ms=100_000 if is_frozen else 250)
    node.see(10, term, role)
    assert node.engine.expired_leases() == ([DAEMONS] if is_outage else [USERS, DAEMONS])
    assert node.left_s == pytest.approx(40 if is_outage else 0, abs=1)
    node.see(41, term, role)
    assert node.engine.expired_leases() == [USERS, DAEMONS]


def test_changes_of_the_leader_do_not_start_a_lease_anew(tmp_path: Path) -> None:
    node = Node(tmp_path)
    for term in range(2, 8):
        node.see(10, term, "leader" if term % 2 else "voter")
    assert node.engine.expired_leases() == [USERS, DAEMONS]


@pytest.mark.parametrize("role", ["leader", "voter"])
def test_a_restarted_node_learns_of_the_outage_from_another_nodes_stamp(tmp_path: Path, role: str) -> None:
    node = Node(tmp_path)
    node.restart(100, is_alone=False)
    node.see(1, 1, "none")
    node.see(1, 2, role)
    node.engine.submit(Command(LEASE_KEEPALIVE, node.clock.time_ns(), None, (DAEMONS,)))
    node.see(9, 2, role)
    assert node.left_s == pytest.approx(51, abs=1.5)


def test_a_session_with_the_old_stamp_of_a_restarted_node_gets_its_whole_ttl(tmp_path: Path) -> None:
    node = Node(tmp_path)
    node.engine.submit(node.engine.revoke_command(USERS))
    before_ns = node.engine.log_clock.now_ns()
    node.see(100, 1, "none")
    node.engine.submit(Command(LEASE_KEEPALIVE, before_ns, None, (DAEMONS,)))
    node.see(59, 2)
    assert node.engine.expired_leases() == [DAEMONS]
    assert node.engine.expire_command(is_alone=False) is None
    node.see(1, 2)
    assert node.engine.expire_command(is_alone=False).body == (DAEMONS,)


def test_a_lease_on_a_node_alone_goes_on_where_it_was_after_each_crash(tmp_path: Path) -> None:
    node = Node(tmp_path)
    for left_s in 40, 20:
        node.run_alone(20)
        node.restart(3_600)
        assert left_s <= node.left_s <= left_s + LEASE_TIME_WRITE_MS / 1000
    node.run_alone(26)
    assert USERS in node.engine.expired_leases()


@pytest.mark.parametrize("content", [b"", b"[[1]]", b"7", b"[[1, 1e999]]", b"\xff"])
def test_a_damaged_file_of_outages_is_ignored(tmp_path: Path, content: bytes) -> None:
    (tmp_path / FILE_NAME).write_bytes(content)
    assert Node(tmp_path).left_s == 60


def test_an_outage_concerns_the_leases_that_were_running_and_leaves_time_to_reconnect() -> None:
    outages, second = Outages(), 10**9
    outages.add(100 * second, 200 * second)
    assert outages.prolonged(0, 99 * second) == 99 * second
    assert outages.prolonged(0, 100 * second + 1) == 200 * second + LEASE_RETURN_MS * 10**6
    assert outages.prolonged(150 * second, 160 * second) == 210 * second
    assert outages.prolonged(200 * second, 201 * second) == 201 * second
    for number in range(2 * LEASE_OUTAGES_MAX):
        outages.add(3 * number, 3 * number + 1)
    assert (len([*outages]), [*outages][-1]) == (LEASE_OUTAGES_MAX, (100 * second, 200 * second))


def test_a_lease_outlasts_a_lost_majority(tmp_path: Path) -> None:
    async def main() -> None:
        async with store_cluster(tmp_path, 2) as cluster:
            store = cluster.stores[1]
            await store.txn([], [put(b"k/a", b"", await store.lease_grant(3_600_000))])
            began = trio.current_time()
            cluster.isolate(1)
            await until(lambda: all(any(one.engine.log_clock.outages) for one in cluster.stores.values()))
            cluster.cut.clear()
            await until(cluster.leader)
            ((_, _, left_ms),) = (cluster.leader() or store).leases()
            assert 3_600_000 - left_ms < (trio.current_time() - began) * 1000 - 500

    trio.run(main)


def test_the_session_of_a_mount_outlasts_an_outage_since_it_has_the_file_locks(tmp_path: Path) -> None:
    node = Node(tmp_path, b"f/s1")
    node.see(100, role="none")
    node.see(50, term=2)
    assert node.engine.expired_leases() == []
    node.see(20, term=2)
    assert DAEMONS in node.engine.expired_leases()
