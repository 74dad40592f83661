"""`aspen topic` against a daemon that has no leader, or whose retention is faster than the reader."""

import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner, Result

from aspenfs import errors
from aspenfs.cli import topic, topic_messages, topic_workers
from aspenfs.cli.aspen import aspen
from aspenfs.events.topics.model import PAYLOAD_BYTES_MAX
from aspenfs.runtime.control.command import Call
from tests.runtime.controlled import Daemon, short_directory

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


def test_a_line_without_an_end_is_not_read_beyond_the_limit(tmp_path: Path) -> None:
    with open(tmp_path / "input", "w+b", buffering=0) as file:
        size = file.truncate(2 * PAYLOAD_BYTES_MAX)
        with pytest.raises(errors.TooLarge):
            next(topic_messages.records(file.fileno(), b"\n"))
        assert file.tell() < size


def test_a_terminal_gets_a_hint_how_to_end_the_input(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(topic, "os", Mock(isatty=lambda _: True))
    topic._input([], None, null=False)
    assert "end with Ctrl-D" in capsys.readouterr().err


def test_a_member_sends_heartbeats_and_its_fencing_does_not_stop_those_of_others() -> None:
    job = topic_workers.Job("t", "g", "true", Mock(), 0, 0, follow=True)
    worker = topic_workers._Worker(job, "w", threading.Event())
    worker._receive(Mock(call=Mock(return_value=Mock(result=7))), 1, 0)
    client = Mock(call=Mock(side_effect=errors.Stale))
    worker.renew(client)
    client.call.assert_called_once_with("topic.heartbeat", topic="t", group="g", member=7)
