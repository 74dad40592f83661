"""A member gives up no bytes that write(2) has accepted. `coherence/test_repetition.py` has the details."""

import subprocess

import pytest

from aspenfs.daemon.mount.unsaved_folder import folder_of
from tests.support.mount.clients import open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.evaluating import Caller
from tests.support.mount.jobs import OUTPUT, PROGRAMS, Jobs, cause_of
from tests.support.mount.mounting import BIN
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for
from tools.harness.fixtures import Loopback

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def shared_cluster(network):
    with Cluster(3, network=network) as cluster:
        open_secrets(cluster.start())
        yield cluster


def test_jobs_keep_their_output_through_a_cut_and_a_revocation_while_all_else_answers(cluster):
    node = next(one for one in cluster if one is not cluster.wait_leader())
    node.sh("mkdir files/many; echo old > files/input")
    many = Caller(node.mountpoint / "files/many", DEADLINE_S)
    node.left.append(many.process)
    many.prepare("import threading", "files = [open(str(n), O_WRONLY | O_CREAT) for n in range(300)]")
    programs = {f"files/{name}": name for name in PROGRAMS} | {"files/a.log": "shell"}
    jobs = Jobs(node, programs | {"kv/key": "python", "secrets/secret/s": "shell"})
    node.sh("mkdir topics/results")
    publisher = Jobs(node, {"topics/results/publish": "node"})
    cluster.isolate(node)
    jobs.go_on()
    publisher.go_on()
    many.prepare("for f in files: threading.Thread(target=lambda f=f: (put(f), close(f))).start()")
    other = cluster.wait_leader(but=node)
    other.sh(f"touch {' '.join(programs)}")  # it takes the delegations by force
    assert wait_for(lambda: cause_of(node, "writes_waiting").endswith("and 290 more"))
    node.sh("df .; cat cluster/health || true")
    script = f"cd {node.mountpoint}; [ -e files/input ] || {{ echo; read; echo new > files/input; }}"
    starter = subprocess.Popen(["bash", "-c", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    node.left.append(starter)
    reads = "cat files/input", "ls files/many", "cat kv/key", "stat files/python && cat files/python"
    outcomes = node.sh("".join(f"({read}) 2>&1 & " for read in reads) + "wait")
    assert outcomes.count("timed out") == len(reads), outcomes
    assert "files/many/0" in node.refused("restart")
    assert not jobs.ended()
    assert starter.stdout.readline() == b"\n"  # its test has timed out
    cluster.mend()
    assert not jobs.faults(other.mountpoint)
    starter.communicate(b"\n", timeout=DEADLINE_S)
    assert (starter.returncode, other.sh("cat files/input")) == (1, "old\n")
    assert wait_for(lambda: other.sh("cat files/many/*") == 300 * "new")
    assert publisher.processes["topics/results/publish"].wait(DEADLINE_S) == 0
    assert other.aspen("topic", "consume", "results").decode() == OUTPUT
    node.aspen("sync")
    assert wait_for(lambda: not any(folder_of(node.state).glob("*/*")))
    assert not cause_of(node, "writes_lost")


@long_only
def test_a_stop_without_a_quorum_ends_the_next_start_names_the_files_and_recover_works():
    with Cluster(3, network=Loopback(3)) as cluster:
        open_secrets(cluster.start())
        node = cluster[1]
        paths = ["files/report", "kv/key", "secrets/secret/s"]
        jobs = Jobs(node, dict.fromkeys(paths, "python"))
        cluster[2].kill()
        cluster[3].kill()
        jobs.go_on()
        assert wait_for(lambda: cause_of(node, "writes_waiting").endswith(", ".join(paths)))
        stopped = node.run(str(BIN / "aspen"), "stop", timeout_s=120)  # TimeoutStopSec of the systemd unit
        assert ", ".join(paths) in stopped.stderr.decode()
        assert wait_for(lambda: jobs.ended() == paths)
        node.aspen("recover", "--force-new-cluster", "--yes")
        node.start()
        assert cause_of(node, "writes_lost").endswith(", ".join(paths))
        node.sh("echo again > files/report")
