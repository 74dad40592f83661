"""What a client answers from its cache: names and attributes, `--cached-reads` and `--outage-reads`."""

import fcntl
import itertools
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress
from functools import partial

import pytest

from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.networks import usable_network
from tests.support.sizes import long_only, sized
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True
pytestmark = pytest.mark.mount
PATHS = "files/rw", "files/ro:ro", "kv/app:ro", "secrets/secret/app:ro"
EXCLUSIVE = os.O_CREAT | os.O_EXCL
READ = "files/ro/d/f", "kv/app/key", "secrets/secret/app/db"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1, network=usable_network(3)) as cluster:
        open_secrets(cluster.start())
        cluster[1].sh("mkdir -p files/rw files/ro/d kv/app secrets/secret/app; ln -s d/f files/ro/link")
        yield cluster


@pytest.fixture
def member(cluster: Cluster) -> Node:
    cluster.extend()
    return cluster[1]


@pytest.fixture(scope="module")
def client(cluster: Cluster) -> Iterator[ClientHost]:
    """Its kernel caches no name, so each use of one reaches the daemon, as it does after a second."""
    line = make_export(cluster[1], "all", *PATHS, "--cached-reads", "--outage-reads", "1h")
    with closing(ClientHost(2, cluster.network, deadline_s=900)) as host:
        host.options = "entry_timeout=0,attr_timeout=0"
        yield host.attach(line)


@contextmanager
def paused(node: Node) -> Iterator[None]:
    node.pause()
    try:
        yield
    finally:
        node.resume()


def wait_calls(client: ClientHost, work: Callable[[], object], count: int) -> None:
    """Waits until some work takes that many calls: more while a confirmation is late, but never fewer."""
    counts = []

    def is_reached() -> bool:
        before = client.figure("calls_total")
        work()
        counts.append(client.figure("calls_total") - before)
        assert counts[-1] >= count, "the cache has answered what only the member may"
        return counts[-1] == count

    assert wait_for(is_reached, DEADLINE_S), counts[-20:]


def wait_refreshed(client: ClientHost) -> None:
    changed_s = time.monotonic()

    def is_refreshed() -> bool:
        return time.monotonic() - (3600 - client.figure("outage_reads_left_seconds")) > changed_s

    assert wait_for(is_refreshed, DEADLINE_S)


def write_all(member: Node, text: str) -> None:
    for path in READ:
        (member.mountpoint / path).write_text(text)


def wait_all(client: ClientHost, text: str) -> None:
    def is_shown() -> bool:
        with suppress(FileNotFoundError):
            return all((client.mountpoint / path).read_text() == text for path in READ)
        return False

    assert wait_for(is_shown, DEADLINE_S)


def test_below_a_writable_path_only_opens_and_absent_names_take_a_call(
    member: Node, client: ClientHost
) -> None:
    member.sh("mkdir files/rw/a; echo one > files/rw/a/f")
    path = client.mountpoint / "files/rw/a/f"
    wait_calls(client, path.stat, 0)
    member.sh("cat files/rw/a/f")
    assert wait_for(lambda: path.stat().st_atime_ns > path.stat().st_mtime_ns, DEADLINE_S)
    for _ in range(3):  # the first time takes a call with any cache
        wait_calls(client, path.read_text, 1)
        wait_calls(client, path.with_name("absent").exists, 1)
    assert wait_for(lambda: not member.figure("clients_open_files"), DEADLINE_S)


@pytest.mark.parametrize("make", [os.mkdir, lambda path: path.open("x")], ids=["mkdir", "O_EXCL"])
def test_eexist_never_comes_from_the_cache(member: Node, client: ClientHost, make: Callable) -> None:
    member.sh("touch files/rw/lock")
    path = client.mountpoint / "files/rw/lock"
    wait_calls(client, path.stat, 0)
    before = client.figure("calls_total")
    with pytest.raises(FileExistsError):
        make(path)
    assert client.figure("calls_total") > before


@pytest.fixture
def open_in_new(client: ClientHost) -> Iterator[Callable[[str, int], None]]:
    """Opens a name in `files/rw/new`, which the client has just made. It stays open, as a close is a call."""
    directory = client.mountpoint / "files/rw/new"
    directory.mkdir()
    opened = [os.open(directory, os.O_PATH)]
    yield lambda name, flags: opened.append(os.open(name, flags, dir_fd=opened[0]))
    for descriptor in opened:
        os.close(descriptor)
    shutil.rmtree(directory)


@pytest.mark.needs("mounts")  # CAP_SYS_ADMIN also shows the stacks of callers
def test_o_excl_in_a_new_directory_takes_one_call(client: ClientHost, open_in_new: Callable) -> None:
    names = map(str, itertools.count())
    wait_calls(client, lambda: open_in_new(next(names), EXCLUSIVE), 1)


@pytest.mark.parametrize(("name", "flags"), [("absent", os.O_RDONLY), ("absent/absent", EXCLUSIVE)])
def test_enoent_in_a_new_directory_never_comes_from_the_cache(
    client: ClientHost, open_in_new: Callable, name: str, flags: int
) -> None:
    for _ in range(10):
        wait_calls(client, partial(pytest.raises, FileNotFoundError, open_in_new, name, flags), 1)


@pytest.mark.needs("mounts")
def test_o_excl_on_a_read_only_mount_gives_eexist_for_the_clients_own_file(
    client: ClientHost, open_in_new: Callable
) -> None:
    client.sh("touch files/rw/new/own")
    remount = "mount", "-i", str(client.mountpoint), "-o"
    subprocess.run([*remount, "remount,ro"], check=True)  # the kernel also forgets the file's name
    try:
        with pytest.raises(FileExistsError):
            open_in_new("own", EXCLUSIVE)
    finally:
        subprocess.run([*remount, "remount,rw"], check=True)


def test_cached_reads_take_no_call_and_follow_each_change(member: Node, client: ClientHost) -> None:
    script = (
        f"cat {' '.join(READ)} files/ro/link; ls -l files/ro/d kv/app secrets/secret/app; ! ls kv/app/new"
    )
    for text in ("one", "two"):
        write_all(member, text)
        wait_all(client, text)
        wait_calls(client, lambda: client.sh(script), 0)
    records = map(json.loads, member.aspen("audit", "tail", "--path", "secret/app/db").splitlines())
    assert len({one.get("version") for one in records if one.get("client") == "all"}) >= 2
    with (member.mountpoint / "kv/app/new").open("w") as draft:
        draft.write("other hosts see this key only when it is closed")
        wait_calls(client, (client.mountpoint / "kv/app/new").exists, 0)
    member.sh("rm secrets/secret/app/db")
    assert wait_for((client.mountpoint / "kv/app/new").exists, DEADLINE_S)
    assert "new" in os.listdir(client.mountpoint / "kv/app")
    assert wait_for(lambda: not (client.mountpoint / READ[2]).exists(), DEADLINE_S)
    member.sh("mkdir -p secrets/secret/app")


def test_a_file_from_the_cache_is_an_open_file_like_any(member: Node, client: ClientHost) -> None:
    there, here = (one.mountpoint / "files/ro/log" for one in (member, client))
    there.write_text("one")
    assert wait_for(here.exists, DEADLINE_S)
    wait_calls(client, here.read_text, 0)
    with here.open() as locked, here.open() as reader, there.open("a") as writer:
        fcntl.flock(locked, fcntl.LOCK_SH)
        with pytest.raises(BlockingIOError):
            fcntl.flock(writer, fcntl.LOCK_EX | fcntl.LOCK_NB)
        there.unlink()
        os.write(writer.fileno(), b" two")
        assert wait_for(lambda: os.pread(reader.fileno(), 99, 0) == b"one two", DEADLINE_S)


def test_an_outage_shows_the_newest_state_of_what_was_read(member: Node, client: ClientHost) -> None:
    write_all(member, "old")
    member.sh("echo unread > files/rw/unread; seq 30000 > files/rw/long")
    wait_all(client, "old")
    script = f"cat {' '.join(READ)} files/ro/link; ls files/ro/d; tail -n 1 files/rw/long"
    client.sh(script)
    member.sh("cd files/ro; mkdir next; touch next/f next/g; mv d last; mv next d")
    write_all(member, "hunter2")
    wait_refreshed(client)
    with ThreadPoolExecutor(1) as pool, paused(member):
        unread = pool.submit((client.mountpoint / "files/rw/unread").read_text)
        assert client.sh(script) == "hunter2" * 4 + "f\ng\n30000\n"  # its last open waits for the outage
        assert client.sh(script) == "hunter2" * 4 + "f\ng\n30000\n"
        assert "outage_reads" in str(client.call("status")["warnings"])
        assert not unread.done() or unread.exception()
    assert not any(b"hunter2" in path.read_bytes() for path in client.state.rglob("*") if path.is_file())
    write_all(member, "after")
    wait_all(client, "after")


@long_only
@pytest.mark.parametrize("path", ["secrets/secret/own", "kv/own", "files/own"])
def test_an_outage_shows_nothing_that_the_client_has_overwritten(cluster, member, path) -> None:
    (member.mountpoint / path).write_text("old")
    with ThreadPoolExecutor(1) as pool, closing(ClientHost(3, cluster.network)) as host:
        host.attach(make_export(member, path.split("/")[0], os.path.dirname(path), "--outage-reads", "1h"))
        here = host.mountpoint / path

        def read() -> str:
            with here.open() as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                return file.read()

        assert wait_for(lambda: read() and host.figure("outage_reads_left_seconds"), DEADLINE_S)
        with here.open("r+b", buffering=0) as writer:
            writer.write(b"new")
            if path.startswith("secrets"):
                writer.close()
            with paused(member):
                assert wait_for(lambda: host.figure("outage_reads_active"), DEADLINE_S)
                wait([reading := pool.submit(read)], 2)
        assert reading.result() == "new"


@long_only
@pytest.mark.parametrize("change", ["""printf '{"A": "new"}' > db""", "rm db"], ids=["write", "remove"])
def test_an_outage_shows_no_field_of_a_secret_that_the_client_has_changed(cluster, member, change) -> None:
    def views(name: str) -> list[str]:
        return [f"cat secrets/secret/views/{name}.d/A", f". secrets/.env/secret/views/{name}; printf $A"]

    for name in ("db", "db2"):
        member.aspen("secrets", "put", f"secret/views/{name}", "A=old")
    with ThreadPoolExecutor(2) as pool, closing(ClientHost(3, cluster.network)) as host:
        host.attach(make_export(member, change.split()[0], "secrets/secret/views", "--outage-reads", "1h"))
        assert host.sh("; ".join(views("db") + views("db2"))) == "old" * 4
        member.aspen("secrets", "put", "secret/views/db2", "A=two")
        wait_refreshed(host)
        host.sh(f"cd secrets/secret/views; {change}")
        with paused(member):
            assert host.sh("; ".join(views("db2"))) == "twotwo"
            wait(reads := [pool.submit(host.sh, view, check=False) for view in views("db")], 2)
        assert [read.result() for read in reads] == ["new" if "new" in change else ""] * 2


@pytest.mark.parametrize("cause", ["revoked", "sealed", "expired", "not allowed"][: sized(1, long=4)])
def test_the_cache_gives_no_secret_after_its_right_has_ended(
    cluster: Cluster, member: Node, cause: str
) -> None:
    name, duration = cause.split()[0], {"expired": "5s", "not allowed": "0"}.get(cause, "1h")
    write_all(member, "hunter2")
    with ThreadPoolExecutor(1) as pool, closing(ClientHost(3, cluster.network)) as host:
        host.attach(make_export(member, name, *PATHS, "--cached-reads", "--outage-reads", duration))
        read = (host.mountpoint / READ[2]).read_text
        wait_calls(host, read, 0)
        if cause == "revoked":
            member.aspen("client", "revoke", name)
            assert wait_for(lambda: "refuses" in str(host.call("status")["problems"]), DEADLINE_S)
            with pytest.raises(PermissionError):
                read()
            return
        if cause == "sealed":
            member.aspen("secrets", "seal")
            assert wait_for(lambda: host.figure("outage_reads_active"), DEADLINE_S)
        with paused(member):
            assert wait_for(lambda: host.member() is None, DEADLINE_S)
            assert cause != "expired" or wait_for(
                lambda: "has expired" in str(host.call("status")), DEADLINE_S
            )
            assert not wait([reading := pool.submit(read)], 1).done
        open_secrets(cluster)
        assert reading.result() == "hunter2"


def test_the_cache_gives_no_user_what_only_another_may_read(cluster: Cluster, member: Node) -> None:
    """The kernel lets root read everything, so only the member refuses it."""
    member.sh(
        "mkdir files/home; cd files/home; umask 77; mkdir d; touch d/name; echo own > f; chown 1234 d f"
    )
    with closing(ClientHost(3, cluster.network)) as host:
        host.attach(make_export(member, "home", "files/home:ro", "--cached-reads", "--trust", "users"))
        for read in ("cat files/home/f", "ls files/home/d"):
            wait_calls(host, partial(host.sh, f"setpriv --reuid 1234 --regid 1234 --clear-groups {read}"), 0)
            assert "Permission denied" in host.sh(f"{read} 2>&1", check=False)


def test_a_cache_setting_takes_effect_or_is_refused(member: Node) -> None:
    create = "export", "create", "settings"
    assert "read-only" in member.refused(*create, "files/rw", "--cached-reads")
    assert "between 5s and 365d" in member.refused(*create, "files/rw", "--outage-reads", "2s")
    member.aspen(*create, "files/ro:ro", "--cached-reads", "--outage-reads", "1m")
    assert b"--cached-reads --outage-reads=60s" in member.aspen(*create, "kv/app:ro", "--replace")
    assert b"--" not in member.aspen(*create, "kv/app", "--replace", "--no-cached-reads", "--outage-reads=0")
