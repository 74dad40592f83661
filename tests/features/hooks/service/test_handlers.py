"""Real programs under their supervisor, the host's file, and webhooks without a daemon."""

import json
import os
import pwd
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import trio

from aspenfs import errors
from aspenfs.features.events.core.envelope import StreamEvent
from aspenfs.features.hooks.core.allowlist import HostAllowlist
from aspenfs.features.hooks.core.declaration import Url
from aspenfs.features.hooks.core.delivery import OUTPUT_BYTES_MAX, DeliveryOutcome, HookDelivery
from aspenfs.features.hooks.service import host_file, program, webhook
from aspenfs.features.hooks.service.forward import ForwardLink, ForwardTicket, new_identity
from tests.support.events.hooking import receiving
from tests.support.mount.mounting import alive
from tests.support.waiting import wait_for


def run(*command: str, timeout_s: float = 100, value: str = "") -> DeliveryOutcome:
    account = program.account_for(command[0], pwd.getpwuid(os.geteuid()).pw_name)
    delivery = HookDelivery("h", StreamEvent("kv.write", "kv/$(id)", {"value": value}, 7), 1, 1, "series")
    return trio.run(program.run, command, account, timeout_s, "/mnt/aspen", delivery)


def test_the_supervisor_imports_only_the_modules_that_are_checked_before_its_start() -> None:
    script = f"import sys, {program.supervisor.__name__}; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    own = [name for name in loaded if name.startswith("aspenfs")]
    leaves = {name for name in own if not any(other.startswith(f"{name}.") for other in own)}
    assert leaves == set(program.SUPERVISOR_MODULES)


def test_a_program_gets_the_event_and_nothing_of_the_daemon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("VAULT_TOKEN", "hidden")
    assert json.loads(run("/bin/cat").output)["subject"] == "kv/$(id)"
    assert run("/bin/echo", "$HOME;", "*") == DeliveryOutcome("", b"$HOME; *\n")
    environment = run("/usr/bin/env").output
    assert b"ASPEN_EVENT_ID=7.0\n" in environment
    assert b"hidden" not in environment


def test_a_program_does_not_inherit_the_signals_that_the_daemon_blocks() -> None:
    """It starts the supervisor itself, because trio would use a thread that has another mask."""
    line, other_end = socket.socketpair()
    terms = other_end.fileno(), 100, os.geteuid(), os.getegid(), ""
    command = [sys.executable, "-m", program.supervisor.__name__, *map(str, terms)]
    before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
    try:
        with line, other_end:
            grep = "/bin/grep", "SigBlk", "/proc/self/status"
            output = subprocess.check_output([*command, *grep], pass_fds=[other_end.fileno()])
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    assert int(output.split()[1], 16) == 0


def test_output_is_bounded_and_the_event_need_not_be_read() -> None:
    outcome = run("/bin/sh", "-c", "seq 100000; exit 3", value="x" * 200_000)
    assert (outcome.error, len(outcome.output)) == ("exit code 3", OUTPUT_BYTES_MAX)


def test_the_timeout_ends_a_program() -> None:
    assert run("/bin/sleep", "100", timeout_s=0.05).error == "killed after the timeout of 0.05 s"


def test_what_a_program_leaves_in_its_group_is_killed() -> None:
    left = int(run("/bin/sh", "-c", "trap '' TERM; sleep 100 & echo $!").output)
    assert wait_for(lambda: not alive(left), 30)


def test_a_program_that_is_interrupted_leaves_no_process_in_another_session(tmp_path: Path) -> None:
    script = f"cd {tmp_path}; (setsid sleep 100 & echo $! > new); mv new pid; sleep 100"
    account = program.account_for("/bin/sh", pwd.getpwuid(os.geteuid()).pw_name)
    delivery = HookDelivery("h", StreamEvent("kv.write", "kv/a", {}, 7), 1, 1, "series")

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(program.run, ["/bin/sh", "-c", script], account, 100, "/m", delivery)
            assert await trio.to_thread.run_sync(wait_for, (tmp_path / "pid").exists, 60)
            nursery.cancel_scope.cancel()

    trio.run(main)
    assert wait_for(lambda: not alive(int((tmp_path / "pid").read_text())), 30)


def test_an_orphan_of_a_program_vanishes_when_it_ends() -> None:
    assert not run("/bin/sh", "-c", "p=$(true & echo $!); while kill -0 $p; do sleep 0.01; done").error


def test_a_host_file_that_others_can_write_allows_nothing(tmp_path: Path) -> None:
    path = tmp_path / "hooks.toml"
    assert not host_file.load(str(path)).programs
    path.touch(0o644)
    path.write_text('[[exec]]\r\nprogram = "/bin/true"\r\nuser = "ann"', encoding="utf-8-sig")
    assert host_file.load(str(path)).user_for(["/bin/true"]) == "ann"
    path.chmod(0o664)
    with pytest.raises(errors.NotPermitted, match="chmod"):
        host_file.load(str(path))


@pytest.mark.parametrize("host", ["127.0.0.1", "127.1", "2130706433", "0x7f000001"])
def test_the_resolved_address_decides_however_it_is_spelled(host: str) -> None:
    """These are numeric, so not even a name server is asked."""
    wanted = Url(host, 443)
    with pytest.raises(errors.NotPermitted, match="no public address"):
        webhook.resolve(wanted, HostAllowlist(), "hooks.toml", is_secret=False)
    route = webhook.resolve(wanted, HostAllowlist(hosts=(host,)), "hooks.toml", is_secret=False)
    assert route.addresses == ["127.0.0.1"]


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("webhook = 1", "must be a table"),
        ('exec.program = "/bin/true"', "must be written"),
        ('[[exec]]\nprogram = "true"', "absolute path"),
        ("[[exec]]\nprogram = 1", "must be a string"),
        ('[[exec]]\nany_arguments = "no"', "true or false"),
        ("[[exec]]\nany_arguments = true\narguments = []", "cannot be combined with"),
    ],
)
def test_a_mistake_in_the_host_file_allows_nothing(tmp_path: Path, text: str, words: str) -> None:
    path = tmp_path / "hooks.toml"
    path.touch(0o600)
    path.write_text(text)
    with pytest.raises(errors.NotPermitted, match=f"hooks.toml: .*{words}"):
        host_file.load(str(path))


def test_what_a_host_lacks_is_refused_with_its_cause(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "fifo", 0o600)
    (tmp_path / "loop").symlink_to("loop")
    user = pwd.getpwuid(os.geteuid()).pw_name
    cases: list[Any] = [
        (host_file.load, str(tmp_path), "Is a directory"),
        (host_file.load, f"{tmp_path}/fifo", "regular file"),
        (host_file.load, f"{tmp_path}/loop", "too many levels"),
        (program.account_for, "/bin/true", "no-such-user", "has no user"),
        (program.account_for, f"{tmp_path}/absent", user, "missing or not executable"),
        (program.account_for, f"{tmp_path}/{'x' * 256}", user, "name too long"),
        (webhook.tls_context, f"{tmp_path}/absent", "ca_file"),
        (webhook.signing_key, "whsec_?", "base64"),
        (
            ForwardLink().use,
            ForwardTicket(("inlet.example:1",), (), b"".join(new_identity())).encode(),
            "complete ticket",
        ),
    ]
    for function, *arguments, words in cases:
        with pytest.raises(errors.NotPermitted, match=words):
            function(*arguments)


def test_a_webhook_reports_a_refusal_an_answer_that_is_not_http_and_a_closed_port(tmp_path: Path) -> None:
    def post(port: int) -> DeliveryOutcome:
        route = webhook.WebhookRoute(Url("127.0.0.1", port), ["127.0.0.1"])
        endpoint = webhook.WebhookEndpoint(route, webhook.tls_context(str(receiver.certificate)), [b"key"])
        delivery = HookDelivery("h", StreamEvent("kv.write", "kv/a", {}, 7), 1, 1, "series")
        return trio.run(webhook.post, endpoint, delivery)

    with receiving(tmp_path) as receiver, socket.socket() as closed:
        receiver.answers, receiver.body = [(422, {"content-length": "3"}), (42, {})], b"why"
        assert post(receiver.server_port) == DeliveryOutcome("HTTP 422", b"why", is_final=True)
        receiver.body = b""
        assert "not send a valid HTTP response" in post(receiver.server_port).error
        closed.bind(("127.0.0.1", 0))
        assert "refused" in post(closed.getsockname()[1]).error
