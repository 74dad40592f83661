"""What commands print for rare answers of the daemon, and on a terminal."""

import json
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import _NamedTextIOWrapper

from aspenfs import errors
from aspenfs.cli import backup, check, founding, join, kv_watch, lock, member
from aspenfs.cli.client import Event
from aspenfs.cli.output import Failure, shown
from aspenfs.kv.memory_store import MemoryStore
from tests.cli.calling import REFUSED, USAGE, Aspen
from tests.runtime.controlled import Daemon, short_directory

HOOK = {"name": "h", "handler": "exec", "state": "failing", "node": "n1", "delivered": 0, "failed": 1,
        "dead": 0, "refusals": {}, "error": "exit code 3"}  # fmt: skip


@contextmanager
def answering(method: str = "none", items: Any = (), result: Any = None, store: Any = MemoryStore) -> Any:
    """The command, with a daemon that serves keys and gives this answer to `method`."""

    async def answer(call: Any) -> Any:
        for item in items:
            await call.item(item)
        return result

    with short_directory() as directory, Daemon(directory / "ctl.sock", extra={method: answer}, store=store):
        yield Aspen(directory)


@pytest.mark.parametrize(
    ("line", "answer", "code", "printed"),
    [
        ("hook list", ("hook.list", [], [HOOK]), 0, "h failed last time: exit code 3"),
        ("ticket revoke ab --json", ("ticket.revoke", [], {"id": "abcd"}), 0, '"abcd"}'),
        ("patch diff r 1", ("tracker.diff", [b"half"], {"cut": True}), REFUSED, "refs/patches/1/head"),
        ("topic lag t", ("topic.groups", [{"group": "g", "partitions": [], "redriven": 2}]), 0, "left: 2"),
        ("secrets get a", ("secrets.request", [], {"errors": ["one", "two"]}), REFUSED, "one; two"),
    ],
)
def test_the_answer_reaches_the_user(line: str, answer: Any, code: int, printed: str) -> None:
    with answering(*answer) as aspen:
        assert printed in aspen(line, code)


def test_a_terminal_gets_whole_lines_and_neither_escapes_nor_a_backup(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: True)
    with answering("tracker.diff", [b"+\x1b]0;title\x07\n"], {"cut": False}) as aspen:
        aspen("kv put a value")
        assert aspen("kv get a") == "value\n"
        diff = aspen("patch diff r 1")
        assert "title" in diff
        assert "\x1b" not in diff
        assert "no place for a backup" in aspen("backup -", USAGE)


class Crowded(MemoryStore):
    """The first id of a lease is taken, and the second renewal is too late."""

    grants = renewals = 0

    async def lease_grant(self, *arguments: Any, **options: Any) -> Any:
        self.grants += 1
        if self.grants == 1:
            raise errors.AlreadyExists("taken")
        return await super().lease_grant(*arguments, **options)

    async def lease_keepalive(self, *arguments: Any, **options: Any) -> Any:
        self.renewals += 1
        if self.renewals == 2:
            raise errors.LeaseNotFound("too late")
        return await super().lease_keepalive(*arguments, **options)


def test_a_lease_gets_a_free_id_and_is_renewed_three_times_in_its_ttl(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    pauses = list[float]()
    monkeypatch.setattr("aspenfs.cli.kv_lease.time", SimpleNamespace(sleep=pauses.append))
    with answering(store=Crowded) as aspen:
        lease = json.loads(aspen("kv lease grant 1h --json"))["lease"]
        aspen(f"kv lease keepalive {lease}", REFUSED)
        assert pauses == [1200]
        assert json.loads(aspen(f"kv lease revoke {lease} --json")) == {"revoked": lease}


FINDING = {"mended": False, "mendable": True, "part": "files", "where": "/a", "text": "wrong"}


@pytest.mark.parametrize(
    ("show", "printed"),
    [
        (lambda: backup.tell_lost(((b"a", "gone"),) * 23), "and 3 more"),
        (lambda: lock._print(None, True), "null\n"),
        (lambda: check._show([FINDING], {}, False), "unmount, then aspen check --offline --repair"),
        (lambda: kv_watch._print_lines(7, [Event(b"a\n", None)]), "7 delete a\\n\n"),
        (lambda: print(shown(b"abcdef", limit=2)), "ab… (6 bytes)"),
        (lambda: print(member.state_of({"state": "here", "cause": "disk full"})), "here, in trouble"),
    ],
)
def test_a_report_has_the_line(capsys: pytest.CaptureFixture[str], show: Any, printed: str) -> None:
    show()
    assert printed in "".join(capsys.readouterr())


def test_init_prints_its_node_as_json(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(founding.Wanted, "mount", lambda _, options: None)
    monkeypatch.setattr("aspenfs.cli.mount.FUSE_DEVICE", "/dev/null")
    with short_directory() as directory:
        line = f"init c {tmp_path} --listen 127.0.0.1:0 --advertise 127.0.0.1:1 --json"
        made = json.loads(Aspen(directory / "state")(line))
    assert (made["cluster"], made["node"], made["mountpoint"]) == ("c", 1, str(tmp_path))


def test_a_join_that_stops_waiting_says_that_the_host_is_a_member(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(join, "_PATIENCE_S", -1)
    monkeypatch.setattr(join, "_look", Mock(side_effect=[None, KeyboardInterrupt]))
    with pytest.raises(Failure, match=r"is a member .* does not catch up"):
        join._until_in_step(Mock(), Mock(), False, Mock())
    with pytest.raises(SystemExit, match="130"):
        join._until_in_step(Mock(), Mock(), False, Mock())
    assert "catches up by itself" in capsys.readouterr().err
