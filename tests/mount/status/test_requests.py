"""Requests are counted and timed, and `aspen top` and `aspen requests` show them with their callers."""

import fcntl
import json
import os
import re
import signal
import subprocess
import sys
import termios
import threading
from collections import Counter
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from itertools import takewhile
from pathlib import Path

import pytest

from aspenfs import errors
from aspenfs.cli.status.top import _screen
from aspenfs.client.connection import ControlClient
from aspenfs.host.state_directory.paths import users_socket
from tests.support.mount.clients import ClientHost, make_export, open_secrets
from tests.support.mount.clusters import Cluster
from tests.support.mount.mounting import BIN, Mount
from tests.support.mount.networks import free_port, usable_network
from tests.support.mount.users import acting_as
from tests.support.waiting import DEADLINE_S, wait_for

HOLDER = """
import fcntl, sys
fcntl.flock(file := open(sys.argv[1], "a"), fcntl.LOCK_EX)
print(flush=True)
sys.stdin.read()
"""


@pytest.fixture(scope="module")
def ports():
    return {name: free_port() for name in ("http", "etcd")}


@pytest.fixture(scope="module")
def shared_mount(ports):
    with closing(Mount(",".join(f"{name}=127.0.0.1:{port}" for name, port in ports.items()))) as node:
        node.start().aspen("secrets", "init")
        yield node


def metrics(node):
    lines = (node.mountpoint / "cluster/metrics").read_text().splitlines()
    pairs = (line.removeprefix("aspen_").rsplit(" ", 1) for line in lines if not line.startswith("#"))
    return Counter({name: float(value) for name, value in pairs})


def ask(port, method, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
        connection.request(method, path, body)
        return connection.getresponse().status


@contextmanager
def running(*command, **options):
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, text=True, start_new_session=True, **options
    ) as process:
        try:
            yield process
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def aspen(node, *arguments):
    return running(BIN / "aspen", "--state-dir", node.state, *arguments)


def test_requests_and_errors_are_counted_by_tree_also_those_that_the_tap_answers(mount):
    (key := mount.mountpoint / "kv/counted").write_text("1")
    (mount.mountpoint / "files/full/inner").mkdir(parents=True)
    before = metrics(mount)
    for _ in range(50):
        assert key.read_text() == "1"
    assert not (mount.mountpoint / "files/absent").exists()
    with pytest.raises(OSError, match="not empty"):
        (mount.mountpoint / "files/full").rmdir()
    mount.aspen("kv", "put", "committed", "1")
    after = metrics(mount)
    new = after - before
    assert new['fuse_requests_total{tree="kv",operation="open"}'] >= 50
    assert new['fuse_requests_total{tree="files",operation="lookup"}'] >= 1
    assert new['fuse_errors_total{tree="files",operation="lookup"}'] == 0
    assert new['fuse_errors_total{tree="files",operation="rmdir"}'] == 1
    count = sum(value for name, value in after.items() if name.startswith('fuse_requests_total{tree="kv"'))
    assert after['fuse_request_duration_seconds_count{tree="kv"}'] == count
    assert after['fuse_request_duration_seconds_bucket{tree="kv",le="+Inf"}'] == count
    assert after['fuse_request_duration_seconds_bucket{tree="kv",le="10"}'] > 0
    assert new['fuse_request_duration_seconds_sum{tree="kv"}'] > 0
    assert new["commit_duration_seconds_count"] >= 1
    assert new["sync_duration_seconds_count"] >= 1


def test_requests_of_http_and_etcd_are_counted(mount, ports):
    before = metrics(mount)
    assert ask(ports["http"], "GET", "/v1/secret/data/db") == 403
    assert ask(ports["etcd"], "POST", "/v3/kv/put", '{"key": "YQ=="}') == 200
    assert ask(ports["etcd"], "POST", "/v3/kv/put", '{"key": "YQ==", "lease": 5}') == 404
    expected = {
        'http_responses_total{api="vault",code="403"}': 1,
        'http_request_duration_seconds_count{api="vault"}': 1,
        'etcd_request_duration_seconds_count{method="Put"}': 2,
        'etcd_errors_total{method="Put"}': 1,
    }
    assert wait_for(lambda: expected.items() <= (metrics(mount) - before).items())


def test_the_log_has_callers_paths_and_results_but_no_value(mount, ports):
    (mount.mountpoint / "kv/app").mkdir()
    (mount.mountpoint / "kv/app/known").write_text("hunter2")
    script = """cat kv/app/known; echo hunter2 > secrets/secret/db; ln -s hunter2 files/link
        echo hunter2 > files/a; mv files/a files/b; cat files/b; rmdir kv/app; true"""
    with ControlClient(str(mount.state / "ctl.sock"), timeout_s=DEADLINE_S) as client:
        items = client.stream("requests.log", slower_ms=0)
        assert next(items) is None
        subprocess.run(["sh", "-c", script], cwd=mount.mountpoint, capture_output=True, check=False)
        ask(ports["http"], "GET", "/v1/auth/token/lookup/hunter2")
        assert not (mount.mountpoint / "files/end").exists()
        rows = (row for item in items if item for row in item["requests"])
        logged = list(takewhile(lambda row: row["paths"] != [b"files/end"], rows))
    assert "hunter2" not in str(logged)
    assert {
        ("cat", "open", b"kv/app/known", None, "ok"),
        ("sh", "write", b"secrets/secret/db", 8, "ok"),
        ("mv", "rename", b"files/a", b"files/b", None, "ok"),
        ("cat", "open", b"files/b", None, "ok"),
        ("rmdir", "rmdir", b"kv/app", None, "ENOTEMPTY"),
        ("", "GET", None, "403"),
    } <= {(row["command"], row["operation"], *row["paths"], row["bytes"], row["result"]) for row in logged}


@pytest.mark.parametrize("method", ["requests.log", "requests.top"])
def test_other_users_cannot_observe_requests(mount, method):
    path = str(users_socket(mount.state, 0))
    with acting_as(4321), ControlClient(path, timeout_s=DEADLINE_S) as client:
        assert client.get(b"nothing") is None
        with pytest.raises(errors.AccessDenied):
            next(client.stream(method, slower_ms=0, interval_ms=100))


def test_top_finds_a_script_by_its_short_children_and_shows_a_request_that_waits(mount):
    (key := mount.mountpoint / "kv/polled").write_text("1")
    with ExitStack() as stack:
        hold = sys.executable, "-c", HOLDER, mount.mountpoint / "files/lock"
        stack.enter_context(running(*hold, stdin=subprocess.PIPE)).stdout.readline()
        waiter = stack.enter_context(running(*hold, stdin=subprocess.PIPE))
        script = stack.enter_context(running("sh", "-c", f"while cat {key} >/dev/null; do :; done"))
        top = stack.enter_context(aspen(mount, "top", "--interval", "200ms"))
        wanted = {
            rf"{script.pid} +root +sh > cat +[\d.]+ +0 +\d+% +kv",
            rf"{waiter.pid} +root +python\S* +[\d.]+ s +files setlkw",
            r"fuse kv open +[\d.]+ +0 +[\d.]+ [µm]?s +< [\d.]+ [µm]?s",
        }
        while wanted:
            line = next(top.stdout)
            wanted = {one for one in wanted if not re.match(one, line)}


def test_top_does_not_count_a_wait_for_a_message_or_a_lock_as_busy(mount, ports):
    mount.aspen("topic", "create", "idle")
    mount.aspen("topic", "group", "create", "idle", "pool")
    token = json.loads(mount.aspen("secrets", "write", "auth/token/create", "--json"))["client_token"]
    (lock := mount.mountpoint / "files/awaited").touch()

    def poll_by_socket():
        with ControlClient(str(mount.state / "ctl.sock"), timeout_s=DEADLINE_S) as client:
            client.call("topic.receive", topic="idle", group="pool", limit=1, wait_ms=1000)

    def poll_by_http():
        with closing(HTTPConnection("127.0.0.1", ports["http"], timeout=DEADLINE_S)) as connection:
            path = "/api/v1/topics/idle/groups/pool/receive"
            connection.request("POST", path, '{"wait_ms": 1000}', {"Authorization": f"Bearer {token}"})
            assert connection.getresponse().status == 200

    def poll_by_file():
        assert (mount.mountpoint / "topics/idle/groups/pool/receive").read_bytes() == b""

    def wait_for_lock():
        with (
            running(sys.executable, "-c", HOLDER, lock, stdin=subprocess.PIPE) as holder,
            lock.open() as file,
        ):
            holder.stdout.readline()
            threading.Timer(1.5, holder.kill).start()
            fcntl.flock(file, fcntl.LOCK_EX)

    for wait in poll_by_socket, poll_by_http, poll_by_file, wait_for_lock:
        with ControlClient(str(mount.state / "ctl.sock"), timeout_s=DEADLINE_S) as client:
            reports = client.stream("requests.top", interval_ms=200)
            assert next(reports) is None
            wait()
            rows = (row for report in reports if report for row in report["callers"])
            row = next(row for row in rows if row["seconds"] > 0.9)
        assert row["wait_seconds"] > 0.9, wait.__name__
        report = {"seconds": 1.0, "callers": [row | {"seconds": row["wait_seconds"] + 0.25}]}
        assert " 25% " in "".join(_screen(report | {"waiting": [], "requests": []}))


def test_the_log_goes_on_after_a_restart(mount):
    with aspen(mount, "requests", "--json") as log:
        for name in ("first", "second"):
            with running(
                "sh", "-c", f"while :; do mkdir {name}; rmdir {name}; done", cwd=mount.mountpoint / "files"
            ):
                assert any(json.loads(line)["paths"] == [f"files/{name}"] for line in log.stdout)
            if name == "first":
                mount.restart()


@contextmanager
def expecting(node, fields, *wanted):
    """Reads the log of the block's requests until it has had rows with the `wanted` values of `fields`."""
    with ControlClient(str(node.state / "ctl.sock"), timeout_s=DEADLINE_S) as client:
        items, seen = client.stream("requests.log", slower_ms=0), []
        assert next(items) is None
        yield

        def has_all():
            for row in (next(items) or {}).get("requests", ()):
                assert "hunter2" not in str(row)
                seen.append((*(row[field] for field in fields), *row["paths"]))
            return {*wanted} <= {*seen}

        assert wait_for(has_all), f"{ {*wanted} - {*seen} } not in {seen}"


def test_both_sockets_and_etcd_are_observed_with_their_callers(mount, ports):
    before, pid = metrics(mount), os.getpid()
    with expecting(
        mount,
        ("kind", "uid", "pid", "address", "operation", "result"),
        ("control", 0, pid, "", "kv.range", "ok"),
        ("control", 4321, pid, "", "status", "EACCES"),
        ("control", 4321, pid, "", "other", "EACCES"),
        ("etcd", None, 0, "127.0.0.1", "Put", "NOT_FOUND"),
    ):
        with ControlClient(str(mount.state / "ctl.sock"), timeout_s=DEADLINE_S) as client:
            assert client.get(b"hunter2") is None
        path = str(users_socket(mount.state, 0))
        with acting_as(4321), ControlClient(path, timeout_s=DEADLINE_S) as client:
            for method in ("status", "hunter2"):
                with pytest.raises(errors.AccessDenied):
                    client.call(method)
        ask(ports["etcd"], "POST", "/v3/kv/put", '{"key": "YQ==", "lease": 5}')
    new = metrics(mount) - before
    assert new['control_request_duration_seconds_count{method="kv.range"}'] == 1
    assert new['control_errors_total{method="other"}'] == 1
    assert 'method="etcd.' not in str(new)


def test_top_and_the_log_name_each_token_and_never_show_it(mount, ports):
    tokens = {}
    for name in ("billing", "reports"):
        made = mount.aspen("secrets", "write", "auth/token/create", f"display_name={name}", "--json")
        tokens[name] = json.loads(made)
    with closing(HTTPConnection("127.0.0.1", ports["http"], timeout=DEADLINE_S)) as connection:

        def ask_with(token):
            connection.request("GET", "/v1/auth/token/lookup-self", headers={"X-Vault-Token": token})
            connection.getresponse().read()

        names = {name: f"token-{name} ({auth['accessor'][:8]})" for name, auth in tokens.items()}
        expected = [("200", name) for name in names.values()]
        with expecting(mount, ("result", "token_name"), *expected, ("403", "")):
            for auth in tokens.values():
                ask_with(auth["client_token"])
            ask_with("hunter2")

        with aspen(mount, "top", "--interval", "200ms") as top:
            wanted = {f"token {name}@127.0.0.1" for name in names.values()}
            while wanted:
                for auth in tokens.values():
                    ask_with(auth["client_token"])
                line = next(top.stdout)
                assert not any(auth["client_token"] in line for auth in tokens.values())
                wanted = {one for one in wanted if one not in line}


def test_a_request_keeps_the_name_of_a_file_that_is_renamed_right_after_it(mount):
    names = [f"files/draft-{number}" for number in range(5)]
    with expecting(mount, ("operation",), *(("write", name.encode()) for name in names)):
        for name in names:
            (mount.mountpoint / name).write_text("x")
            (mount.mountpoint / name).rename(mount.mountpoint / f"{name}.done")


def test_a_member_observes_its_client_mounts():
    with Cluster(1, network=usable_network(2)) as cluster, closing(ClientHost(2, cluster.network)) as host:
        open_secrets(cluster.start())
        member = cluster[1]
        member.sh("mkdir files/app kv/app; echo hunter2 | tee secrets/secret/db kv/app/key files/app/a")
        host.attach(make_export(member, "all", "files", "kv", "secrets/secret", "--client", "build7"))
        with expecting(
            member,
            ("command", "operation", "result"),
            ("build7", "open", "ok", b"secrets/secret/db"),
            ("build7", "open", "ok", b"kv/app/key"),
            ("build7", "open", "ok", b"files/app/a"),
            ("build7", "rename", "ok", b"files/app/a", b"files/b"),
            ("build7", "fsync", "ok", b"files/brief"),
            ("build7", "rmdir", "ENOTEMPTY", b"kv/app"),
        ):
            host.sh("cat secrets/secret/db kv/app/key >> files/app/a; mv files/app/a files/b")
            host.sh("echo hunter2 | dd of=files/brief conv=fsync; rm files/brief")
            host.sh("ln -s hunter2 files/link; ! rmdir kv/app")
        found = metrics(member)
        assert found['client_request_duration_seconds_count{tree="secrets"}'] >= 1
        assert found['client_request_duration_seconds_sum{tree="secrets"}'] > 0
        assert found['client_errors_total{tree="kv",operation="rmdir"}'] == 1
        assert found['client_errors_total{tree="files",operation="lookup"}'] == 0
        with running(
            sys.executable, "-c", HOLDER, member.mountpoint / "files/b", stdin=subprocess.PIPE
        ) as holder:
            holder.stdout.readline()
            with running("flock", host.mountpoint / "files/b", "true"):
                line = rb"build7@\S+ +[\d.]+ s +files wait_for_lock"
                assert wait_for(lambda: re.search(line, member.aspen("top", "-n1", "-d1s")))


def test_q_leaves_top_and_restores_the_terminal(mount):
    keys, terminal = os.openpty()
    before = termios.tcgetattr(terminal)
    command = "setsid", "--ctty", BIN / "aspen", "--state-dir", mount.state, "top", "--interval", "1h"
    with subprocess.Popen(command, stdin=terminal, stdout=terminal) as top:
        try:
            assert wait_for(lambda: termios.tcgetattr(terminal) != before)
            os.write(keys, b"xq")
            assert top.wait(DEADLINE_S) == 0
            assert termios.tcgetattr(terminal) == before
        finally:
            top.kill()
            os.close(keys)
            os.close(terminal)


def test_cpu_time_and_memory_are_those_that_the_kernel_shows(mount):
    found, process = metrics(mount), Path(f"/proc/{mount.pid}")
    ticks = sum(map(int, (process / "stat").read_text().rpartition(")")[2].split()[11:13]))
    anonymous_kib = int(re.search(r"RssAnon:\s+(\d+)", (process / "status").read_text())[1])
    assert 0 < found["cpu_seconds_total"] == pytest.approx(ticks / os.sysconf("SC_CLK_TCK"), abs=0.5)
    assert found["memory_bytes"] == pytest.approx(1024 * anonymous_kib, rel=0.1)
