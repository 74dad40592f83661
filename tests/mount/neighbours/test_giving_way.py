"""A busy caller of a mount, a client mount or the HTTP API waits, and only for as long as it should."""

import itertools
import os
import signal
import socket
import subprocess
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from aspenfs.client.connection import ControlClient
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import alive
from tests.support.mount.networks import free_port
from tests.support.waiting import DEADLINE_S, pause, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
HERE = Path(__file__).parent
PYTHON = "/usr/bin/python3"  # other users may be unable to read that of the tests
_uids = itertools.count(4321)
# Each thread writes its key until all have done so twice, so one that starves keeps the program running.
WRITERS = """
import sys, threading
counts = [0] * int(sys.argv[2])
def write(number):
    while min(counts) < 2:
        with open(f"{sys.argv[1]}/{number}", "w") as file:
            file.write(str(counts[number]))
        with open(f"{sys.argv[1]}/{number}") as file:
            assert file.read() == str(counts[number])
        counts[number] += 1
for number in range(len(counts)):
    threading.Thread(target=write, args=(number,)).start()
"""


@pytest.fixture(scope="module")
def shared_member():
    """A node on which a caller waits after its first change, until something ends that wait."""
    port = free_port()
    with Cluster(1, network=Loopback(2), options=f"http=127.0.0.1:{port}") as cluster:
        node = cluster[1]
        node.extra = {"PYTHONPATH": f"{HERE / 'never_idle'}:{HERE.parents[2]}"}
        node.port = port
        open_secrets(cluster.start())
        node.aspen("kv", "put", "port", "5432")
        node.cluster = cluster
        yield node


@pytest.fixture
def member(shared_member):
    """That node, with a new user who has not made a change yet."""
    if not shared_member.lives:
        shared_member.start()
        open_secrets(shared_member.cluster)
    shared_member.extend()
    shared_member.uid = uid = next(_uids)
    shared_member.sh(f"install -d -o {uid} kv/{uid} files/{uid}")
    return shared_member


@contextmanager
def running(*command, uid, **options):
    with subprocess.Popen(command, user=uid, group=uid, extra_groups=[], **options) as process:
        try:
            yield process
        finally:
            process.kill()


def wait_until_waiting(node, operation):
    """Waits until `aspen top` lists a request as waiting, which it does after a second."""

    def is_listed():
        with ControlClient(str(node.state / "ctl.sock"), timeout_s=DEADLINE_S) as client:
            report = next(filter(None, client.stream("requests.top", interval_ms=200)))
        return operation in {f"{row['group']} {row['operation']}" for row in report["waiting"]}

    assert wait_for(is_listed)


@contextmanager
def waiting_writer(node, prologue=""):
    """Starts a shell whose second key waits."""
    script = f"{prologue}echo 1 > first; echo 2 > second"
    with running("sh", "-c", script, cwd=node.mountpoint / f"kv/{node.uid}", uid=node.uid) as writer:
        wait_until_waiting(node, "kv create")
        yield writer


def test_others_go_on_while_a_busy_user_waits_and_a_restart_ends_the_wait(member):
    with waiting_writer(member) as writer:
        assert member.sh(f"cat kv/port kv/{member.uid}/first") == "54321\n"
        assert writer.poll() is None
        member.restart()
        assert writer.wait(DEADLINE_S) == 0
    assert member.sh(f"cat kv/{member.uid}/second") == "2\n"


def test_a_signal_ends_the_wait(member):
    with waiting_writer(member, "trap : USR1; ") as writer:
        writer.send_signal(signal.SIGUSR1)
        assert writer.wait(DEADLINE_S) == 0
    assert member.sh(f"cat kv/{member.uid}/second") == "2\n"


def test_the_end_of_the_mount_ends_the_wait(member):
    with waiting_writer(member) as writer:
        subprocess.run(["umount", "--force", "--lazy", member.mountpoint], check=True)
        writer.wait(DEADLINE_S)
        assert wait_for(lambda: not alive(member.pid), 20)


def test_a_large_write_waits_and_the_close_of_a_file_does_not(member):
    script = """
import os
small = os.open("small", os.O_WRONLY | os.O_CREAT)
os.write(small, b"small")
large = os.dup(small)
os.close(small)
print(flush=True)
os.write(large, bytes(1 << 16))
"""
    folder = member.mountpoint / f"files/{member.uid}"
    with running(PYTHON, "-c", script, cwd=folder, uid=member.uid, stdout=subprocess.PIPE) as writer:
        assert writer.stdout.readline() == b"\n"
        wait_until_waiting(member, "files write")
        member.restart()
        assert writer.wait(DEADLINE_S) == 0
    assert (folder / "small").read_bytes() == b"small" + bytes(1 << 16)


def send(member, token, method):
    connection = socket.create_connection(("127.0.0.1", member.port), DEADLINE_S)
    body = '{"data": {"value": "x"}}' if method == "POST" else ""
    head = f"{method} /v1/secret/data/db HTTP/1.1\r\nHost: a\r\nX-Vault-Token: {token}\r\n"
    connection.sendall(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
    return closing(connection)


def test_a_busy_token_waits_and_another_from_the_same_address_does_not(member):
    busy, light = (
        member.aspen("secrets", "write", "auth/token/create", "--field", "client_token").decode().strip()
        for _ in range(2)
    )
    with send(member, busy, "POST") as first:
        assert first.recv(12) == b"HTTP/1.1 200"
    with send(member, busy, "GET") as second, send(member, light, "GET") as other:
        assert other.recv(12) == b"HTTP/1.1 200"
        pause(0.5)
        second.setblocking(False)
        with pytest.raises(BlockingIOError):
            second.recv(12)


def test_a_busy_client_mount_waits_in_that_tree_alone(member):
    with closing(ClientHost(2, member.network)) as client:
        client.attach(make_export(member))
        script = "echo 1 > files/first; echo 2 > files/second"
        with running("sh", "-c", script, cwd=client.mountpoint, uid=0) as writer:
            wait_until_waiting(member, "files create")
            assert client.sh("cat kv/port") == "5432"
            member.restart()
            assert writer.wait(DEADLINE_S) == 0
    assert member.sh("cat files/second") == "2\n"


def test_a_busy_user_is_alone_beside_the_idle_process_of_etcds_api():
    company_s = 2  # that process asks the daemon each second
    with Cluster(1, network=Loopback(1), options=f"etcd=127.0.0.1:{free_port()}") as cluster:
        node = cluster[1]
        node.extra = {"PYTHONPATH": f"{HERE / 'never_idle'}:{HERE.parents[2]}", "COMPANY_S": str(company_s)}
        cluster.start()
        pause(company_s + 1)
        script = "echo 1 > first; echo 2 > second"
        with running("sh", "-c", script, cwd=node.mountpoint / "kv", uid=0) as writer:
            assert writer.wait(DEADLINE_S) == 0


def test_more_writers_than_workers_all_make_progress(own_mount):
    count = 300
    uid = next(_uids)
    node = own_mount
    (folder := node.mountpoint / "kv/busy").mkdir()
    (node.mountpoint / "kv/port").write_text("5432")
    os.chown(folder, uid, uid)

    with running(PYTHON, "-c", WRITERS, folder, str(count), uid=uid, stderr=subprocess.PIPE) as writers:

        def has_ended_beside_reader():
            assert (node.mountpoint / "kv/port").read_text() == "5432"
            return writers.poll() is not None

        assert wait_for(has_ended_beside_reader, 3 * DEADLINE_S)
        assert writers.stderr.read() == b""
    assert len(os.listdir(folder)) == count
