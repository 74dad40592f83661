"""A request of an API sees each file that was closed before it, and waits for no file that is still open."""

import json
import os
import socket
import subprocess
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection

import pytest

from aspenfs.client.connection import ControlClient
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import thread_states
from tests.support.mount.networks import free_port
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = pytest.mark.mount
RELEASES = 400
# It leaves its open file in the socket of its standard output, which delays the RELEASE until that is closed.
WRITER = """
import os, socket, sys
file = os.open(sys.argv[1], os.O_WRONLY | os.O_TRUNC)
os.write(file, b"new")
socket.send_fds(socket.socket(fileno=os.dup(1)), [b"."], [file])
"""
# Most kernels close the file after execve(2) has dropped the program, and the daemon then stores nothing.
# Some builds of Linux 7.3 close it before that, which is an ordinary last close.
BY_EXECVE = "by execve"
UNRECOGNISED_CLOSES = {
    BY_EXECVE: "os.execv('/bin/true', ['true'])",
    "with more descriptors than a search reads": """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (5000, 5000))
for number in range(file + 1, 5000):
    os.dup2(0, number)
os.close(file)
""",
    "beside another open file": """
other = os.open(sys.argv[1], os.O_WRONLY)
os.close(file)
os.dup2(0, 2)
socket.send_fds(socket.socket(fileno=os.dup(1)), [b"."], [other])
""",
}


@pytest.fixture(scope="module")
def member():
    address = f"127.0.0.1:{free_port()}"
    with Cluster(1, network=Loopback(1), options=f"http={address}") as cluster:
        node = cluster[1]
        open_secrets(cluster.start())
        node.http = address
        token = node.aspen("secrets", "write", "auth/token/create", "--field", "client_token")
        node.token = token.decode().strip()
        node.sh("echo 1 > files/read")
        yield node


@contextmanager
def reading_secret(member, name):
    """Yields a function that sends a request for the secret, and one that returns the answer's value."""
    with closing(HTTPConnection(member.http, timeout=DEADLINE_S)) as connection:

        def send():
            connection.request("GET", f"/v1/secret/data/{name}", headers={"X-Vault-Token": member.token})

        def receive():
            return json.load(connection.getresponse())["data"]["data"]["value"]

        send()
        assert receive() == "old"
        yield send, receive


@contextmanager
def stopped_with_queue(member):
    """Stops the daemon during the block, with many requests waiting in the kernel's queue."""
    readers = [os.open(member.mountpoint / "files/read", os.O_RDONLY) for _ in range(RELEASES)]
    member.pause()
    try:
        assert wait_for(lambda: thread_states(member.pid) == {"T"})
        for reader in readers:
            os.close(reader)  # it sends no FLUSH, and does not wait for its RELEASE
        yield
    finally:
        member.resume()


@pytest.mark.parametrize("close", UNRECOGNISED_CLOSES)
def test_a_request_sees_a_value_whose_release_is_still_in_the_kernels_queue(member, close):
    member.sh("printf old > secrets/secret/db")
    ours, theirs = socket.socketpair()
    with reading_secret(member, "db") as (send, receive), ours, theirs:
        script = WRITER + UNRECOGNISED_CLOSES[close]
        path = member.mountpoint / "secrets/secret/db"
        subprocess.run([sys.executable, "-c", script, path], stdout=theirs, check=True)
        send()
        is_stored = receive() == "new"
        assert not is_stored or close == BY_EXECVE, "the close has stored the value, so this proves nothing"
        with stopped_with_queue(member):
            ours.close()
            send()
        assert receive() == "new"


def test_a_request_does_not_wait_for_the_kernels_queue_because_of_an_open_file(member):
    member.sh("printf old > secrets/secret/db")
    draft = os.open(member.mountpoint / "secrets/secret/other", os.O_WRONLY | os.O_CREAT)
    try:
        os.close(os.dup(draft))  # as a shell does for `>`
        os.write(draft, b"unfinished")
        os.close(os.dup(draft))
        with (
            reading_secret(member, "db") as (send, receive),
            ControlClient(str(member.state / "ctl.sock"), timeout_s=DEADLINE_S) as client,
        ):
            items = client.stream("requests.log", slower_ms=0)
            assert next(items) is None
            with stopped_with_queue(member):
                send()
            assert receive() == "old"
            operations = (row["operation"] for item in items if item for row in item["requests"])
            before_answer = list(iter(operations.__next__, "GET"))
        assert before_answer.count("release") < RELEASES
    finally:
        os.close(draft)
