"""A queue as its operator sees it: the commands for single jobs, the files, and the status."""

import json
import re
import shlex
from contextlib import closing
from pathlib import Path

import pytest

from aspenfs.client import Client
from tests.support.mount.mounting import Mount
from tests.support.waiting import DEADLINE_S, wait_for

SMALL_LOG = True

pytestmark = pytest.mark.mount


@pytest.fixture(scope="module")
def node():
    with closing(Mount()) as mount:
        yield mount.start()


def topic(node, words):
    return node.aspen("topic", *shlex.split(words)).decode()


def table(node, words):
    return [re.split("  +", line) for line in topic(node, words).splitlines()]


def refused(node, words):
    with pytest.raises(AssertionError) as failure:
        topic(node, words)
    return str(failure.value)


def test_an_operator_sees_retries_and_drops_a_job(node):
    topic(node, "create prices --queue")
    topic(node, "group create prices db")
    topic(node, "publish prices --key tea 10 11 12")
    files = node.mountpoint / "topics/prices/groups/db"
    delivery = (files / "next").read_text().split()[0]
    (files / "nack").write_text(f"{delivery} 2500 no such \x1b[31mtable\n")
    assert table(node, "jobs prices db --limit 2") == [
        ["JOB", "KEY", "STATE", "ATTEMPTS", "REASON"],
        ["0/0", "tea", "due in 41 min", "1", r"no such \x1b[31mtable"],
        ["0/1", "tea", "behind 0/0", "0", "-"],
    ]
    assert "table" not in (files / "info").read_text(), "every user can read that file"
    assert "unfinished jobs (3)" in refused(node, "group delete prices db")
    assert "has no group 'bd', only db" in refused(node, "consume prices --group bd --count 1")

    topic(node, "retry prices db 0/0")
    with Client(str(node.state)) as aspen, closing(aspen.topic("prices").consume("db")) as jobs:
        assert aspen.topic("prices").nack(next(jobs), delay_s=3600, reason="still none")
    (failing,) = map(json.loads, topic(node, "jobs prices db --failing --json").splitlines())
    assert (failing["job"], failing["key"], failing["attempts"]) == ("0/0", "tea", 2)
    topic(node, "drop prices db 0/0")
    records = map(json.loads, node.aspen("audit", "tail").splitlines())
    assert {one["details"]["job"] for one in records if one.get("act") == "topic.drop"} == {"0/0"}
    assert "no unfinished job 0/0" in refused(node, "drop prices db 0/0")
    assert {"name": "aspen-reason", "value": "still none"} in json.loads(
        topic(node, "dead prices db --json")
    )["headers"]
    assert topic(node, "consume prices --group db --count 2 --exec cat") == "1112"

    assert "add --replay" in refused(node, "group seek prices db --offset 2")
    topic(node, "group seek prices db --offset 2 --replay")
    assert topic(node, "consume prices --group db --count 1").split() == ["12"]
    topic(node, "group delete prices db")
    node.aspen("check")


def test_an_operator_reads_failing_jobs_and_retries_or_drops_those_that_are_left(node):
    topic(node, "create scans --queue")
    large = "x" * (300 << 10)
    with Client(str(node.state)) as aspen:
        aspen.topic("scans").publish("a\n\x1b.png", large, b"\xff", "d", "e")
    topic(node, "consume scans --group ocr --count 5 --retry-delay 1h --exec false")
    payloads = [row[-1] for row in table(node, "jobs scans ocr --payload --limit 3")]
    assert payloads == ["PAYLOAD", r"a\n\x1b.png", "x" * 200 + "… (307200 bytes)", r"\xff"]
    records = list(map(json.loads, topic(node, "jobs scans ocr --payload --json").splitlines()))
    assert [one["payload"] for one in records[:3]] == ["a\n\x1b.png", large, "/w=="]
    assert "payload" not in topic(node, "jobs scans ocr --json")

    topic(node, "drop scans ocr 0/0")
    assert "no unfinished job 0/0" in refused(node, "drop scans ocr 0/0 0/1")
    assert refused(node, "retry scans ocr 0/0 0/1 0/2").count("no unfinished job") == 2
    assert [row[2].split()[0] for row in table(node, "jobs scans ocr")[1:]] == ["ready", "due", "due"]
    assert "either the names of jobs or --all" in refused(node, "retry scans ocr")
    assert topic(node, "retry scans ocr --all") == "retried: 2\n"
    assert [row[2] for row in table(node, "jobs scans ocr")[1:]] == ["ready"] * 3


def test_a_script_that_asks_for_a_queue_does_not_get_another_topic(node):
    topic(node, "create plain")
    assert "is not a queue" in refused(node, "create plain --queue --if-missing")
    for _ in range(2):
        topic(node, "create repeated --queue --if-missing")


def test_a_failed_delayed_or_parked_job_outlasts_a_crash(node):
    topic(node, "create mail --queue")
    with Client(str(node.state)) as aspen:
        aspen.topic("mail").publish(*map(str, range(100)), key="ann", delay_s=3600)
        aspen.topic("mail").publish("now")
    assert topic(node, "consume mail --group send --count 1") == "now\n"
    node.crash()
    (*_, waiting, failing) = table(node, "groups mail")[1]
    assert (waiting, failing) == ("100", "0")
    topic(node, "retry mail send 0/1 0/0")
    assert topic(node, "consume mail --group send --count 2 --exec cat") == "01"
    topic(node, "group delete mail send --force")
    node.aspen("check")


def test_the_status_warns_of_stuck_jobs_until_their_remedy(unforked):
    def advice(name):
        conditions = json.loads(mount.aspen("status", "--json"))["conditions"]
        found = [one["advice"] for one in conditions if one["name"] == name]
        return [shlex.split(command) for command in re.findall("`aspen (.*?)`", "".join(found))]

    with closing(Mount()) as mount:
        mount.environment["PYTHONPATH"] = str(Path(__file__).with_name("impatient"))
        mount.start()
        topic(mount, "create t --queue")
        for group in ("busy", "idle", "hung"):
            topic(mount, f"group create t {group} --timeout 1h")
        topic(mount, "publish t job")
        files = mount.mountpoint / "topics/t/groups/busy"
        (files / "nack").write_text((files / "next").read_text().split()[0] + " 3600 a private reason\n")
        (files.with_name("hung") / "next").read_text()
        names = "queue_job_failing", "queue_unread", "queue_job_hung"
        assert wait_for(lambda: all(map(advice, names)), DEADLINE_S)
        assert b"private" not in mount.aspen("status", "--json")
        show, retry, drop = advice("queue_job_failing")
        assert b"a private reason" in mount.aspen(*show)
        assert mount.aspen(*retry) == b"retried: 1\n"
        mount.aspen(*drop[:-1], "0/0")
        show, drop = advice("queue_job_hung")
        assert re.search(rb"running for \d+ s .* job\n", mount.aspen(*show))
        mount.aspen(*drop)
        mount.aspen(*advice("queue_unread")[-1])
        assert wait_for(lambda: not any(map(advice, names)), DEADLINE_S)
