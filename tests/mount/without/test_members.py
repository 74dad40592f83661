"""A real cluster whose members have no mount. Only the tests with the mark `mount` need FUSE."""

import json
import os
import shlex
import signal
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import hvac
import pytest

from tests.support.mount.clients import ClientHost, add_client, make_export
from tests.support.mount.clusters import NAME, Cluster, Node
from tests.support.mount.mounting import BIN, alive, read_pid
from tests.support.mount.networks import ProxyNetwork, free_port, without_mounts
from tests.support.mount.visitors import Visitor
from tests.support.waiting import wait_for

SMALL_LOG = True
COMMIT = "git -c user.name=me -c user.email=me@example.net commit -q --allow-empty -m"


@pytest.fixture(scope="module")
def network():
    network = ProxyNetwork(4)
    yield network
    network.close()


@pytest.fixture(scope="module")
def members(network):
    with Cluster(3, network=network) as cluster:
        for node in cluster:
            node.http, node.etcd = f"127.0.0.1:{free_port()}", f"127.0.0.1:{free_port()}"
            command = ["init", NAME] if node.number == 1 else ["join", cluster.ticket()]
            options = f"http={node.http},etcd={node.etcd}"
            assert b"without a mount" in node.aspen(*command, "--no-mount", *node.addresses, "-o", options)
            node._started()
        yield cluster


@pytest.fixture(scope="module")
def token(members):
    made = json.loads(members[1].aspen("secrets", "init", "--shares=1", "--threshold=1", "--json"))
    for node in members:
        node.aspen("kv", "put", "current", "yes")
        node.aspen("secrets", "unseal", stdin=made["keys_base64"][0].encode())
    return made["root_token"]


def test_the_others_go_on_without_the_leader_and_the_printed_command_brings_it_back(members):
    leader = members.wait_leader()
    assert b"demo without a mount" in leader.aspen("status")
    assert b"aspen stop" in leader.run("mount.aspen", NAME, "--no-mount", check=False).stderr
    again = leader.aspen("stop").decode().partition("again: ")[2]
    assert wait_for(lambda: not alive(leader.pid))
    members.wait_leader(but=leader).aspen("kv", "put", "missed", "1")
    leader.run(*shlex.split(again))
    leader._started()
    assert leader.aspen("kv", "get", "missed") == b"1"
    members.wait_healthy()


def test_etcdctl_and_git_write_on_one_member_and_read_on_another(members):
    a, b, _ = members
    a.run("etcdctl", f"--endpoints={a.etcd}", "put", "port", "5432")
    assert b.aspen("kv", "get", "port") == b"5432"
    assert a.aspen("forge", "create", "app") == b"aspen://app\n"
    a.sh(f"git init -qb main; {COMMIT} first; git push -q aspen://app main")
    assert b.sh("git clone -q aspen://app; git -C app log --format=%s") == "first\n"
    assert "this member has no mount" in a.refused("forge", "import", str(a.mountpoint), "copy")


def test_secrets_and_pages_are_served_and_stay_open_through_a_restart(members, token):
    a, b, _ = members
    a.aspen("secrets", "put", "secret/db", "password=hunter2")
    b.restart()
    vault = hvac.Client(f"http://{b.http}", token)
    assert vault.read("secret/data/db")["data"]["data"] == {"password": "hunter2"}
    vault.adapter.close()
    assert "n3" in Visitor(f"http://{b.http}").sign_in(token).get("/cluster").text()


@pytest.mark.mount
def test_a_client_keeps_its_open_file_through_a_restart_and_sees_changes(members, token, network):
    a, b, _ = members
    make_export(a)
    client = ClientHost(4, network)
    try:
        client.attach(add_client(a, "all", "laptop", a))
        client.sh("echo old > kv/flag; cat kv/flag; echo new > secrets/secret/by-client")
        client.sh(
            f"{{ printf 'before '; aspen --state-dir {a.state} restart >&2; printf after; }} > files/log"
        )
        a._started()
        b.aspen("kv", "put", "flag", "new ")
        assert client.sh("cat kv/flag files/log") == "new before after"
        assert b"new" in b.aspen("secrets", "get", "secret/by-client")
    finally:
        client.close()


def test_a_successor_follows_a_crash(members):
    members[3].crash()
    members[3].aspen("kv", "put", "crashed", "1")
    assert members[1].aspen("kv", "get", "crashed") == b"1"


@pytest.mark.parametrize("option", ["ro", "inotify", "outage_reads=1h"])
def test_an_option_of_mounts_is_refused(members, option):
    assert b"needs a mount" in members[1].run(str(BIN / "aspen"), "restart", "-o", option, check=False).stderr


@pytest.mark.parametrize("with_keeper", [False, True])
def test_a_stop_fails_if_the_daemon_dies_meanwhile(stranger: Node, with_keeper):
    stranger.aspen("init", "other", "--no-mount", *stranger.addresses)
    stranger._started()
    keeper, status = read_pid(stranger.state / "keeper.pid"), Path(f"/proc/{stranger.pid}/status")

    def has_sigterm():
        return int(status.read_text().partition("ShdPnd:")[2].split()[0], 16) & 1 << signal.SIGTERM - 1

    os.kill(stranger.pid, signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        stop = pool.submit(stranger.refused, "stop")
        assert wait_for(has_sigterm)
        for pid in [keeper] * with_keeper + [stranger.pid]:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        assert "did not stop cleanly" in stop.result()
    assert with_keeper or not (stranger.state / "daemon.pid").exists()  # it has waited for the successor


def test_serve_runs_in_the_foreground_until_sigterm(stranger: Node):
    command = [BIN / "aspen", "serve", "--no-mount", "--create", "other", *stranger.addresses]
    with subprocess.Popen(command, env=os.environ | stranger.environment) as serving:
        try:
            assert wait_for((stranger.state / "mount.json").exists)
            stranger.aspen("kv", "put", "key", "value")
        finally:
            serving.terminate()
    assert serving.returncode == 0


@pytest.mark.mount
@pytest.mark.parametrize(
    "confined", ["mount -t tmpfs none /dev; exec", "exec setpriv --bounding-set -sys_admin"]
)
def test_a_mount_that_fails_names_the_flag_and_starts_nothing(stranger: Node, confined):
    init = shlex.join(["aspen", "init", NAME, str(stranger.mountpoint), *stranger.addresses])
    done = stranger.run("unshare", "-m", "sh", "-c", f"{confined} {init}", check=False)
    assert (done.returncode, stranger.state.exists()) == (1, False)
    assert f"--no-mount in place of {stranger.mountpoint}" in done.stderr.decode()


@pytest.mark.needs("mounts")
@pytest.mark.usefixtures("unforked")  # a forked successor would escape the limits
def test_with_swap_and_no_locked_memory_secrets_work_with_a_warning_unless_the_lock_is_required(stranger):
    swaps = stranger.base / "swaps"
    shares = stranger.base / "shares"
    heading = "Filename Type Size Used Priority\n"
    with_swap = f"{heading}/swap.img file 4194300 0 -2\n"
    swaps.write_text(with_swap)
    limited = f"prlimit --memlock={8 << 20} setpriv --bounding-set=-ipc_lock --inh-caps=-ipc_lock"
    init = shlex.join(["aspen", "init", "other", "--no-mount", *stranger.addresses])
    script = f"{without_mounts()}\nmount --bind {swaps} /proc/swaps && exec {limited} {init}"
    stranger.run("unshare", "-m", "sh", "-c", script)
    stranger._started()

    assert "could be swapped" in stranger.sh(f"aspen secrets init --output {shares} 2>&1")
    assert "could be swapped" in stranger.new_log()
    stranger.aspen("secrets", "put", "secret/db", "value=x")
    stranger.aspen("secrets", "seal")
    assert stranger.sh(f"aspen secrets unseal < {shares} 2>&1").count("could be swapped") == 1
    assert b"keys_swappable" in stranger.aspen("status")
    swaps.write_text(heading)
    assert b"keys_swappable" not in stranger.aspen("status")

    swaps.write_text(with_swap)
    stranger.aspen("secrets", "seal")
    stranger.restart("-o", "mlock=required")
    assert "mlock=optional" in stranger.sh(f"! aspen secrets unseal < {shares} 2>&1")
