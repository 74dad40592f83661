"""A new file's attributes follow its writes without a wait, take effect once, and are exact at the close."""

import contextlib
import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from operator import attrgetter

import pytest

from tests.support.faults.faultproxy import running_proxy
from tests.support.mount import losses
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.networks import ProxyNetwork
from tests.support.waiting import DEADLINE_S, pause, wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount
USER = 1234
summary = attrgetter("st_mode", "st_uid", "st_gid", "st_mtime", "st_size")


class World:
    """A client that trusts root, and reaches each of two members through a proxy."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        cluster = stack.enter_context(Cluster(2, network=ProxyNetwork(3)))
        open_secrets(cluster.start())
        cluster[1].sh("mkdir -m 777 files/all")
        self.stored = cluster[1].mountpoint / "files/all"
        self.proxies = {}
        pinned = []
        for node in cluster:
            address, port = cluster.network.listen(node.number).split(":")
            self.proxies[node.number] = stack.enter_context(running_proxy(address, int(port)))
            pinned += ["--address", self.proxies[node.number].address]
        self.host = stack.enter_context(contextlib.closing(ClientHost(3, cluster.network)))
        self.host.attach(make_export(cluster[1], "all", "files", "--trust", "root", *pinned))

    @contextlib.contextmanager
    def holding(self, way: str) -> Iterator[None]:
        """Holds the calls ("there") or the answers ("back") during the body, and then loses them. The client
        goes on at the other member.
        """
        proxy = self.proxies[self.host.wait_connected()]
        connections = self.host.figure("connections_total")
        with losses.reconnecting(self.host):
            proxy.refusing = True
            getattr(proxy, way).hold()
            yield
            assert self.host.figure("connections_total") == connections, "a call has waited for its answer"
            proxy.call(proxy.reset)
        proxy.call(proxy.heal)
        proxy.refusing = False


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with contextlib.ExitStack() as stack:
        yield World(stack)


@pytest.fixture
def caller(world: World) -> Iterator[Caller]:
    with contextlib.closing(Caller(world.host.mountpoint / "files/all", DEADLINE_S)) as caller:
        world.host.left.append(caller.process)
        yield caller


def create(caller: Caller, name: str) -> None:
    caller.prepare(f"f = open({name!r}, O_WRONLY | O_CREAT | O_EXCL, 0o600)", "write(f, b'one')")


def test_attributes_that_no_member_has_seen_are_replayed_in_order_with_the_writes(world, caller) -> None:
    create(caller, "replayed")
    with world.holding("there"):
        caller.prepare("write(f, b',')", "utime(f, (5, 5))", "write(f, b'two')", "utime(f, (7, 7))")
        assert caller("fchown(f, 11, 12)", "fchmod(f, 0o640)") == "ok ok"
    assert caller("close(f)") == "ok"
    assert (world.stored / "replayed").read_text() == "one,two"
    assert summary((world.stored / "replayed").stat()) == (0o100640, 11, 12, 7, 7)


def test_a_mode_whose_answer_is_lost_does_not_undo_a_later_one_of_another_host(world, caller) -> None:
    stored = world.stored / "once"
    create(caller, "once")
    with world.holding("back"):
        assert caller("write(f, b'+') and fchmod(f, 0o640)") == "ok"
        assert wait_for(lambda: stored.stat().st_mode == 0o100640, DEADLINE_S)
        stored.chmod(0o400)
    assert caller("close(f)") == "ok"
    assert (stored.stat().st_mode, stored.read_text()) == (0o100400, "one+")


def test_close_reports_a_refused_mode_and_no_later_write_lands_without_it(world, caller) -> None:
    stored = world.stored / "refused"
    caller.prepare(f"setgroups([]) or setgid({USER}) or setuid({USER})")
    create(caller, "refused")
    caller.prepare("fchmod(f, 0o666)", "fsync(f)")
    with world.holding("there"):
        assert caller("write(f, b'+') and fchmod(f, 0o600)", "write(f, b'private')") == "ok 7"
        os.chown(stored, 0, 0)
    assert caller("close(f)") == "EPERM"
    assert (stored.stat().st_mode, stored.read_text()) == (0o100666, "one+")


def test_a_mode_that_the_member_forbids_fails_at_once(caller) -> None:
    create(caller, "setuid")
    assert caller("write(f, b'+') and fchmod(f, 0o4755)", "close(f)") == "EPERM ok"


def test_fstat_gives_the_times_that_the_file_keeps(world, caller) -> None:
    """git records them in its index before it closes the file."""
    create(caller, "exact")
    caller.prepare("write(f, b'+') and fchmod(f, 0o640) or (seen := fstat(f)) and close(f)")
    stored = (world.stored / "exact").stat()
    assert caller("seen.st_mtime_ns", "seen.st_ctime_ns") == f"{stored.st_mtime_ns} {stored.st_ctime_ns}"


def test_a_restart_of_the_client_keeps_the_attributes_that_no_member_has_seen(world, caller) -> None:
    create(caller, "restarted")
    proxy = world.proxies[world.host.wait_connected()]
    proxy.there.hold()
    assert caller("write(f, b'+') and fchmod(f, 0o640)", "utime(f, (7, 7))") == "ok ok"
    with losses.reconnecting(world.host), ThreadPoolExecutor() as pool:
        restart = pool.submit(world.host.restart)
        pause(1.5)  # the restart begins to wait for the member's answers
        proxy.call(proxy.heal)
        restart.result()
    assert caller("close(f)") == "ok"
    assert summary((world.stored / "restarted").stat()) == (0o100640, 0, 0, 7, 4)


def test_no_write_lands_without_a_mode_that_a_crash_of_the_client_has_lost(world, caller) -> None:
    stored = world.stored / "crashed"
    create(caller, "crashed")
    caller.prepare("fchmod(f, 0o644)", "fsync(f)")
    proxy = world.proxies[world.host.wait_connected()]
    proxy.there.hold()
    assert caller("write(f, b'+') and fchmod(f, 0o600)") == "ok"
    with losses.reconnecting(world.host):
        os.kill(world.host.pid, signal.SIGKILL)
        proxy.call(proxy.reset)
        proxy.call(proxy.heal)
        world.host.await_successor()
    assert caller("write(f, b'private')", "close(f)") == "EIO EIO"
    assert (stored.stat().st_mode, stored.read_text()) == (0o100644, "one")
