"""Members and clients of a release are upgraded under their keepers, while programs use the mounts.

Each `hold_` generator takes hold of something under the old daemon, yields, and checks it under the new one.
"""

import fcntl
import mmap
import os
import re
import socket
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest

from aspenfs.host.installation import installed
from aspenfs.state_machine import levels
from tests.support.forge.gits import commit, git, make
from tests.support.mount import forking, holders, releases
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.holders import ask, is_locked, start
from tests.support.mount.mounting import ROOT, find_keeper, sleeps_in
from tests.support.mount.networks import usable_network
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True

# Each program makes rounds until its input ends, and prints their numbers. Any error ends it.
ROUNDS = """
import itertools, os, pathlib, select, sqlite3, sys
name = sys.argv[1]
def rounds(pause_s=0.1):
    for number in itertools.count():
        yield str(number)
        print(number, flush=True)
        if select.select([0], [], [], pause_s)[0]:
            return
"""
ON_THE_MOUNT = """
database = sqlite3.connect(f"files/{name}.db", isolation_level=None)
database.execute("create table rounds (number)")
for number in rounds():
    database.execute("insert into rounds values (?)", [number])
    for tree in ("files", "kv"):
        pathlib.Path(f"{tree}/{name}.draft").write_text(number)
        os.rename(f"{tree}/{name}.draft", f"{tree}/{name}.last")
        with open(f"{tree}/{name}.log", "a") as log:
            print(number, file=log)
"""
# A key's draft is stored a second after its first byte. So a takeover meets one only if new ones keep coming.
WITH_A_DRAFT = """
key, draft = pathlib.Path(f"kv/{name}.whole"), None
for number in rounds(pause_s=0.5):
    if draft:
        draft.write(b"second")
        draft.close()
        assert key.read_text() == "first second"
    draft = key.open("wb", buffering=0)
    draft.write(b"first ")
"""
ON_THE_SOCKET = """
from aspenfs.client import Client, Op
with Client(timeout_s=120) as aspen, aspen.lock(name, ttl_s=600) as lock:
    changes = aspen.watch(f"{name}.log", exact=True)
    for number in rounds():
        aspen.topic(name).publish(number)
        assert aspen.txn([lock.fence], [Op.append(f"{name}.log", f"{number} ")]).revision == next(changes)[0]
"""


@pytest.fixture(scope="module")
def release():
    with closing(releases.PREVIOUS()) as release, forking.serving(release.path):
        yield release


def hold_files(here, there, stack, opened):
    """`here` is a new directory in files/ or kv/, and `there` is the same one on another host."""
    here.mkdir()
    for name in ("data", "log", "mapped", "flock", "lockf", "kept"):
        (here / name).write_text("before")
    data, log = opened(here / "data", os.O_RDWR), opened(here / "log", os.O_WRONLY | os.O_APPEND)
    new, directory = opened(here / "new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), opened(here, os.O_RDONLY)
    mapping = stack.enter_context(mmap.mmap(opened(here / "mapped", os.O_RDWR), 0))
    locks = {"flock": fcntl.flock, "lockf": fcntl.lockf, "kept": fcntl.flock}
    locked = {name: opened(here / name, os.O_RDWR) for name in locks}
    for name, lock in locks.items():
        lock(locked[name], fcntl.LOCK_EX)
    for operation in (fcntl.LOCK_UN, fcntl.LOCK_EX) * 10:  # the last ones are in memory only
        fcntl.flock(locked["kept"], operation)
    waiting = stack.enter_context(subprocess.Popen(["flock", here / "flock", "true"]))
    stack.callback(waiting.kill)
    assert wait_for(lambda: sleeps_in(waiting.pid, "request_wait"), DEADLINE_S)
    os.write(data, b"B")
    os.write(new, b"first")
    mapping[:1] = b"B"
    numbers = {path.name: path.stat().st_ino for path in here.iterdir()}
    yield
    assert {name: os.stat(name, dir_fd=directory).st_ino for name in os.listdir(directory)} == numbers
    for descriptor, more in ((data, b"E"), (log, b" after"), (new, b" second")):
        os.write(descriptor, more)
        os.fsync(descriptor)
    mapping[1:2] = b"E"
    mapping.flush()
    wanted = {"data": "BEfore", "mapped": "BEfore", "log": "before after", "new": "first second"}
    assert {name: (there / name).read_text() for name in wanted} == wanted
    assert waiting.poll() is None
    for name, lock in locks.items():
        assert is_locked(there / name, lock), name
        lock(locked[name], fcntl.LOCK_UN)
    assert waiting.wait(DEADLINE_S) == 0
    assert wait_for(
        lambda: not any(is_locked(there / name, lock) for name, lock in locks.items()), DEADLINE_S
    )


def hold_former_content(path, change, opened):
    path.write_text("before")
    reader = opened(path, os.O_RDONLY)
    assert os.read(reader, 2) == b"be"
    change(path)
    yield
    os.posix_fadvise(reader, 0, 0, os.POSIX_FADV_DONTNEED)
    assert os.read(reader, 99) == b"fore"


def hold_forge(node, stack):
    node.aspen("forge", "create", "app")
    bare, work = node.mountpoint / "forge/app.git", make(node.base / "work", 1)
    git(work, "push", str(bare), "main")
    reader = start(stack, bare, "cat-file", "--batch-check=%(objecttype)")
    assert ask(reader, "main\n") == "commit"
    with (node.mountpoint / "forge/app/branches/main/f").open() as view:
        yield
        assert view.read() == (work / "f").read_text()
    assert ask(reader, "main:f\n") == "blob"
    second = commit(work, "g", "more")
    git(work, "push", str(bare), "main")
    assert git(bare, "rev-parse", "main") == second
    assert git(bare, "fsck", "--full", "--strict") == ""


def hold_forge_text(node, opened):
    """`hold_forge` has made the repository."""
    issues = node.mountpoint / "forge/app/issues"
    node.aspen("issue", "create", "app", "Held", "-m", "before")
    text = opened(issues / "1/body.md", holders.REPLACE)
    os.write(text, b"first")
    yield
    os.write(text, b" second\n")
    os.fsync(text)
    assert b"first second" in node.aspen("issue", "show", "app", "1")


def hold_topic(node, opened):
    topic = node.mountpoint / "topics/held"
    topic.mkdir()
    (topic / "publish").write_text("before\n")
    publish, message = opened(topic / "publish", os.O_WRONLY), opened(topic / "0/0", os.O_RDONLY)
    yield
    os.write(publish, b"after\n")
    os.fsync(publish)
    assert os.read(message, 99) == b"before"
    assert node.aspen("topic", "consume", "held") == b"before\nafter\n"


def hold_snapshot(node, opened):
    node.sh("echo before > files/frozen")
    node.aspen("snapshot", "create", "old")
    reader = opened(node.mountpoint / ".snapshots/old/files/frozen", os.O_RDONLY)
    yield
    node.sh("echo after > files/frozen")
    assert os.read(reader, 99) == b"before\n"


def holding(member, other, *clients, crashes=False):
    """Holds every tree of `member` and of `clients`; `other` must see their changes."""
    is_handed_over, top = not crashes, member.mountpoint

    def of_member(stack, opened):
        yield from (hold_forge(member, stack), hold_topic(member, opened), hold_snapshot(member, opened))
        yield holders.hold_status(top / "cluster", stack, opened, is_handed_over=is_handed_over)
        yield holders.hold_directories_of_secrets(top / "secrets/secret/directories", opened)
        if is_handed_over:
            yield hold_forge_text(member, opened)
            yield holders.hold_topic_files(top / "topics/files", opened)
            yield holders.hold_transit_request(top / "secrets/transit/held", opened)

    def places(host, name):
        return [one.mountpoint / f"{name}-{host.number}" for one in (host, other)]

    def of_files(host, stack, opened):
        yield hold_former_content(places(host, "files/gone")[0], os.unlink, opened)
        for tree in ("files", "kv"):
            yield hold_files(*places(host, f"{tree}/held"), stack, opened)

    def of_values_and_names(host, stack, opened):
        secret = places(host, "secrets/secret/read")[0]
        yield hold_former_content(secret, lambda path: path.write_text("after"), opened)
        yield holders.hold_keys(member, places(host, "kv/keys")[0], stack, opened)
        yield holders.hold_key_drafts(*places(host, "kv/drafts"), opened)
        yield holders.hold_key_readers(*places(host, "kv/readers"), opened, is_handed_over=is_handed_over)
        yield holders.hold_secrets(
            *places(host, "secrets/secret/held"), opened, is_handed_over=is_handed_over
        )
        for tree in ("files", "kv"):
            yield holders.hold_names(*places(host, f"{tree}/names"), stack)
        yield holders.hold_directories(*places(host, "files/directories"), opened)
        if "inotify" in host.options:
            yield holders.hold_watch(*places(host, "files/watched"), stack)

    of_hosts = [partial(one, host) for one in (of_files, of_values_and_names) for host in (member, *clients)]
    return holders.held_by_processes([of_member, *of_hosts])


def directories_of(client):
    here = client.mountpoint / f"secrets/secret/directories-{client.number}"
    return lambda stack, opened: [holders.hold_directories_of_secrets(here, opened)]


@contextmanager
def running(host, program, *arguments):
    """Runs a program with the host's present release. The list then has the rounds that it has finished."""
    command, environment = [sys.executable, "-c", ROUNDS + program, *arguments], os.environ | host.environment
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, cwd=host.mountpoint, env=environment, **pipes) as process:
        rounds = process.stdout.readline().split()
        yield rounds
        process.stdin.close()
        rounds += process.stdout.read().split()
    assert process.returncode == 0


@contextmanager
def working_on_the_mount(host, other):
    name = f"by-{host.number}"
    with running(host, ON_THE_MOUNT, name) as rounds, running(host, WITH_A_DRAFT, name):
        yield
    assert other.sh(f"sqlite3 files/{name}.db 'select * from rounds'").split() == rounds
    for tree in ("files", "kv"):
        assert other.sh(f"cat {tree}/{name}.log {tree}/{name}.last").split() == [*rounds, rounds[-1]]


@contextmanager
def working_on_the_socket(node):
    node.aspen("topic", "create", "service")
    with running(node, ON_THE_SOCKET, "service") as rounds:
        yield
    assert node.aspen("topic", "consume", "service").decode().split() == rounds
    assert node.sh("cat kv/service.log").split() == rounds


def release_of(host):
    return re.search(r", release (\S+)", host.aspen("status", check=False).decode())[1]


@contextmanager
def changing_release(release, host):
    keeper = find_keeper(host.state)
    assert release_of(host) == release.version != installed.release()
    yield
    assert (release_of(host), find_keeper(host.state)) == (installed.release(), keeper)


@pytest.mark.timeout(600)  # most of a minute on an idle machine
@pytest.mark.needs("tracing")
def test_programs_go_on_while_each_member_and_client_is_restarted(release):
    """One client is upgraded before its member, and one after it."""
    with Cluster(2, network=usable_network(4)) as cluster, ExitStack() as stack:
        member, other = cluster
        early, late = (stack.enter_context(closing(ClientHost(n, cluster.network))) for n in (3, 4))
        hosts = early, member, other, late
        for host in hosts:
            release.used_by(host)
        member.options = late.options = "inotify"
        open_secrets(cluster.start())
        make_export(member)
        for client in (early, late):
            client.attach(add_client(member, "all", f"c{client.number}", member))
        with (
            holding(member, other, early, late),
            working_on_the_socket(member),
            ExitStack() as programs,
        ):
            for host in hosts:
                programs.enter_context(working_on_the_mount(host, other))
            for host in hosts:
                with changing_release(release, host):
                    releases.upgrade(host)
                    host.restart()
                if host is other:
                    cluster.wait_for(lambda: member.call("status")["feature_level"] == levels.KNOWN)
        assert member.aspen("check", "--cluster").endswith(b"clean\n")
        with holders.held_by_processes([directories_of(client) for client in (early, late)]):
            member.restart()
            for host in (other, late):  # the old keeper replaces a new daemon with a new one
                host.crash()
                assert release_of(host) == installed.release()
        assert not [log for host in hosts if "Traceback" in (log := host.new_log())]


@contextmanager
def member_and_client(network=usable_network):
    """Yields a cluster of one node and a host for a client. Neither is started."""
    with Cluster(1, network=network(2)) as cluster, closing(ClientHost(2, cluster.network)) as client:
        yield cluster, client


@long_only
def test_a_daemon_that_crashes_after_the_installation_has_a_successor_of_the_new_release(release):
    with member_and_client() as (cluster, client):
        member = cluster[1]
        for host in (member, client):
            (host.base / "installation").symlink_to(release.path)
            host.environment["PYTHONPATH"] = str(host.base / "installation")
        open_secrets(cluster.start())
        client.attach(make_export(member))
        with holding(member, member, client, crashes=True), working_on_the_socket(member):
            for host in (client, member):
                with changing_release(release, host):
                    host.pause()
                    (host.base / "installation").unlink()
                    (host.base / "installation").symlink_to(ROOT)
                    host.crash()
                    host.resume()
                    open_secrets(cluster)
        assert "Traceback" not in member.new_log() + client.new_log()


@long_only
def test_the_old_release_takes_the_mount_back_from_a_successor_that_fails(release):
    """So a successor must leave the ledger in a form that the old release can read."""
    with member_and_client(Loopback) as (cluster, client), socket.create_server(("127.0.0.1", 0)) as taken:
        member = cluster[1]
        for host in (member, client):
            release.used_by(host)
        open_secrets(cluster.start())
        client.attach(make_export(member))
        with holding(member, member, client):
            releases.upgrade(member)
            assert "in use" in member.refused("restart", "-o", f"http=127.0.0.1:{taken.getsockname()[1]}")
            member.await_successor()
            assert release_of(member) == release.version
        assert "Traceback" not in client.new_log()


def check_service_follows(member, command):
    environment = os.environ | member.environment
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as service:
        try:
            assert service.stdout.readline() == "the greeting is hello\n"
            member.sh("mkdir kv/svc; printf hi > kv/svc/greeting")
            assert "the greeting is hi\n" in service.stdout
        finally:
            service.kill()


@pytest.mark.parametrize("old", ["member", "clients"])
def test_a_client_mount_and_the_python_client_work_with_a_member_of_the_other_release(release, old):
    with member_and_client() as (cluster, client):
        member = cluster[1]
        release.used_by(member if old == "member" else client)
        open_secrets(cluster.start())
        client.attach(make_export(member))
        for writer, reader in ((client, member), (member, client)) * 2:
            writer.sh(f"for tree in files kv secrets/secret; do echo {writer.number} > $tree/a; done")
            assert reader.sh("cat files/a kv/a secrets/secret/a").split() == [str(writer.number)] * 3
        client.sh("for tree in files kv secrets/secret; do mv $tree/a $tree/b; rm $tree/b; done")
        assert member.sh("find files kv secrets/secret -type f") == ""

        member.aspen("topic", "create", "jobs")
        python = "env", f"PYTHONPATH={client.environment['PYTHONPATH']}", sys.executable, "-"
        examples = releases.COMPAT / "client-0.4.0.py.txt"  # later releases have the same examples
        printed = member.run(*python, stdin=examples.read_bytes()).stdout
        assert printed.endswith(b"b'resize 1.png' {'from': b'web'} 1\nb'stop' {'from': b'web'} 1\n")
        check_service_follows(member, [*python[:-1], releases.COMPAT / "service-0.4.0.py.txt"])
