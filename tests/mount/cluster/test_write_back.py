"""The write-back of mapped pages waits through an outage, on members and clients with the default options.

The tests start it with sync_file_range(2), since the kernel's own timer depends on the machine.
"""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from functools import partial

import pytest

from aspenfs.limits import PROPOSAL_TIMEOUT_MS
from tests.support.mount.cases_locks import says
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import alive
from tests.support.mount.scripts import at_once
from tests.support.sizes import cases, long_only
from tests.support.waiting import DEADLINE_S, pause, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
HOSTS = cases("member", long=["client"])  # a client's calls take half a minute to time out
pytestmark = [pytest.mark.mount, pytest.mark.timeout(400)]

# Locks and maps a file, and then prints the value of each line, or "failed".
PROGRAM = """
import ctypes, fcntl, mmap, os, sys
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
fcntl.lockf(file, fcntl.LOCK_EX)
os.write(file, b"old".ljust(32768))
os.fsync(file)
pages = mmap.mmap(file, 0)
pages[:]
def start_write_back():
    pages[:] = b"new".ljust(32768)
    return ctypes.CDLL(None).sync_file_range(file, ctypes.c_int64(0), ctypes.c_int64(0), 2)
def stored():
    pages.flush()
    pages.madvise(mmap.MADV_DONTNEED)
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    return pages[:3].decode()
for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except OSError:
        print("failed", flush=True)
"""


def mapping(stack, path):
    command = [sys.executable, "-c", PROGRAM, path]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    stack.enter_context(process)
    stack.callback(process.kill)
    assert says(process, "1") == "1"
    return process


@pytest.fixture
def scene():
    """Yields the member whose pause is the outage, the `HOSTS`, and a stack for programs."""
    with ExitStack() as stack:
        cluster = stack.enter_context(Cluster(2, network=Loopback(2)))
        hosts = [cluster.start()[2]]
        if "client" in HOSTS:
            open_secrets(cluster)
            client = stack.enter_context(closing(ClientHost(1, cluster[1].network)))
            hosts.append(client.attach(make_export(cluster[1], "all", "files")))
        yield cluster[1], hosts, stack
        cluster[1].resume()


def write_back_in_outage(other, hosts, programs):
    other.pause()
    hosts[0].wait_leaderless()
    for program in programs:
        assert says(program, "start_write_back()") == "0"
    # These calls begin later, so they end after the write-backs would have timed out.
    at_once(
        *(partial(host.sh, "mkdir files/refused 2>&1 | grep 'timed out\\|Input/output'") for host in hosts)
    )
    pause(PROPOSAL_TIMEOUT_MS / 5000)


@pytest.mark.parametrize("event", cases("none", long=["crash", "restart"]))
def test_the_pages_of_an_idle_and_of_a_killed_program_are_stored_after_an_outage(scene, event):
    other, hosts, stack = scene
    idle = [mapping(stack, host.mountpoint / f"files/idle{at}") for at, host in enumerate(hosts)]
    killed = [mapping(stack, host.mountpoint / f"files/killed{at}") for at, host in enumerate(hosts)]
    write_back_in_outage(other, hosts, idle + killed)
    for program in killed:
        program.kill()
    if event != "none":
        at_once(*(getattr(host, event) for host in hosts))
    other.resume()
    assert [says(program, "stored()") for program in idle] == ["new"] * len(hosts)
    for program in killed:
        program.wait(DEADLINE_S)
    assert other.sh("cat files/idle? files/killed?").split() == ["new"] * 2 * len(hosts)


@long_only
@pytest.mark.parametrize("way", ["umount -f", "SIGTERM"])
def test_an_unmount_ends_the_wait(scene, way):
    other, hosts, stack = scene
    programs = [mapping(stack, host.mountpoint / f"files/{at}") for at, host in enumerate(hosts)]
    write_back_in_outage(other, hosts, programs)
    for program in programs:
        program.kill()
    for host in hosts:
        if way == "SIGTERM":
            os.kill(int((host.state / "keeper.pid").read_text()), signal.SIGTERM)
        else:  # it aborts the connection, also if the mount is still busy
            host.run("umount", "-f", str(host.mountpoint), check=False)
    for program, host in zip(programs, hosts, strict=True):
        program.wait(DEADLINE_S)
        assert wait_for(lambda pid=host.pid: not alive(pid), DEADLINE_S)


@long_only
def test_a_lock_that_is_lost_meanwhile_refuses_the_write_back(network):
    with Cluster(3, network=network) as cluster, ExitStack() as stack:
        node, other, _ = cluster.start()
        program = mapping(stack, node.mountpoint / "files/db")
        cluster.isolate(node)
        stack.callback(cluster.mend)
        node.wait_leaderless()
        assert says(program, "start_write_back()") == "0"
        cluster.wait_leader(but=node)
        mapping(stack, other.mountpoint / "files/db").communicate("")
        cluster.mend()
        assert says(program, "stored()") == "failed"
        assert other.sh("cat files/db").split() == ["old"]
