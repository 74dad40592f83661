"""A takeover while the object store is silent: its callers go on waiting, and nobody else waits."""

import contextlib
from collections.abc import Iterator

import pytest

from aspenfs.features.client_mounts.core.protocol import CALLS_MAX
from aspenfs.limits import MIB
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.evaluating import Caller
from tests.support.mount.mounting import sleeps_in
from tests.support.mount.networks import ProxyNetwork
from tests.support.mount.storing import assert_reads, wait_moved, write
from tests.support.object_store.proxy import Proxy, healthy, silent
from tests.support.object_store.servers import Rclone
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for

SIZE = 300_000


class Scene:
    """A member with upload=through, and its client."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack, self.proxy = stack, stack.enter_context(Proxy(stack.enter_context(Rclone())))
        cluster = Cluster(1, network=ProxyNetwork(2), options="upload=through,cache_bytes=32M")
        self.member, self.client = stack.enter_context(cluster)[1], ClientHost(2, cluster.network)
        stack.callback(self.client.close)
        self.member.extra.update(self.proxy.environment)
        self.member.init("--chunks", "s3://chunks/demo")
        open_secrets(cluster)
        self.client.attach(make_export(self.member))

    def caller(self, node: Node, *lines: str) -> Caller:
        caller = Caller(node.mountpoint / "files", DEADLINE_S)
        node.left.append(caller.process)
        self._stack.callback(caller.close)
        return caller.prepare(*lines)

    def waiter(self, node: Node, *lines: str) -> Caller:
        """Returns a process that has sent the last of these calls to the daemon."""
        caller = self.caller(node, *lines[:-1]).begin(lines[-1])
        assert wait_for(lambda: sleeps_in(caller.process.pid, "request_wait_answer"), DEADLINE_S)
        return caller

    def restart(self, node: Node) -> None:
        node.restart("-o", "pause_max=60")  # the keeper kills a daemon that waits for the store
        assert node.figure("crashes") == 0

    def mend(self) -> None:
        self.proxy.always = healthy
        self.proxy.released.set()


@pytest.fixture
def scene() -> Iterator[Scene]:
    with contextlib.ExitStack() as stack:
        yield Scene(stack)


def test_calls_wait_for_their_upload_through_restarts_of_member_and_client(scene: Scene) -> None:
    scene.proxy.always, put = silent, f"write(f, urandom({SIZE}))"
    waiters, idle = [], []
    for node in (scene.member, scene.client):
        opened = f"f = open('%s{node.number}', O_WRONLY | O_CREAT | %s)"
        waiters += [
            scene.waiter(node, opened % ("synced", 0), put, "fsync(f)"),
            scene.waiter(node, opened % ("closed", 0), put, "close(f)"),
            scene.waiter(node, opened % ("log", "O_APPEND | O_DSYNC"), f"count = {put}"),
        ]
        copy = "libc.copy_file_range(g, None, f, None, 1, 0) != 1 or None"  # not every Python has that call
        for name, call in {"allocated": "posix_fallocate(f, 0, 1)", "copied": copy}.items():
            first = opened % (name, 0), put, "g = open(f'/proc/self/fd/{f}', O_RDONLY)"
            second = opened % (name, "O_DSYNC"), "lseek(f, 1, 0)", "libc = __import__('ctypes').CDLL(None)"
            waiters.append(scene.waiter(node, *first, *second, call))
        idle += [scene.caller(node, opened % (name, 0), put) for name in ("a", "b")]
    scene.restart(scene.member)
    scene.client.sh("ls files")
    scene.restart(scene.client)
    calls = ["close(f)", "fsync(open(f'/proc/self/fd/{f}', O_RDONLY))"] * 2
    waiters += map(Caller.begin, idle, calls, strict=False)
    assert scene.client.sh("echo on > kv/a; cat kv/a") == "on\n"
    assert [caller.has_result(0.05) and caller.result() for caller in waiters] == [False] * len(waiters)
    scene.mend()
    assert [caller.result() for caller in waiters] == ["ok"] * len(waiters)
    assert set(scene.member.sh("stat -c %s files/*").split()) == {str(SIZE)}


@long_only
def test_a_restart_waits_neither_for_a_full_cache_nor_for_a_cold_read(scene: Scene) -> None:
    member = scene.member
    write(member, "cold", 64 * MIB)
    wait_moved(member)
    member.restart()  # which drops the chunks in memory
    scene.proxy.always, before = silent, len(scene.proxy.requests)
    reader = scene.caller(member, "f = open('cold', O_RDONLY)").begin(f"len(pread(f, {64 * MIB}, 0))")
    assert wait_for(lambda: "GET" in [one.method for one in scene.proxy.requests[before:]], DEADLINE_S)
    appender = scene.caller(member, "f = open('log', O_WRONLY | O_CREAT | O_APPEND)")
    appender.begin(f"sum(write(f, urandom({MIB})) for _ in range(64))")
    assert not appender.has_result(5)
    scene.restart(member)
    assert member.sh("flock files/lock echo locked") == "locked\n"
    assert not reader.has_result()
    scene.mend()
    assert reader.result() == appender.result() == int(member.sh("stat -c %s files/log")) == 64 * MIB
    assert_reads(member, "cold", 64 * MIB)


@long_only
def test_a_client_restarts_while_a_mapping_waits_for_its_upload(scene: Scene) -> None:
    lines = "from mmap import mmap", f"f = new('a', bytes({SIZE}))", "m = mmap(f, 0)"
    mapper = scene.caller(scene.client, *lines, f"m[:] = b'x' * {SIZE}")
    scene.proxy.always, before = silent, len(scene.proxy.requests)
    mapper.begin("m.flush()")
    assert wait_for(lambda: "PUT" in [one.method for one in scene.proxy.requests[before:]], DEADLINE_S)
    scene.restart(scene.client)
    assert "abandoning the requests" not in (scene.client.state / "daemon.log").read_text()
    assert not mapper.has_result()
    scene.mend()
    assert mapper.result() == "ok"
    assert scene.member.sh("cat files/a") == "x" * SIZE


@long_only
def test_a_full_cache_holds_up_only_the_writer_on_a_client_also_through_restarts(scene: Scene) -> None:
    client, block = scene.client, MIB // 16
    scene.proxy.always = silent
    appender = scene.caller(client, "f = open('log', O_WRONLY | O_CREAT | O_APPEND)")
    appender.begin(f"sum(write(f, urandom({block})) for _ in range({40 * MIB // block}))")
    assert wait_for(lambda: scene.member.figure("objects_cache_waits_total"), DEADLINE_S)
    for node in (client, scene.member):
        assert client.sh("echo on | tee kv/a > files/a; cat kv/a files/a", timeout_s=20) == "on\non\n"
        scene.restart(node)
    assert not appender.has_result()
    scene.mend()
    assert (appender.result(), appender("close(f)")) == (40 * MIB, "ok")
    assert int(scene.member.sh("stat -c %s files/log")) == 40 * MIB


@long_only
def test_a_full_cache_takes_the_writes_that_are_on_their_way_and_only_those(scene: Scene) -> None:
    client, member = scene.client, scene.member
    member.restart("-o", "cache_bytes=16M")
    scene.proxy.always = silent
    lines = "f = open(str(getpid()), O_WRONLY | O_CREAT | O_APPEND)", f"data = urandom({8 * MIB})"
    writers = [scene.caller(client, *lines) for _ in range(8)]
    for writer in writers:
        writer.begin("write(f, data)")
    assert wait_for(lambda: member.figure("objects_cache_waits_total"), DEADLINE_S)
    assert client.sh("echo on | tee kv/a > files/a; cat kv/a files/a", timeout_s=20) == "on\non\n"
    assert member.figure("objects_cache_bytes") < 19 * MIB
    scene.mend()
    assert [(writer.result(), writer("close(f)")) for writer in writers] == [(8 * MIB, "ok")] * 8


@long_only
def test_a_client_reaches_its_keys_however_many_calls_wait_for_the_store(scene: Scene) -> None:
    client, count = scene.client, CALLS_MAX + 6
    caller = scene.caller(client, "from concurrent.futures import ThreadPoolExecutor")
    caller.prepare(f"files = [open(str(n), O_WRONLY | O_CREAT) for n in range({count})]")
    scene.proxy.always = silent
    caller.prepare("[write(f, urandom(20_000)) for f in files]")
    before = client.figure("calls_total")
    caller.prepare(f"syncs = ThreadPoolExecutor({count}).map(fsync, files)")
    assert wait_for(lambda: client.figure("calls_total") > before + count // 2, DEADLINE_S)
    assert client.sh("echo on > kv/a; cat kv/a; ls files/0", timeout_s=20) == "on\nfiles/0\n"
    scene.restart(client)
    scene.mend()
    assert caller("len(list(syncs))") == str(count)
