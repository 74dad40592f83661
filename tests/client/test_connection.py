"""The client and its users, when connections end and requests fail at chosen points."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from aspenfs import errors
from aspenfs.client import locks
from aspenfs.client.connection import ControlClient, KeyEvent
from tests.support.control.calling import REFUSED, UNREACHABLE, Aspen
from tests.support.control.controlled import Daemon, short_directory
from tests.support.control.scripted import HELLO, failed, scripted

RECORD = [b"l/7", b"", 0, 1, 1, 1, 7, {}]


@pytest.fixture
def path() -> Iterator[Path]:
    with short_directory() as directory:
        yield directory / "ctl.sock"


@pytest.mark.parametrize(
    ("messages", "code", "text"),
    [
        ([{"hello": "another program"}], REFUSED, "is not an aspen daemon"),
        (
            [failed(0, errors.AccessDenied("only root and uid 7").because(errors.Reason.NOT_OWNER))],
            REFUSED,
            "with sudo",
        ),
        ([HELLO, {"id": 9, "result": {}}], REFUSED, "sent an unexpected response"),
        ([HELLO], UNREACHABLE, "disconnected before it answered"),
    ],
)
def test_a_broken_exchange_is_named(path: Path, messages: list[Any], code: int, text: str) -> None:
    with scripted(path, messages):
        assert text in Aspen(path.parent)("check --cluster", code)


def test_a_rollback_without_an_answer_does_not_advise_a_blind_repetition(path: Path) -> None:
    with scripted(path, [HELLO]):
        said = Aspen(path.parent)("kv rollback app/port", UNREACHABLE)
    assert "disconnected before it answered" in said
    assert "try again" not in said


def test_a_method_that_the_daemon_lacks_suggests_a_restart(path: Path) -> None:
    with Daemon(path):
        assert "restart its daemon" in Aspen(path.parent)("member list", REFUSED)


def test_a_socket_that_cannot_be_opened_is_named(path: Path) -> None:
    path.symlink_to(path)
    assert f"{path}: Too many levels" in Aspen(path.parent)("kv ls", UNREACHABLE)


def test_a_write_has_an_unknown_outcome_if_the_daemon_stays_away(path: Path) -> None:
    with scripted(path, [HELLO, {"id": 1, "result": {}}]), ControlClient(str(path)) as client:
        client.call("status")
        client.timeout_s = 0.04  # only now: the greeting may take any time
        with pytest.raises(
            errors.Unreachable, match=r"may or may not have taken effect|may still take effect"
        ):
            client.txn([], [])


def test_a_listing_keeps_its_limit_over_a_lost_connection(path: Path) -> None:
    with scripted(path, [HELLO, {"id": 1, "item": {"records": [RECORD], "revision": 1}}], [HELLO]):
        assert "stopped after 1 keys" in Aspen(path.parent)("kv ls --limit 1")


def test_a_listing_of_several_revisions_warns(path: Path) -> None:
    with scripted(path, [HELLO, {"id": 1, "result": {"more": False, "snapshot": False}}]):
        assert "history was compacted meanwhile" in Aspen(path.parent)("kv ls")


def test_a_grant_whose_answer_was_lost_makes_no_second_lease(path: Path) -> None:
    with scripted(path, [HELLO], [HELLO, failed(2, errors.AlreadyExists("lease"))]):
        assert Aspen(path.parent)("kv lease grant 60s").strip().isdecimal()


def test_a_revision_in_several_frames_is_delivered_whole(path: Path) -> None:
    frames = [
        {"id": 1, "item": {"events": [[key]], "revision": 5, "last": key == b"b"}} for key in (b"a", b"b")
    ]
    with scripted(path, [HELLO, *frames]), ControlClient(str(path)) as client:
        assert next(client.watch(b"", b"")) == (5, [KeyEvent(b"a", None), KeyEvent(b"b", None)])


def test_following_does_not_begin_without_a_majority(path: Path) -> None:
    refusals = [failed(number, errors.NoQuorum("alone")) for number in (1, 2)]
    with scripted(path, [HELLO, *refusals]), ControlClient(str(path)) as client:
        for following in (client.events("", [], None), locks.follow(client, b"l/")):
            with pytest.raises(errors.NoQuorum):
                next(following)


def test_the_queue_of_a_lock_is_read_again_after_an_outage(path: Path) -> None:
    def done(number: int) -> dict[str, Any]:
        return {"id": number, "result": {"revision": 1}}

    before = [HELLO, done(1), done(2), failed(3, errors.NoQuorum("alone"))]
    after = [HELLO, done(4), {"id": 5, "item": {"records": [RECORD], "revision": 1}}, done(5)]
    with scripted(path, before, after), ControlClient(str(path)) as client:
        queues = locks.follow(client, b"l/")
        assert next(queues) == []
        assert [claim.lease for claim in next(queues)] == [7]


@pytest.mark.parametrize(
    ("call", "error", "code", "text"),
    [
        ("connect", PermissionError, REFUSED, "only root and the user who runs the daemon"),
        ("sendall", TimeoutError, UNREACHABLE, "not answer"),
    ],
)
def test_a_socket_that_is_forbidden_or_not_read_is_named(
    path: Path, monkeypatch: pytest.MonkeyPatch, call: str, error: type[OSError], code: int, text: str
) -> None:
    connection = Mock()
    getattr(connection, call).side_effect = error
    monkeypatch.setattr("aspenfs.client.connection.socket", Mock(socket=lambda *_: connection))
    assert text in Aspen(path.parent)("kv get a", code)
    connection.close.assert_called()


def test_a_write_is_not_repeated_after_its_timeout_or_a_long_sleep(path: Path) -> None:
    script = scripted(path, [HELLO], [HELLO], [HELLO, {"id": 3, "result": {}}])
    with script, ControlClient(str(path)) as client, patch("aspenfs.client.connection.time") as clock:
        for running, since_boot in ([0, 0, 31], [0]), ([0] * 9, [0, 1801]):
            clock.monotonic.side_effect, clock.clock_gettime.side_effect = running, since_boot
            with pytest.raises(errors.Unreachable, match="may or may not"):
                client.txn([], [])


def test_a_request_that_must_run_once_waits_for_a_daemon_that_reads_it(path: Path) -> None:
    with scripted(path, [], [HELLO, {"id": 2, "result": 7}]), ControlClient(str(path)) as client:
        assert client.call_once("hook.replay").result == 7
