"""Members and clients of release 0.3.0 are upgraded under their keepers, while programs use the mounts.

Each `hold_` generator takes hold of something under the old daemon, yields, and checks it under the new one.
"""

import fcntl
import mmap
import os
import re
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager
from functools import partial

import pytest

from aspenfs.host import installed
from aspenfs.state_machine import levels
from tests.support.forge.gits import commit, git, make
from tests.support.mount import forking, releases
from tests.support.mount.calls import error
from tests.support.mount.clients import ClientHost, add_client, make_export, open_secrets
from tests.support.mount.clusters import WAIT_S, Cluster
from tests.support.mount.holders import ask, hold_keys, hold_status, is_locked, start
from tests.support.mount.mounting import ROOT, find_keeper, sleeps_in
from tests.support.mount.networks import usable_network
from tests.support.sizes import long_only
from tests.support.waiting import wait_for

SMALL_LOG = True
EXAMPLES = releases.COMPAT / "client-0.3.0.py.txt"

# Each program makes rounds until its input ends, and prints their numbers. Any error ends it.
ROUNDS = """
import itertools, os, pathlib, select, sqlite3, sys
name = sys.argv[1]
def rounds():
    for number in itertools.count():
        yield str(number)
        print(number, flush=True)
        if select.select([0], [], [], 0.1)[0]:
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
    with closing(releases.THIRD()) as release, forking.serving(release.path):
        yield release


def open_until_exit(stack, path, flags):
    descriptor = os.open(path, flags)
    stack.callback(error, os.close, descriptor)
    return descriptor


def hold_files(here, there, stack, opened):
    """`here` is a new directory in files/ or kv/, and `there` is the same one on another host."""
    here.mkdir()
    for name in ("data", "log", "mapped", "flock", "lockf", "kept"):
        (here / name).write_text("before")
    data, log = opened(here / "data", os.O_RDWR), opened(here / "log", os.O_WRONLY | os.O_APPEND)
    new, directory = opened(here / "new", os.O_WRONLY | os.O_CREAT | os.O_TRUNC), opened(here, os.O_RDONLY)
    mapping = stack.enter_context(mmap.mmap(opened(here / "mapped", os.O_RDWR), 0))
    locks = {"flock": fcntl.flock, "lockf": fcntl.lockf, "kept": fcntl.flock}
    holders = {name: opened(here / name, os.O_RDWR) for name in locks}
    for name, lock in locks.items():
        lock(holders[name], fcntl.LOCK_EX)
    for operation in (fcntl.LOCK_UN, fcntl.LOCK_EX) * 10:  # the last ones are in memory only
        fcntl.flock(holders["kept"], operation)
    waiting = stack.enter_context(subprocess.Popen(["flock", here / "flock", "true"]))
    stack.callback(waiting.kill)
    assert wait_for(lambda: sleeps_in(waiting.pid, "request_wait"), WAIT_S)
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
        lock(holders[name], fcntl.LOCK_UN)
    assert waiting.wait(WAIT_S) == 0
    assert wait_for(lambda: not any(is_locked(there / name, lock) for name, lock in locks.items()), WAIT_S)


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


@contextmanager
def holding(member, other, *clients):
    """Holds every tree of `member` and the files and keys of `clients`; `other` must see their changes."""
    with ExitStack() as stack:
        opened, top = partial(open_until_exit, stack), member.mountpoint
        steps = [hold_forge(member, stack), hold_topic(member, opened), hold_snapshot(member, opened)]
        steps += [
            hold_keys(member, top / "kv/keys", stack, opened, keeps_unlinked=False),  # 0.3.0 leaves neither
            hold_status(top / "cluster", stack, opened, is_handed_over=False),
        ]
        for host in (member, *clients[:1]):  # a client that restarts after its member loses its open secrets
            secret = host.mountpoint / f"secrets/secret/{host.number}"
            steps.append(hold_former_content(secret, lambda path: path.write_text("after"), opened))
        for host in (member, *clients):
            steps.append(
                hold_former_content(host.mountpoint / f"files/gone-{host.number}", os.unlink, opened)
            )
            for name in (f"files/{host.number}", f"kv/{host.number}"):
                steps.append(hold_files(host.mountpoint / name, other.mountpoint / name, stack, opened))
        for step in steps:
            next(step)
        yield
        for step in steps:
            next(step, None)


@contextmanager
def running(host, program, name):
    """Runs a program with the host's present release. The list then has the rounds that it has finished."""
    command, environment = [sys.executable, "-c", ROUNDS + program, name], os.environ | host.environment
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
    with running(host, ON_THE_MOUNT, name) as rounds:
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
def changing_release(host):
    keeper = find_keeper(host.state)
    assert release_of(host) == "0.3.0.dev0"
    yield
    assert (release_of(host), find_keeper(host.state)) == (installed.release(), keeper)


@pytest.mark.timeout(600)  # most of a minute on an idle machine
def test_programs_go_on_while_each_member_and_client_is_restarted(release):
    """One client is upgraded before its member, and one after it."""
    with Cluster(2, network=usable_network(4)) as cluster, ExitStack() as stack:
        member, other = cluster
        early, late = (stack.enter_context(closing(ClientHost(n, cluster.network))) for n in (3, 4))
        hosts = early, member, other, late
        for host in hosts:
            release.used_by(host)
        open_secrets(cluster.start())
        make_export(member)
        for client in (early, late):
            client.attach(add_client(member, "all", f"c{client.number}", member))
        with holding(member, other, early, late), working_on_the_socket(member), ExitStack() as programs:
            for host in hosts:
                programs.enter_context(working_on_the_mount(host, other))
            for host in hosts:
                with changing_release(host):
                    releases.upgrade(host)
                    host.restart()
                if host is other:
                    cluster.wait_for(lambda: member.call("status")["feature_level"] == levels.KNOWN)
        assert member.aspen("check", "--cluster").endswith(b"clean\n")
        for host in (other, late):  # the old keeper replaces a new daemon with a new one
            host.crash()
            assert release_of(host) == installed.release()
        assert not [log for host in hosts if "Traceback" in (log := host.new_log())]


@long_only
def test_a_daemon_that_crashes_after_the_installation_has_a_successor_of_the_new_release(release):
    with Cluster(1) as cluster:
        node = cluster[1]
        installation = node.base / "installation"
        installation.symlink_to(release.path)
        node.environment["PYTHONPATH"] = str(installation)
        open_secrets(cluster.start())
        with holding(node, node), working_on_the_socket(node), changing_release(node):
            node.pause()
            installation.unlink()
            installation.symlink_to(ROOT)
            node.crash()
            node.resume()
            open_secrets(cluster)
        assert "Traceback" not in node.new_log()


@pytest.mark.parametrize("old", ["member", "clients"])
def test_a_client_mount_and_the_python_client_work_with_a_member_of_the_other_release(release, old):
    with Cluster(1, network=usable_network(2)) as cluster, closing(ClientHost(2, cluster.network)) as client:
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
        printed = member.run(*python, stdin=EXAMPLES.read_bytes()).stdout
        assert printed.endswith(b"b'resize 1.png' {'from': b'web'} 1\nb'stop' {'from': b'web'} 1\n")
