"""With the option `hard`, a member's programs wait through an outage instead of failing."""

import json
import subprocess
from collections.abc import Iterator
from functools import partial

import pytest

from aspenfs.limits import PROPOSAL_TIMEOUT_MS, SESSION_TTL_MS
from tests.support.mount.clusters import Cluster, Node
from tests.support.mount.mounting import sleeps_in
from tests.support.mount.networks import Network
from tests.support.mount.scripts import at_once
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, pause, wait_for

SMALL_LOG = True
pytestmark = [pytest.mark.mount, pytest.mark.timeout(300)]

# Each is repeated in a directory of its own, and adds one line to the output of its check.
ROUNDS = {
    "files/git": (
        "git init -q; git -c user.name=a -c user.email=a@b commit -qm $n --allow-empty",
        "git log --oneline",
    ),
    "files/tar": (
        "mkdir $n; tar -xC $n -f ../sample.tar",
        "for d in *; do cmp $d/sample ../sample && echo; done",
    ),
    "files/names": ("mkdir new; mv new $n", "ls"),
    "files/log": ("echo $n >> log", "cat log"),
    "kv/log": ("echo $n >> log", "cat log"),
    "kv/names": ("echo $n > new; mv new $n", "cat *"),
}


@pytest.fixture(scope="module")
def shared_cluster(network: Network) -> Iterator[Cluster]:
    with Cluster(3, network=network, options="hard") as cluster:
        yield cluster.start()


def begin(node: Node, script: str, uid: int = 1234) -> subprocess.Popen[str]:
    user = "setpriv", f"--reuid={uid}", f"--regid={uid}", "--clear-groups", "env", "HOME=/nonexistent"
    command = *user, "bash", "-ec", f"cd {node.mountpoint}; {script}"
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd="/")
    node.left.append(process)
    return process


@long_only
@pytest.mark.parametrize("leads", [False, True])
def test_programs_wait_through_a_cut_and_each_change_happens_once(cluster: Cluster, leads: bool) -> None:
    leader = cluster.wait_leader()
    node = leader if leads else next(one for one in cluster if one is not leader)
    other, stop = next(one for one in cluster if one is not node), node.base / f"stop-{leads}"
    node.sh(f"install -d -o 1234 {' '.join(ROUNDS)}; head -c 300K /dev/urandom > files/sample")
    node.sh("tar -C files -cf files/sample.tar sample")
    programs = {
        place: begin(node, f"cd {place}; n=0; until [ -e {stop} ]; do n=$((n + 1)); {step}; done; echo $n")
        for place, (step, _) in ROUNDS.items()
    }
    node.aspen("topic", "create", topic := f"jobs-{leads}".lower())
    loop = f"n=0; until [ -e {stop} ]; do n=$((n + 1)); echo $n > topics/{topic}/publish; done; echo $n"
    publisher = begin(node, loop, uid=0)
    assert wait_for(lambda: (node.mountpoint / "files/tar/2").exists(), DEADLINE_S)
    cluster.isolate(node)
    node.wait_leaderless()
    cluster.wait_leader(but=node)
    other.sh("touch files/* files/log/log")  # it takes the delegations by force
    pause((PROPOSAL_TIMEOUT_MS + SESSION_TTL_MS) / 1000)
    ended = [one.communicate()[0] for one in (*programs.values(), publisher) if one.poll() is not None]
    assert not ended, "".join(ended) + node.new_log()
    assert b"no quorum" in node.aspen("status", check=False)
    assert "quorum" in node.refused("kv", "put", "command", "x")
    stop.touch()
    cluster.mend()
    count = publisher.communicate(timeout=DEADLINE_S)[0]
    assert publisher.returncode == 0, count
    assert json.loads(other.aspen("topic", "show", topic, "--json"))["messages"] == int(count)
    for place, program in programs.items():
        count = program.communicate(timeout=DEADLINE_S)[0]
        assert program.returncode == 0, count + node.new_log()
        assert begin(other, f"cd {place}; {ROUNDS[place][1]}").communicate()[0].count("\n") == int(count), (
            place
        )


@long_only
def test_hosts_that_append_to_one_file_all_get_their_turn(cluster: Cluster) -> None:
    at_once(*(partial(node.sh, "for n in $(seq 200); do echo $n; done >> files/shared") for node in cluster))
    assert cluster[1].sh("wc -l < files/shared") == "600\n"


@long_only
def test_a_killed_caller_ends_and_the_mount_can_be_unmounted(cluster: Cluster) -> None:
    node = cluster[1]
    node.sh("install -d -o 1234 files/a files/b files/c")
    holder = begin(node, "exec 3> files/a/open; echo x >&3; echo; kill -STOP $$")
    assert holder.stdout.readline() == "\n"
    cluster.isolate(node)
    node.wait_leaderless()
    killed, staying = begin(node, "exec mkdir files/b/new"), begin(node, "exec mkdir files/c/new")
    for one in (killed, staying):
        assert wait_for(lambda pid=one.pid: sleeps_in(pid, "request_wait_answer"))
    for one in (killed, holder):
        one.kill()
        one.communicate(timeout=DEADLINE_S)
    assert staying.poll() is None
    staying.kill()
    staying.communicate(timeout=DEADLINE_S)
    node.stop()
