"""Real programs under their warden, the host's file, and the parts of a webhook that need no network."""

import json
import os
import pwd
from pathlib import Path

import pytest
import trio

from aspenfs import errors
from aspenfs.events.hooks.allowance import Allowance
from aspenfs.events.hooks.declaration import Webhook
from aspenfs.events.hooks.recording import OUTPUT_BYTES_MAX, Delivery, Outcome
from aspenfs.events.stream.envelope import Event
from aspenfs.runtime.hooks import host_file, program, webhook
from tests.mount.mounting import alive, wait_for


def run(*command: str, timeout_s: float = 100, value: str = "") -> Outcome:
    account = program.account_for(command[0], pwd.getpwuid(os.geteuid()).pw_name)
    delivery = Delivery("h", Event("kv.write", "kv/$(id)", {"value": value}, 7), 1, 1, "series")
    return trio.run(program.run, command, account, timeout_s, "/mnt/aspen", delivery)


def test_a_program_gets_the_event_and_nothing_of_the_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VAULT_TOKEN", "hidden")
    assert json.loads(run("/bin/cat").output)["subject"] == "kv/$(id)"
    assert run("/bin/echo", "$HOME;", "*") == Outcome("", b"$HOME; *\n")
    environment = run("/usr/bin/env").output
    assert b"ASPEN_EVENT_ID=7.0\n" in environment
    assert b"hidden" not in environment


def test_output_is_bounded_and_the_event_need_not_be_read() -> None:
    outcome = run("/bin/sh", "-c", "seq 100000; exit 3", value="x" * 200_000)
    assert (outcome.error, len(outcome.output)) == ("exit code 3", OUTPUT_BYTES_MAX)


def test_the_timeout_ends_a_program() -> None:
    assert run("/bin/sleep", "100", timeout_s=0.05).error == "ended after the timeout of 0.05 s"


def test_what_a_program_leaves_in_its_group_is_killed() -> None:
    left = int(run("/bin/sh", "-c", "trap '' TERM; sleep 100 & echo $!").output)
    assert wait_for(lambda: not alive(left), 30)


def test_a_host_file_that_others_can_write_allows_nothing(tmp_path: Path) -> None:
    path = tmp_path / "hooks.toml"
    assert not host_file.load(str(path)).programs
    path.touch(0o644)
    path.write_text('[[exec]]\r\nprogram = "/bin/true"\r\nuser = "ann"', encoding="utf-8-sig")
    assert host_file.load(str(path)).user_for(["/bin/true"]) == "ann"
    path.chmod(0o664)
    with pytest.raises(errors.NotPermitted, match="chmod"):
        host_file.load(str(path))


def test_retry_after_is_seconds_or_a_date() -> None:
    given = ("120", "Thu, 01 Jan 1970 00:02:00 GMT", "Thu Jan  1 00:00:01 1970", "-1", "soon", "")
    assert [webhook.retry_after_s(one, 20) for one in given] == [120, 100, 0, 0, 0, 0]


@pytest.mark.parametrize("host", ["127.0.0.1", "127.1", "2130706433", "0x7f000001"])
def test_the_resolved_address_decides_however_it_is_spelled(host: str) -> None:
    """These are numeric, so not even a name server is asked."""
    wanted = Webhook(host, 443, "/", "secret/ci")
    with pytest.raises(errors.NotPermitted, match="no public address"):
        webhook.resolve(wanted, Allowance(), "hooks.toml")
    assert webhook.resolve(wanted, Allowance(hosts=(host,)), "hooks.toml") == ["127.0.0.1"]
