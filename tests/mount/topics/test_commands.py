"""`aspen topic` and its control methods, on a node alone."""

import fcntl
import json
import os
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from aspenfs import errors
from aspenfs.client.connection import ControlClient
from tests.support.mount.commanding import expect
from tests.support.mount.forking import forked
from tests.support.mount.mounting import BIN, Mount, alive
from tests.support.waiting import DEADLINE_S, wait_for

pytestmark = pytest.mark.mount


class Desk:
    """A mount with the topic `t`."""

    def __init__(self, mount: Mount, client: ControlClient) -> None:
        self.mount, self.client = mount, client

    def start(self, words: str, *more: str, forks: bool = False) -> subprocess.Popen[bytes]:
        command, pipe = [str(BIN / "aspen"), "topic", *words.split(), *more], subprocess.PIPE
        environment = {**os.environ, **self.mount.environment}
        if forks:  # not for tests that send it signals
            command = forked(command, environment)
        return subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, stderr=pipe)

    def run(self, words: str, *more: str, stdin: bytes = b"", code: int = 0) -> bytes:
        """What it printed; on standard error if it is to fail."""
        with self.start(words, *more, forks=True) as process:
            try:
                out, err = process.communicate(stdin, timeout=DEADLINE_S)
            finally:
                process.kill()
        assert process.returncode == code, err
        assert b"Traceback" not in err
        return err if code else out

    def saved(self, words: str) -> bytes:
        """What it printed into a file."""
        with tempfile.TemporaryFile() as file:
            command = [BIN / "aspen", "topic", *words.split()]
            subprocess.run(command, env=os.environ | self.mount.environment, stdout=file, check=True)
            file.seek(0)
            return file.read()

    def group(self) -> Any:
        return self.client.call("topic.groups", topic="t", group="g").items[0]


@pytest.fixture(scope="module")
def alone() -> Iterator[Mount]:
    """Not the shared mount: a topic raises the feature level."""
    mount = Mount()
    try:
        yield mount.start()
    finally:
        mount.close()


@pytest.fixture
def desk(alone: Mount) -> Iterator[Desk]:
    alone.extend()
    with ControlClient(str(alone.state / "ctl.sock")) as client:
        client.call("topic.create", topic="t", partitions=2)
        yield Desk(alone, client)
        for one in client.call("topic.list").items:
            client.call("topic.delete", topic=one["topic"])
    alone.assert_healthy()


def test_any_bytes_come_back_as_they_were_published(desk: Desk) -> None:
    desk.run("publish t -0 --key k --header a=b=c", stdin=b"\xff\r\n\0\0last")
    assert desk.run("consume t -0") == b"\xff\r\n\0\0last\0"
    first = json.loads(desk.run("consume t --json -n 1"))
    assert (first["payload"], first["payload_encoding"], first["key"]) == ("/w0K", "base64", "k")
    assert first["headers"] == [{"name": "a", "value": "b=c"}]
    large = os.urandom(5 * 1024 * 1024 + 1)
    desk.run("publish t --key k --file -", stdin=large)
    assert desk.run("consume t --offset 3 --raw") == large


def test_producer_continues_an_import_and_a_group_prints_each_line_once(desk: Desk) -> None:
    lines = [b"%d\n" % number for number in range(2500)]
    desk.run("publish t --key k --producer import", stdin=b"".join(lines[:1200]))
    desk.run("publish t --key k --producer import", stdin=b"".join(lines))
    desk.run("group create t g --mode partitioned")
    assert desk.saved("consume t -g g -n 7") == b"".join(lines[:7])
    assert sum(json.loads(line)["lag"] for line in desk.run("lag t --json").splitlines()) == 2493
    assert desk.saved("consume t -g g") == b"".join(lines[7:])
    assert desk.group()["members"] == []


def test_command_gets_the_message_as_data_and_fails_into_the_dead_letters(desk: Desk) -> None:
    desk.run("publish t --key-separator : --header x-y=`id`", "$(id):;id")
    desk.run("group create t g --max-deliveries 3")
    assert b"check --exec" in desk.run("consume t -g g --retry-delay 0 --exec /no/such", code=1)
    script = 'echo "$ASPEN_ATTEMPT $ASPEN_KEY $ASPEN_HEADER_X_Y $(cat)"; false'
    assert (
        desk.run("consume t -g g --retry-delay 0 --exec", script) == b"2 $(id) `id` ;id\n3 $(id) `id` ;id\n"
    )
    assert desk.run("dead t g") == b";id\n"


def test_a_failed_command_leaves_its_exit_code_and_in_a_queue_only_a_given_delay(desk: Desk) -> None:
    def job() -> Any:
        return json.loads(desk.run("jobs q g --json"))

    desk.run("create q --queue")
    desk.run("publish q job")
    failing = "--exec", "echo private >&2; exit 73"
    for _ in range(8):
        desk.run("consume q -g g -n 1 --retry-delay 0", *failing)
    assert (job()["attempts"], job()["reason"]) == (8, "exit code 73")
    desk.run("consume q -g g -n 1", *failing)
    assert job()["due_in_ms"] > 128_000  # the worker's own backoff ends at 64 s


def test_only_a_queue_delays_a_job(desk: Desk) -> None:
    assert b"not a queue" in desk.run("publish t later --delay 1h", code=1)
    desk.run("create q --queue")
    assert b"at most 7d" in desk.run("publish q later --delay 8d", code=2)
    desk.run("publish q later --delay 1h")
    desk.run("publish q now")
    assert desk.run("consume q -g g -n 1") == b"now\n"
    assert json.loads(desk.run("jobs q g --json"))["due_in_ms"] > 3_000_000


def test_new_input_under_a_used_producer_is_never_dropped_in_silence(desk: Desk) -> None:
    desk.run("create q --queue")
    for name in ("t", "q"):
        desk.run(f"publish {name} a b --producer p")
        assert b"number 1" in desk.run(f"publish {name} a other new --producer p", code=1)
        desk.run(f"publish {name} a b c --producer p")
        assert desk.run(f"consume {name}") == b"a\nb\nc\n"


@pytest.mark.parametrize("kind", ["--queue", ""])
def test_a_group_prints_only_one_message_into_a_pipe(desk: Desk, kind: str) -> None:
    desk.run(f"create piped {kind}")
    desk.run("publish piped a b c")
    for count in "", "--count 2":
        assert b"--exec" in desk.run(f"consume piped -g g {count}", code=1)
    assert not desk.client.call("topic.groups", topic="piped").items
    assert desk.run("consume piped -g g --count 1") == b"a\n"
    assert desk.saved("consume piped -g g") == b"b\nc\n"


def test_a_socket_counts_as_a_pipe_unless_it_leads_to_the_journal(desk: Desk) -> None:
    desk.run("publish t --key k a b")
    reading, writing = socket.socketpair()
    with reading, writing:
        status = os.fstat(writing.fileno())
        for journal, code in ("1:1", 1), (f"{status.st_dev}:{status.st_ino}", 0):
            environment = os.environ | desk.mount.environment | {"JOURNAL_STREAM": journal}
            command = [BIN / "aspen", "topic", "consume", "t", "-g", "g"]
            assert subprocess.run(command, env=environment, stdout=writing, check=False).returncode == code
        assert reading.recv(99) == b"a\nb\n"


def test_sigterm_lets_the_running_command_finish(desk: Desk, tmp_path: Path) -> None:
    desk.run("publish t one")
    script = f"cd {tmp_path}; touch began; timeout 60 sh -c 'until test -e go; do sleep 0.02; done'"
    with desk.start("consume t -g g --follow --exec", script) as worker:
        try:
            assert wait_for((tmp_path / "began").exists, 60)
            worker.terminate()
            (tmp_path / "go").touch()
            assert worker.wait(60) == 0
        finally:
            worker.kill()
    assert desk.group()["lag"] == 0


def test_a_killed_consumer_leaves_no_process_and_its_message_has_failed(desk: Desk, tmp_path: Path) -> None:
    desk.client.call("topic.create_group", topic="t", group="g", mode="partitioned", max_deliveries=2)
    desk.client.call("topic.publish", topic="t", messages=[{"payload": b"poison"}])
    for attempt, killer in enumerate([":", "kill -9 $PPID"], 1):
        pids = tmp_path / str(attempt)
        script = f"cd {tmp_path}; (setsid sleep 100 & echo $! $$ > new); mv new $ASPEN_ATTEMPT; {killer}"
        script += "; sleep 100"
        with desk.start("consume t -g g --name w --exec", script) as worker:
            assert wait_for(pids.exists, 60)
            if attempt == 1:
                worker.kill()
            assert worker.wait(60) == -9
        assert wait_for(lambda pids=pids: not any(alive(int(pid)) for pid in pids.read_text().split()), 60)
    desk.client.call("topic.join", topic="t", group="g", name="w")
    assert wait_for(lambda: desk.group()["dead"] == 1, 60)


def test_a_consumer_learns_of_a_gap_and_a_moved_group_gets_messages_again(desk: Desk) -> None:
    call = partial(desk.client.call, topic="t")
    call("topic.create_group", group="g")
    call("topic.publish", messages=[{"payload": b"%d" % number, "key": b"k"} for number in range(5)])
    call("topic.configure", max_messages=1)
    assert wait_for(lambda: call("topic.show").result["messages"] == 1, 60)
    with desk.start("consume t -g g --exec", 'cat; sleep 100 & echo " $!"') as worker:
        out, err = worker.communicate(timeout=DEADLINE_S)
    assert (out.split()[0], alive(int(out.split()[1]))) == (b"4", False)
    assert err.count(b"retention removed 4 ") == 1
    assert desk.run("group seek t g --to-start").split() == b"PARTITION FROM TO 0 0 0 1 5 4".split()
    assert desk.group()["lag"] == 1


def test_settings_are_shown_and_retention_follows_them(desk: Desk) -> None:
    desk.run("publish t --key k 1 2 3")
    desk.run("set t --max-messages 1 --max-age 48h --max-bytes 2M --publisher root --consumer @7")
    assert {b"2d", b"2MiB", b"uid:0", b"gid:7"} <= set(desk.run("show t").split())
    assert wait_for(lambda: desk.client.call("topic.show", topic="t").result["messages"] == 1, 60)
    assert desk.run("list").splitlines()[1].split() == b"t 2 1 1 B 0".split()
    assert "aspen_topics_messages" in (desk.mount.mountpoint / "cluster/metrics").read_text()
    assert b"--yes" in desk.run("delete t", code=1)


def test_mistakes_are_refused_with_the_next_step(desk: Desk) -> None:
    assert b"aspen topic create" in desk.run("publish other x", code=1)
    assert b"letters, digits" in desk.run("create a/b", code=1)
    assert b"line 3: missing the key separator '='" in desk.run(
        "publish t --key-separator =", stdin=b"a=1\n\nb\n", code=1
    )
    assert b"7d" in desk.run("set t --max-age 7", code=2)
    assert b"--group" in desk.run("consume t --exec cat", code=2)


def test_parameter_of_a_wrong_type_is_no_failure_of_the_daemon(desk: Desk) -> None:
    group = {"group": "g"}
    methods: dict[str, dict[str, Any]] = {
        "create_group": {**group, "mode": "partitioned", "timeout_ms": 100, "max_deliveries": 1},
        "configure": {"max_bytes": 1, "publishers": []},
        "publish": {"messages": [{"payload": b""}], "producer": b"p", "sequence": 0},
        "upload": {"data": b"x", "upload": b"", "offset": 0},
        "read": {"offsets": [0, 0], "limit": 1, "wait_ms": 0},
        "seek": {**group, "to": "end"},
        "join": {**group, "name": "m"},
        "receive": {**group, "limit": 1, "wait_ms": 0, "member": 1},
        "nack": {**group, "ids": [], "delay_ms": 0},
    }
    for method, params in methods.items():
        for name in (*params, "topic", "unknown"):
            for wrong in (None, -1, 1.5, (1 << 64) - 1, [{"payload": 1}], {"a": 1}):
                with pytest.raises(errors.InvalidArgument):
                    desk.client.call(f"topic.{method}", **{"topic": "t", **params, name: wrong})


def test_commands_report_their_results_and_the_mistakes_in_their_arguments(desk: Desk) -> None:
    expect(
        desk.mount,
        ("topic set t", False, "at least one setting"),
        ("topic set t --consumer no-such-user", False, "this host has no user or group"),
        ("topic set t --consumer '*' --json", True, '["all"]'),
        ("topic show t --json", True, '["all"]'),
        ("topic publish t a --header b", False, "NAME=VALUE"),
        ("topic publish t a --null", False, "MESSAGE and --null are mutually exclusive"),
        ("topic publish t a --producer p --json", True, "false}"),
        ("topic publish t a --producer p --json", True, "true}"),
        (
            f"topic publish t --key-separator = {'k=v ' * 1001} bad",
            False,
            "first 1000 messages are published",
        ),
        ("topic consume t -g g --exec ' '", False, "would acknowledge every message"),
        ("topic consume t --partition 2", False, "partitions are 0 to 1"),
        ("topic consume t --json --raw", False, "are mutually exclusive"),
        ("topic group create t other", True, ""),
        ("topic group set t other", False, "at least one setting"),
        ("topic group set t other --timeout 7m", True, ""),
        ("topic groups t", True, "7m"),
        ("topic group delete t other", True, ""),
        ("topic lag t other", False, "no group"),
        ("kv watch --exact", False, "needs a key"),
        ("watch --after 1.0 --from-revision 1", False, "--after and --from-revision cannot"),
    )


@pytest.mark.parametrize("rival_stays", [False, True])
def test_a_fenced_worker_joins_again_unless_its_name_is_taken(
    desk: Desk, tmp_path: Path, rival_stays: bool
) -> None:
    call = partial(desk.client.call, topic="t")
    call("topic.create_group", group="p", mode="partitioned", timeout_ms=600_000)
    call("topic.publish", messages=[{"payload": b"a"}])
    with (tmp_path / "gate").open("w") as gate:
        fcntl.flock(gate, fcntl.LOCK_EX)
        with desk.start(
            "consume t -g p --name w --exec", f"cd {tmp_path}; touch began; flock gate cat"
        ) as worker:
            try:
                assert wait_for((tmp_path / "began").exists, 60)
                rival = call("topic.join", group="p", name="w").result
                if not rival_stays:
                    call("topic.leave", group="p", member=rival)
                fcntl.flock(gate, fcntl.LOCK_UN)
                out, err = worker.communicate(timeout=DEADLINE_S)
            finally:
                worker.kill()
    assert b"the acknowledgement was refused" in err
    assert (b"its own --name" if rival_stays else b"joining again") in err
    assert (out, worker.returncode != 0) == (b"a" if rival_stays else b"aa", rival_stays)
