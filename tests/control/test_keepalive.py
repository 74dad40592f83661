"""A client waits for a slow request while the daemon works on it, and for no other."""

from contextlib import contextmanager

import pytest

from aspenfs import errors
from aspenfs.cli.status import check
from aspenfs.client.connection import ControlClient
from aspenfs.control import keepalive
from aspenfs.control.command import Command
from tests.support.control.controlled import Daemon, Raw, short_directory
from tests.support.waiting import trio_pause

TIMEOUT_S = 1.0


@pytest.fixture(autouse=True)
def frequent_keepalives(monkeypatch):
    monkeypatch.setattr(keepalive, "_PERIOD_S", 0.02)


async def work(call):
    if call.params.get("reports"):
        call.report("checking chunks", 37, 100)
    await trio_pause(call.params.get("seconds", 1.5 * TIMEOUT_S))
    return "done"


@contextmanager
def served(method, *, has_leader=True):
    with short_directory() as directory:
        daemon = Daemon(
            directory / "ctl.sock",
            extra={method: Command(work, slow=method != "sync")},
            has_leader=lambda: has_leader,
        )
        daemon.start()
        try:
            with ControlClient(str(daemon.path), timeout_s=TIMEOUT_S) as client:
                yield client
        finally:
            daemon.stop()


def test_a_slow_request_outlasts_the_timeout_and_gets_no_items():
    with served("trash.empty") as client:
        assert client.call("trash.empty") == ("done", [])


@pytest.mark.parametrize(("method", "has_leader"), [("sync", True), ("trash.empty", False)])
def test_a_request_that_only_waits_times_out(method, has_leader):
    with (
        served(method, has_leader=has_leader) as client,
        pytest.raises(errors.Unreachable, match="not answer"),
    ):
        client.call(method, seconds=30)


def test_a_client_that_has_not_asked_gets_no_keepalive():
    with served("check") as client, Raw(client.path) as old:
        old.send({"id": 1, "method": "check", "params": {"seconds": 0.2}})
        assert old.receive() == {"id": 1, "result": "done"}


def test_a_long_check_shows_its_progress_even_without_a_leader(monkeypatch, capsys):
    with served("check", has_leader=False) as client:
        check._call_with_progress(client, "check", reports=True, seconds=0.2)
        assert capsys.readouterr().err == ""
        monkeypatch.setattr(check, "_SILENT_S", 0)
        assert check._call_with_progress(client, "check", reports=True).result == "done"
        assert capsys.readouterr().err == "checking chunks: 30%\n"
