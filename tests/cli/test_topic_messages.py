"""`aspen topic` against a daemon that has no leader, or whose retention is faster than the reader."""

from typing import Any

from click.testing import CliRunner, Result

from aspenfs import errors
from aspenfs.cli.aspen import aspen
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
