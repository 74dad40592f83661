"""A call whose answer is lost takes effect once, and a lost lock is never silent."""

import contextlib
import itertools
import os
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import trio

from tests.support.faults.faultproxy import Way, running_proxy
from tests.support.mount import losses
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import WAIT_S, Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.networks import ProxyNetwork
from tests.support.sizes import cases, long_only
from tests.support.waiting import wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount
_numbers = itertools.count()


class Answers(Way):
    """Breaks the connection in place of the first bytes that follow a condition."""

    condition: Callable[[], bool] | None = None

    async def let_through(self, due: float, size: int) -> None:
        if self.condition is not None and self.condition():
            self.condition = None
            raise trio.BrokenResourceError


class World:
    """A client that reaches each member through a proxy."""

    def __init__(self, stack: contextlib.ExitStack, members: int) -> None:
        self._stack = stack
        self.cluster = cluster = stack.enter_context(Cluster(members, network=ProxyNetwork(members + 1)))
        open_secrets(cluster.start())
        self.proxies, pinned = {}, []
        for node in cluster:
            address, port = cluster.network.listen(node.number).split(":")
            self.proxies[node.number] = proxy = stack.enter_context(running_proxy(address, int(port)))
            proxy.back = Answers()
            pinned += ["--address", proxy.address]
        self.host = stack.enter_context(contextlib.closing(ClientHost(members + 1, cluster.network)))
        self.host.attach(make_export(cluster[1], "all", "files", "kv", *pinned))

    def directory(self, tree: str = "files") -> str:
        self.cluster.extend()
        self.host.sh(f"mkdir {(path := f'{tree}/{next(_numbers)}')}")
        return path

    def caller(self, directory: str) -> Caller:
        caller = Caller(self.host.mountpoint / directory, WAIT_S)
        self.host.left.append(caller.process)
        return self._stack.enter_context(contextlib.closing(caller))

    @contextlib.contextmanager
    def losing_answer(
        self, has_run: Callable[[Path], bool], directory: str, *, moves: bool
    ) -> Iterator[None]:
        number = self.host.wait_connected()
        proxy, seen = self.proxies[number], self.cluster[number].mountpoint / directory
        with losses.reconnecting(self.host):
            for one in self.proxies.values():
                one.refusing = (one is proxy) == moves
            proxy.back.condition = lambda: has_run(seen)
            yield
        for one in self.proxies.values():
            one.refusing = False


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with contextlib.ExitStack() as stack:
        yield World(stack, 2)


CHANGES: dict[str, Callable[[Path], bool]] = {
    "write(log, b'+') and fsync(log)": lambda seen: (seen / "log").read_text() != "old",
    "mkdir('d')": lambda seen: "d" in os.listdir(seen),
    "close(new('a', flags=O_EXCL))": lambda seen: "a" in os.listdir(seen),
    "rename('a', 'b')": lambda seen: "b" in os.listdir(seen),
    "rmdir('d')": lambda seen: "d" not in os.listdir(seen),
}


@pytest.mark.parametrize("tree", cases("files", long=["kv"]))
@pytest.mark.parametrize("moves", [False, True], ids=["same_member", "other_member"])
def test_a_change_whose_answer_is_lost_happens_once_and_costs_no_lock(world, moves, tree) -> None:
    directory = world.directory(tree)
    caller = world.caller(directory).prepare("close(new('log'))", "log = open('log', O_WRONLY | O_APPEND)")
    caller.prepare("flock(log, LOCK_EX)")
    for line, has_run in CHANGES.items():
        with world.losing_answer(has_run, directory, moves=moves):
            assert caller(line) == "ok", line
    found = world.cluster[1].sh(f"cd {directory}; grep '' *; flock -n log true || echo locked")
    assert found.split() == ["b:old", "log:old+", "locked"]
    assert caller("close(log)") == "ok"


def test_an_unlock_whose_answer_is_lost_costs_no_other_range(world) -> None:
    directory = world.directory()
    caller = world.caller(directory).prepare("f = new('a')", "lockf(f, LOCK_EX, 777)")
    with world.losing_answer(lambda top: "5-776" in (top / "cluster/locks").read_text(), "", moves=True):
        assert caller("lockf(f, LOCK_UN, 5)") == "ok"
    assert caller("put(f)", "close(f)") == "ok ok"


def test_a_lock_that_is_lost_still_excludes_the_other_processes_of_its_client(world) -> None:
    directory = world.directory()
    reader = world.caller(directory).prepare("f = new('a')", "lockf(f, LOCK_SH, 1)")
    writer = world.caller(directory).prepare("f = open('a', O_RDWR)")
    with losses.reconnecting(world.host):
        world.cluster[1].aspen("client", "evict", "all")
    assert writer("lockf(f, LOCK_EX | LOCK_NB)") == "EAGAIN"
    writer.begin("lockf(f, LOCK_EX)")
    # SQLite goes from a shared range to another, exclusive one, and then writes what it has read before.
    assert reader("lockf(f, LOCK_EX, 1, 5)", "put(f)") == "EIO EIO"
    assert not writer.has_result()
    assert (reader("close(f)"), writer.result(), writer("put(f)", "close(f)")) == ("ok", "ok", "ok ok")


@long_only
def test_a_wider_export_costs_no_lock_and_a_narrower_one_does(world) -> None:
    caller = world.caller(world.directory()).prepare("f = new('a')", "flock(f, LOCK_EX)")
    for more, expected in ((["secrets/secret"], "ok"), ([], "EIO")):
        with losses.reconnecting(world.host):
            make_export(world.cluster[1], "all", "files", "kv", *more, "--replace")
        assert caller("put(f) or fsync(f)") == expected


@long_only
def test_a_lock_and_a_write_outlast_a_sleep_and_a_reboot_of_the_only_member() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 1)
        member, caller = world.cluster[1], world.caller("files")
        caller.prepare("f = new('a')", "flock(f, LOCK_EX)", "put(f)")
        world.host.pause()
        assert wait_for(lambda: not member.figure("clients_sessions"), WAIT_S)
        member.stop()
        member.start()
        open_secrets(world.cluster)
        world.host.resume()
        assert caller("get(f)", "put(f)", "fsync(f)") == "new ok ok"
        assert member.sh("flock -n files/a true || echo locked") == "locked\n"
        assert caller("flock(f, LOCK_UN)") == "ok"
        member.sh("flock -n files/a true")


@long_only
def test_the_removal_of_a_member_costs_no_lock_and_no_write() -> None:
    with contextlib.ExitStack() as stack:
        world = World(stack, 3)
        caller = world.caller("files").prepare("f = new('a')", "flock(f, LOCK_EX)", "put(f)")
        with losses.reconnecting(world.host):
            world.cluster[2].aspen("member", "remove", "n1")
        assert caller("get(f)", "put(f)", "fsync(f)") == "new ok ok"
        assert world.cluster[2].sh("flock -n files/a true || echo locked") == "locked\n"
