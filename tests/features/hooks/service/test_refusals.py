"""Why a node cannot run a hook, or take a forwarded event."""

import socket
import ssl
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import msgpack
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from aspenfs import errors
from aspenfs.features.hooks.core.declaration import Exec, Forward
from aspenfs.features.hooks.service import forward, forward_receiver, handlers, host_file, program, webhook
from tests.support.secrets.cores import Secrets
from tests.support.secrets.people import Place
from tests.support.trio_loop import in_trio


@in_trio
async def test_a_missing_secret_and_a_sealed_one_have_their_own_advice() -> None:
    secrets = await Secrets().init()
    subject = handlers.HookHandlers(
        Mock(status=lambda: {"mountpoint": "/m"}, options={"hooks": "/h"}), secrets.core, Mock()
    )
    hook = Mock(handler=Forward("secret/a"))
    with pytest.raises(errors.NotPermitted, match="aspen secrets put secret/a"):
        await subject.prepare(hook, forward.ForwardLink())
    await secrets("update", "sys/seal")
    with pytest.raises(errors.NotPermitted, match="secrets are not available"):
        await subject.prepare(hook, forward.ForwardLink())


def test_a_delivery_without_an_answer_counts_as_failed() -> None:
    async def hang(_: object) -> Any:
        await trio.sleep_forever()

    clock = MockClock(autojump_threshold=0)
    assert "timeout of 5 s" in trio.run(handlers._within, 5, hang, Mock(), clock=clock).error


def test_a_daemon_that_is_not_root_runs_no_program_as_another_user(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(program, "os", SimpleNamespace(geteuid=lambda: 54_321))
    with pytest.raises(errors.NotPermitted, match="cannot become 'root'"):
        program.account_for("/bin/true", "root")


def test_a_failed_lookup_names_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(webhook, "socket", Mock(getaddrinfo=Mock(side_effect=socket.gaierror(-2, "unknown"))))
    with pytest.raises(errors.NotPermitted, match="receiver: unknown"):
        webhook.resolve(Mock(host="receiver"), Mock(), "hooks.toml", is_secret=False)


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"forward": forward.VERSION + 1}, errors.NotSupported),
        ({}, errors.ProtocolError),
        ({"series": "s", "event": "{"}, errors.ProtocolError),
        ({"series": "s", "event": "[]"}, errors.AspenError),
    ],
)
def test_what_is_no_forwarded_event_is_refused(fields: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        forward_receiver._read({"forward": forward.VERSION, **fields})


@in_trio
async def test_a_ticket_needs_certificates_and_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    subject = forward_receiver.ForwardReceiver(Mock(store=Secrets().store, directory=tmp_path), Mock(), "c")
    for cause in ("no certificates yet", "revoke one"):
        with pytest.raises(errors.AspenError, match=cause):
            await subject.create("a", "t", [], 60)
        monkeypatch.setattr(forward_receiver, "TICKETS_MAX", 0)


def test_the_oldest_silent_connection_makes_room_for_a_new_one() -> None:
    async def main() -> None:
        subject, ended = forward_receiver.ForwardReceiver(Mock(), Mock(), "c"), {}

        async def connect(number: int) -> None:
            ended[number] = await subject._meet(Mock(handshake=trio.sleep_forever))

        async with trio.open_nursery() as nursery:
            for number in range(forward_receiver.HANDSHAKES_MAX + 1):
                nursery.start_soon(connect, number)
                await wait_all_tasks_blocked()
            assert ended == {0: b""}

    trio.run(main, clock=MockClock(autojump_threshold=0))


@in_trio
async def test_a_host_file_on_a_hung_disk_allows_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = threading.Event()
    monkeypatch.setattr(host_file, "load", lambda _: disk.wait())
    monkeypatch.setattr(handlers, "_BLOCKED_S", 0.01)
    subject = handlers.HookHandlers(
        Mock(status=lambda: {"mountpoint": "/m"}, options={"hooks": "/h"}), Mock(), Mock()
    )
    try:
        with pytest.raises(errors.NotPermitted, match="/h: no answer"):
            await subject.allowance()
    finally:
        disk.set()


@in_trio
async def test_a_forward_gives_up_on_a_receiver_that_stays_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forward, "PEER_HANDSHAKE_S", 0.01)
    key, certificate = forward.new_identity()
    authority, link = ssl.PEM_cert_to_DER_cert(certificate.decode()), forward.ForwardLink()
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        link.use(forward.ForwardTicket((address,), (authority,), key + certificate).encode())
        outcome = await link.send(Mock(series="s", body=b"{}"))
    assert (outcome.error, outcome.is_final) == (f"{address}: no handshake in 0.01 s", False)


@in_trio
async def test_a_bug_in_one_connection_is_logged_and_spares_the_daemon(
    caplog: pytest.LogCaptureFixture,
) -> None:
    subject = forward_receiver.ForwardReceiver(
        Mock(store=Mock(range=Mock(side_effect=KeyError("a bug")))), Mock(), "c"
    )
    await subject._accepted(Mock())
    assert "KeyError: 'a bug'" in caplog.text


def test_a_ticket_has_a_limited_number_of_connections() -> None:
    async def main() -> None:
        subject = forward_receiver.ForwardReceiver(Mock(), Mock(), "c")
        idle = Mock(receive=lambda _: trio.Event().wait())
        extra = AsyncMock(receive=AsyncMock(return_value=[msgpack.packb({})]))
        async with trio.open_nursery() as nursery:
            for _ in range(forward_receiver.LINKS_MAX):
                nursery.start_soon(subject._receive, idle, b"ticket")
            await wait_all_tasks_blocked()
            await subject._receive(extra, b"ticket")
        assert b"connections: use an additional ticket" in extra.send.await_args.args[0][0]

    trio.run(main, clock=MockClock(autojump_threshold=0))


@in_trio
async def test_no_program_runs_as_a_disabled_user_even_on_a_sealed_node(tmp_path) -> None:
    at, file = await Place().start(), tmp_path / "hooks.toml"
    file.write_text('[[exec]]\nprogram = "/bin/true"\nuser = "daemon"\n')
    file.chmod(0o600)
    resources = Mock(status=lambda: {"mountpoint": "/m"}, options={"hooks": str(file)})
    subject, hook = handlers.HookHandlers(resources, at.core, Mock()), Mock(handler=Exec(("/bin/true",)))
    await subject.prepare(hook, forward.ForwardLink())
    await at.entity("daemon", disabled=True)
    await at.core.close()
    with pytest.raises(errors.NotPermitted, match="'daemon' is disabled"):
        await subject.prepare(hook, forward.ForwardLink())


@in_trio
async def test_a_running_program_is_stopped_when_its_user_is_disabled(tmp_path) -> None:
    at, file = await Place().start(), tmp_path / "hooks.toml"
    file.write_text('[[exec]]\nprogram = "/bin/sleep"\narguments = ["50"]\nuser = "daemon"\n')
    file.chmod(0o600)
    resources = Mock(status=lambda: {"mountpoint": "/m"}, options={"hooks": str(file)})
    hook = Mock(handler=Exec(("/bin/sleep", "50")), timeout_s=20)
    deliver = await handlers.HookHandlers(resources, at.core, Mock()).prepare(hook, forward.ForwardLink())
    await at.entity("daemon", disabled=True)
    outcome = await deliver(Mock(hook="h", attempt=1, body=b"", event=Mock(id="1", type="t")))
    assert outcome.error == "killed, since the identity of the user 'daemon' was disabled"
