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
from aspenfs.cli.backup import backup
from aspenfs.cli.cluster import bootstrap, bucket_login, chunks, join, member
from aspenfs.cli.status import check
from aspenfs.client.connection import KeyEvent
from aspenfs.console.output import Failure, escape_bytes, escape_text
from aspenfs.features.kv.cli import lock, watch
from aspenfs.host.state_directory import identity
from aspenfs.state_machine.memory_store import MemoryStore
from tests.cli.inputs import TICKET
from tests.support.control.calling import REFUSED, USAGE, Aspen
from tests.support.control.controlled import Daemon, short_directory

HOOK = {"standbys": [], "no_standbys": {},
        "name": "h", "handler": "exec", "state": "failing", "node": "n1", "delivered": 0, "failed": 1,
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
        ("hook list", ("hook.list", [], [HOOK | {"no_standbys": {"n2": "sealed"}}]), 0, "on n2: sealed"),
        ("ticket revoke ab --json", ("ticket.revoke", [], {"id": "abcd"}), 0, '"abcd"}'),
        ("patch diff r 1", ("tracker.diff", [b"half"], {"cut": True}), REFUSED, "refs/patches/1/head"),
        ("patch diff r 1", ("tracker.diff", [b"half"], {"cut": True}), REFUSED, "limit is 16777216 bytes"),
        ("quota set files/a --bytes 9999999T", (), USAGE, "the limit is 4611686018427387903 bytes"),
        ("topic lag t", ("topic.groups", [{"group": "g", "partitions": [], "redriven": 2}]), 0, "left: 2"),
        ("quota list", ("quota.list", [], {"counting": True}), 0, "its usage may be higher"),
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
        assert "cannot write a backup to a terminal" in aspen("backup -", USAGE)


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
    monkeypatch.setattr("aspenfs.features.kv.cli.lease.time", SimpleNamespace(sleep=pauses.append))
    with answering(store=Crowded) as aspen:
        lease = json.loads(aspen("kv lease grant 1h --json"))["lease"]
        aspen(f"kv lease keepalive {lease}", REFUSED)
        assert pauses == [1200]
        assert json.loads(aspen(f"kv lease revoke {lease} --json")) == {"revoked": lease}


FINDING = {"mended": False, "mendable": True, "part": "files", "where": "/a", "text": "wrong"}


@pytest.mark.parametrize(
    ("show", "printed"),
    [
        (lambda: backup.print_lost(((b"a", "gone"),) * 23), "and 3 more"),
        (lambda: lock._print(None, True), "null\n"),
        (lambda: check._show([FINDING], {}, False), "unmount, then aspen check --offline --repair"),
        (lambda: watch._print_lines(7, [KeyEvent(b"a\n", None)]), "7 delete a\\n\n"),
        (lambda: print(escape_bytes(b"abcdef", limit=2)), "ab… (6 bytes)"),
        (lambda: print(escape_text("é\x1b\ud800")), "é\\x1b\\ud800"),
        (lambda: print(member.state_of({"state": "here", "cause": "disk full"})), "here, in trouble"),
    ],
)
def test_a_report_has_the_line(capsys: pytest.CaptureFixture[str], show: Any, printed: str) -> None:
    show()
    assert printed in "".join(capsys.readouterr())


def test_init_prints_its_node_as_json(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bootstrap.NodePlan, "mount", lambda _, options: None)
    monkeypatch.setattr("aspenfs.cli.mount.FUSE_DEVICE", "/dev/null")
    with short_directory() as directory:
        line = f"init c {tmp_path} --listen 127.0.0.1:0 --advertise 127.0.0.1:1 --json"
        made = json.loads(Aspen(directory / "state")(line))
    assert (made["cluster"], made["node"], made["mountpoint"]) == ("c", 1, str(tmp_path))


def test_a_join_that_stops_waiting_says_that_the_host_is_a_member(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(join, "_PATIENCE_S", -1)
    monkeypatch.setattr(join, "_show_status", Mock(side_effect=[None, KeyboardInterrupt]))
    with pytest.raises(Failure, match=r"is a member .* is not catching up"):
        join._wait_until_caught_up(Mock(), Mock(), False, Mock())
    with pytest.raises(SystemExit, match="130"):
        join._wait_until_caught_up(Mock(), Mock(), False, Mock())
    assert "catches up by itself" in capsys.readouterr().err


@pytest.fixture
def unmounted(monkeypatch: pytest.MonkeyPatch) -> Any:
    """The command. Its `init` and `join` start no daemon, bind no port and contact no object store."""
    monkeypatch.setattr(bootstrap.NodePlan, "mount", lambda _, options: None)
    monkeypatch.setattr(bootstrap, "check_listen", Mock())
    monkeypatch.setattr("aspenfs.cli.mount.FUSE_DEVICE", "/dev/null")
    monkeypatch.setattr(bucket_login, "vet", Mock())
    monkeypatch.setattr(bucket_login, "located", lambda _: Mock(endpoint="", region=""))
    with short_directory() as directory:
        yield Aspen(directory / "state")


def test_init_warns_of_an_address_that_no_other_host_reaches(
    tmp_path: Path, unmounted: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aspenfs.cluster.peers.settings._reachable", lambda _: ())
    assert "no other host finds it there" in unmounted(f"init c {tmp_path}")


def test_init_keeps_the_cluster_if_the_move_to_its_store_fails(tmp_path: Path, unmounted: Any) -> None:
    printed = unmounted(f"init c {tmp_path} --advertise 127.0.0.1:1 --chunks s3://bucket/p", REFUSED)
    assert "`aspen chunks move s3://bucket/p` tries again" in printed
    assert identity.read(unmounted.state) is not None


def test_a_join_succeeds_with_warnings_of_a_failed_login_and_a_taken_name(
    tmp_path: Path, unmounted: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    members = [{"name": "twin"}, {"name": "twin", "state": "here", "role": "voter"}]
    status = {"members": members, "chunks": {"stores": [{"url": "s3://bucket/p"}]}}
    monkeypatch.setattr(join, "_status", lambda _: status)
    monkeypatch.setattr(
        join, "_become_member", lambda *_: Mock(identity=SimpleNamespace(name="c", node_id=2))
    )
    line = f"join {TICKET} {tmp_path} --advertise 127.0.0.1:1 --name twin"
    assert "another member is called twin too" in unmounted(line)
    warning, result = unmounted(f"{line} --json").splitlines()
    assert "cannot use the object store: no daemon answers" in warning
    assert json.loads(result).items() >= {"cluster": "c", "node": 2, "name": "twin", "role": "voter"}.items()
    monkeypatch.setattr(join, "_CONNECT_S", 0)
    members[0] |= {"id": 7, "state": "unreachable", "role": "voter"}
    members += [{"name": name, "state": "connected", "role": "voter"} for name in "ab"]
    printed = unmounted(line)
    assert "survives the failure of none of the running voters" in printed
    assert "`aspen member remove 7`" in printed
    assert "is called twin too" not in printed


def test_a_join_waits_for_as_long_as_chunks_arrive(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each look at the status takes 40 s, and only the size of the copy changes until the promotion."""
    clock = Mock()
    clock.monotonic.return_value = 0
    sizes_mib = iter(range(1, 7))

    def status(_):
        clock.monotonic.return_value += 40
        size_mib = next(sizes_mib)
        missing = 1024 if size_mib < 6 else 0
        row = {"state": "here", "role": "learner" if missing else "voter", "lag": 0}
        return {"members": [row], "figures": {"blobs_missing": missing, "blob_live_bytes": size_mib << 20}}

    monkeypatch.setattr(join, "time", clock)
    monkeypatch.setattr(join, "_status", status)
    monkeypatch.setattr(join, "_stays_learner", lambda _: False)
    reporter = join._JoinReporter(quiet=False)
    reporter.bar = bar = Mock()
    assert join._wait_until_caught_up(Mock(), Mock(), False, reporter) == "voter"
    assert bar.call_args_list[0].args[0] == "copying the contents of files (1 MiB so far)"


def test_the_bar_of_a_join_shows_the_lag() -> None:
    reporter = join._JoinReporter(quiet=False)
    reporter.bar = bar = Mock()
    reporter.show({"role": "learner", "lag": 1200}, None)
    assert bar.call_args.args[0] == "catching up: 1,200 entries behind"


def test_an_interrupted_move_says_that_it_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "follow_move", Mock(side_effect=KeyboardInterrupt))
    with answering("chunks.move") as aspen:
        assert "continues" in aspen("chunks move local", 130)


def test_a_share_that_is_typed_is_sent_and_not_shown(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    status = {"initialized": True, "t": 3, "progress": 2}
    ask = Mock(side_effect=[{"data": {**status, "sealed": sealed}} for sealed in (True, False)])
    monkeypatch.setattr("aspenfs.features.secrets.cli.secrets.ask", ask)
    monkeypatch.setattr(_NamedTextIOWrapper, "isatty", lambda _: True)
    printed = Aspen(tmp_path)("secrets unseal", stdin="canary\n")
    assert "share 3 of 3" in printed
    assert "canary" not in printed
    assert ask.call_args.args[-1]["key"] == "canary"
