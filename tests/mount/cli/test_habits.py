"""Commands as users of other programs type them, with wrong files, and with answers that get lost."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from aspenfs.client import connection
from tests.support.control.calling import REFUSED, UNREACHABLE, USAGE, Aspen
from tests.support.mount.forking import forked
from tests.support.mount.mounting import BIN, Mount
from tests.support.mount.networks import free_port


@pytest.fixture(scope="module")
def node():
    mount = Mount()
    try:
        Aspen(mount.start().state)("secrets init --shares 1 --threshold 1")
        yield mount
    finally:
        mount.close()


@pytest.fixture
def aspen(node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    node.extend()
    yield Aspen(node.state)
    node.rest()


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_json_is_read_however_it_was_saved_and_a_policy_as_utf_8(aspen, encoding):
    Path("db.json").write_text('{"user": "é"}\r\n', encoding)
    aspen(r"secrets put secret/db @db.json 'chat=\@ops'", stdin="the next line\n")
    assert json.loads(aspen("secrets get secret/db --json"))["data"] == {"user": "é", "chat": "@ops"}
    assert aspen("secrets get secret/db --raw --field user") == "é"
    policy = 'path "é" { capabilities = ["read"] }'
    if encoding != "utf-8-sig":
        assert "iconv" in aspen("secrets policy put p -", REFUSED, stdin=policy.encode(encoding))
    aspen("secrets policy put p -", stdin=policy.encode("utf-8-sig"))
    assert aspen("secrets read sys/policies/acl/p --field policy --raw") == policy


@pytest.mark.parametrize(
    "line",
    [
        "backup list",
        "backup snapshots",
        "topic publish t @db.json",
        "kv get k -o json",
        "kv put k @db.json --json",
        "kv put k @/dev/stdin",
        "kv cas k --absent @db.json",
        "secrets opener add boot -",
        "secrets put secret/x a=- b=-",
        "secrets put secret/x db.json",
        """secrets put secret/x '{"key": "YQ=="}'""",
        "secrets get secret/x --raw",
    ],
)
def test_a_line_that_means_something_else_is_refused(aspen, line):
    Path("db.json").touch()
    assert "No such option" not in aspen(line, USAGE, stdin="the next line\n")
    assert list(Path().iterdir()) == [Path("db.json")]


@pytest.mark.parametrize(
    "line",
    [
        "secrets put secret/x value=@large",
        "secrets put secret/x @large",
        "secrets policy put x large",
        "secrets opener add x large",
        "backup --recipients-file large out",
        "backup --verify --identity large out",
    ],
)
def test_a_wrong_large_file_is_named_with_the_limit(aspen, line):
    with open("large", "wb") as file:
        file.truncate(32 << 20)
    assert "large is too large: the limit is" in aspen(line, REFUSED)


@pytest.mark.parametrize("output", ["link | cat >out", "link >out", "/dev/fd/3 3>out", "- >out 2>&1"])
def test_a_backup_to_a_descriptor_is_whole(node, aspen, output):
    Path("link").symlink_to("/proc/self/fd/1")  # like /dev/stdout, which a failure would replace
    subprocess.run(f"{BIN}/aspen --state-dir {node.state} backup --force {output}", shell=True, check=True)
    assert "is whole" in aspen("backup --verify out")


@contextmanager
def losing_the_answer(word):
    """Ends the connection in place of the first answer that has `word`."""
    receive, lost = connection._receive_frame, []

    def lose(source):
        if word in repr(message := receive(source)) and not lost:
            lost.append(message["result"])
            raise ConnectionResetError
        return message

    with patch.object(connection, "_receive_frame", lose):
        yield lost
    assert lost


def test_a_lost_answer_makes_no_second_ticket_version_or_key(aspen):
    with losing_the_answer("aspen1-") as lost:
        assert aspen(f"ticket create --listen 127.0.0.1:{free_port()} --json").count(lost[0]["ticket"])
    assert aspen("ticket list --json").count('"id"') == 1
    with losing_the_answer("created_time"):
        assert aspen("secrets put secret/once a=1") == "version 1\n"
    aspen("secrets write transit/keys/k")
    with losing_the_answer("result"):
        assert "may or may not" in aspen("secrets write transit/keys/k/rotate", UNREACHABLE)
    assert aspen("secrets read transit/keys/k --field latest_version") == "2\n"


def test_a_value_may_begin_with_an_at_sign_and_is_appended_to_a_descriptor(aspen):
    aspen("kv put when @daily")
    Path("log").write_text("runs ")
    with open("log", "a") as log:
        aspen(f"kv get when -o /dev/fd/{log.fileno()}")
    assert Path("log").read_text() == "runs @daily"


def test_a_restart_neither_fails_nor_doubles_a_request_without_a_number(node, aspen):
    def write(path):
        with connection.ControlClient(str(node.state / "ctl.sock")) as client:
            version = 0
            while not restart.done():
                data = {"data": {"a": "1"}, "options": {"cas": version}}
                client.call_once("secrets.request", operation="update", path=path, data=data)
                version += 1
        return version

    with ThreadPoolExecutor(5) as pool:
        restart = pool.submit(node.restart)
        assert all(pool.map(write, [f"secret/data/busy{number}" for number in range(4)]))
        restart.result()


def test_what_creates_something_can_be_repeated_and_says_whether_it_has_changed_anything(aspen, node):
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", "key"], check=True)
    (node.mountpoint / "files/again").mkdir()
    aspen(
        f"ticket create --listen 127.0.0.1:{free_port()}"
        if not (node.state / "peer.json").exists()
        else "sync"
    )
    for line in (
        "account add again",
        "account key add key.pub --of again",
        "forge create team/again",
        "export create again files/again",
        "client add again second",
        "topic create again",
        "topic group create again g",
        "hook ticket create again --topic again --address 127.0.0.1:1",
        "snapshot create again",
    ):
        assert '"changed": true}' in aspen(f"{line} --if-missing --json"), line
        assert '{"changed": false}' in aspen(f"{line} --if-missing --json"), line
        assert aspen(f"{line} --if-missing").startswith("unchanged: ")
        aspen(line, REFUSED)
    for line in ("secrets init", f"init demo {node.mountpoint}"):
        assert aspen(f"{line} --if-missing").startswith("unchanged: ")
    aspen("account add other")
    for line in (
        "forge create team",
        "account key add key.pub --of other",
        "export create other files/again --client second",
        f"init other {node.mountpoint}",
    ):
        aspen(f"{line} --if-missing", REFUSED)  # something else is in the way


def test_a_relative_state_directory_serves_the_daemon_its_restart_and_the_commands():
    mount = Mount()

    def run(line, **more):
        environment = {**os.environ, **mount.environment, "ASPEN_STATE_DIR": "", **more}
        command = forked([str(BIN / "aspen"), *line.split()], environment)
        return subprocess.run(command, cwd=mount.base, env=environment, capture_output=True, text=True)

    try:
        for line in (
            f"--state-dir state init demo mnt --listen 127.0.0.1:{free_port()}",
            "kv put a one --state-dir ./state",
            "--state-dir mnt/../state restart",
        ):
            assert (done := run(line)).returncode == 0, done.stderr
        assert run("--state-dir state kv get a").stdout == (mount.mountpoint / "kv/a").read_text() == "one"
        # A variable reaches programs with other working directories.
        assert "absolute path" in run("kv get a", ASPEN_STATE_DIR="state").stderr
    finally:
        mount.close()
