"""`aspen topic` against a daemon that has no leader, or whose retention is faster than the reader."""

from typing import Any
from unittest.mock import Mock, patch

import pytest
from click.testing import CliRunner, Result

from aspenfs import errors
from aspenfs.cli.aspen import aspen
from aspenfs.client import connection
from aspenfs.client.topics import GroupConsumer, TopicClient
from aspenfs.control.command import Call
from aspenfs.features.topics.cli import topic
from tests.support.control.controlled import Daemon, short_directory

SHOWN = {"id": 1, "partitions": [{"first": 0, "end": 5}]}


def run(line: str, *answers: Any) -> tuple[Result, list[Any]]:
    """The daemon gives `answers` one after the other. Also returns the parameters of the requests."""
    requests: list[Any] = []

    async def handle(call: Call) -> Any:
        answer = answers[len(requests)]
        requests.append(call.params)
        if isinstance(answer, Exception):
            raise answer
        return answer

    methods = {f"topic.{name}": handle for name in ("show", "publish", "read", "download")}
    with short_directory() as directory, Daemon(directory / "ctl.sock", extra=methods):
        arguments = ["--state-dir", str(directory), "--timeout", "60", "topic", *line.split()]
        return CliRunner().invoke(aspen, arguments), requests


def test_a_publish_of_unknown_outcome_is_repeated_by_the_same_producer() -> None:
    result, (_, first, second) = run("publish t a", SHOWN, errors.NoQuorum("no leader"), {"repeated": 1})
    assert (result.exit_code, result.output) == (0, "aspen: no leader; trying again\n")
    assert first == second
    assert first["producer"]


def test_a_reader_reports_what_retention_has_removed_and_goes_on() -> None:
    messages = [
        {"partition": 0, "offset": 3, "headers": {}, "upload": bytes(16)},
        {"partition": 0, "offset": 4, "upload": b"", "payload": b"kept"},
    ]
    result, _ = run("consume t", SHOWN, messages, errors.NotFound("removed"), [])
    assert (result.exit_code, result.stdout) == (0, "kept\n")
    assert result.stderr == "aspen: partition 0: retention removed 0 to 2\naspen: t/0/3: removed\n"


def test_a_terminal_gets_a_hint_how_to_end_the_input(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(topic, "os", Mock(isatty=lambda _: True))
    topic._input([], None, null=False, is_text=False, has_keys=False)
    assert "end with Ctrl-D" in capsys.readouterr().err


def test_a_member_sends_heartbeats_and_its_fencing_does_not_stop_those_of_others() -> None:
    worker = GroupConsumer("t", "g", "w")
    worker.receive(Mock(call=Mock(return_value=Mock(result=7, items=[]))), 1, 0)
    client = Mock(call=Mock(side_effect=errors.Stale))
    worker.renew(client)
    client.call.assert_called_once_with("topic.heartbeat", topic="t", group="g", member=7)


def test_a_reader_reports_that_retention_has_removed_everything() -> None:
    result, _ = run("consume t --offset 2", SHOWN, [])
    assert (result.exit_code, result.stderr) == (0, "aspen: partition 0: retention removed 2 to 4\n")


def test_a_follower_waits_beyond_its_timeout_also_for_a_daemon_that_only_others_have_met() -> None:
    outage = [errors.Unreachable("gone"), errors.NotLeader("none"), errors.Unavailable("no copy")]
    client = Mock(timeout_s=-1, has_answered=True, call=Mock(side_effect=[*outage, "answer"]))
    with patch.object(connection, "_RETRY_SECONDS", 0):
        assert TopicClient(client, "t", lambda: True).call("receive") == "answer"
