"""`aspen status`: with a daemon, without one, and with one that does not answer."""

import fcntl
import json
import os
import shlex
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from aspenfs.cli.aspen import aspen
from aspenfs.cli.status import status_diagnosis
from aspenfs.cli.status.status_diagnosis import running_nodes
from aspenfs.cluster.state import quarantine
from aspenfs.cluster.state.database import StateDb
from aspenfs.daemon.state_lock import StateLock
from aspenfs.host.installation import installed
from aspenfs.host.installation.installation_guard import Installation
from aspenfs.host.state_directory import identity
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemEntropy
from aspenfs.state_machine.types import Record
from tests.support.control.controlled import Daemon, short_directory

HEALTHY, NOT_HEALTHY, NOT_RUNNING = 0, 1, 4


@pytest.fixture
def directory() -> Iterator[Path]:
    """The state directory of a node that is not running."""
    with short_directory() as path:
        identity.create(path, "demo", SystemEntropy())
        yield path


@pytest.fixture(autouse=True)
def _no_other_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Other tests run nodes on this host, and root may have one."""
    monkeypatch.setattr(status_diagnosis, "ROOT_STATE_DIR", tmp_path / "absent")
    monkeypatch.setattr(status_diagnosis, "running_nodes", list)


@pytest.fixture(autouse=True)
def _enough_room(monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk of this host may be nearly full."""
    monkeypatch.setattr("aspenfs.host.disk.is_nearly_full", lambda total, free: False)


def status(directory: Path, *arguments: str, code: int) -> Result:
    runner = CliRunner()
    result = runner.invoke(aspen, ["--state-dir", str(directory), "--timeout", "30", "status", *arguments])
    if result.exception is not None and not isinstance(result.exception, SystemExit):
        raise result.exception
    assert result.exit_code == code, result.output
    return result


def member(number: int, **differing: Any) -> dict[str, Any]:
    return {
        "name": f"db{number}",
        "id": number,
        "role": "voter",
        "state": "connected",
        "lag": 0,
        "topology": 3,
        "addresses": [f"192.0.2.{number}:7420", f"[2001:db8::{number}]:7420"],
        "since": None,
        "cause": "",
        "release": "0.2.0",
    } | differing


def test_waiting_outlasts_a_problem_and_a_voter_that_lacks_files(directory: Path, monkeypatch) -> None:
    monkeypatch.setattr("aspenfs.cli.status.status_wait._POLL_S", 0)
    lacking = [{"name": "db2", "cause": "db2 is fetching"}]
    rounds = [(lacking, []), (lacking, []), ([], [{"cause": "no leader"}]), ([], [])]
    told = {"conditions": []}

    async def check(call):
        incomplete, told["problems"] = rounds.pop(0)
        return {"incomplete": incomplete}

    with Daemon(directory / "ctl.sock", told.copy, {"member.check": check}):
        once = status(directory, "--wait", "0", "--json", code=NOT_HEALTHY)
        assert "db2 is fetching" in once.stderr
        assert json.loads(once.stdout)["healthy"]
        status(directory, "--wait", "1h", code=HEALTHY)
        assert not rounds


def test_waiting_is_refused_by_a_daemon_that_cannot_check_the_voters(directory: Path) -> None:
    with Daemon(directory / "ctl.sock"):
        assert "run it on a member" in status(directory, "--wait", "1h", code=NOT_HEALTHY).stderr


def test_a_daemon_without_problems_is_healthy(directory: Path) -> None:
    with Daemon(
        directory / "ctl.sock",
        lambda: {
            "name": "demo",
            "mountpoint": "",
            "members": [member(1, role="leader", state="here"), member(2, release=None)],
            "state": "ok",
            "figures": {"blob_bytes": 5 << 20},
            "metrics": {"aspen_blob_bytes": {"type": "gauge", "value": 5 << 20}},
        },
    ):
        assert status(directory, code=HEALTHY).output == (
            "healthy\n"
            "  demo without a mount, this node is db1\n"
            "\n"
            "  NAME  ROLE    STATE      LAG  RELEASE  ADDRESS\n"
            "  db1   leader  here       0    0.2.0    192.0.2.1:7420\n"
            "  db2   voter   connected  0    -        192.0.2.2:7420\n"
        )
        lines = status(directory, "--verbose", code=HEALTHY).output.splitlines()
        rows = [line.split() for line in lines]
        assert ["blob", "bytes", "5", "MiB"] in rows
        assert ["own", "state", "ok"] in rows
        assert lines[-1].split() == [
            "db2",
            "2",
            "voter",
            "connected",
            "0",
            "3",
            "192.0.2.2:7420",
            "[2001:db8::2]:7420",
            "-",
        ]
        body = json.loads(status(directory, "--json", code=HEALTHY).output)
    assert body["running"] is True
    assert body["healthy"] is True
    assert body["problems"] == []
    assert body["daemon"]["figures"]["blob_bytes"] == 5 << 20


def test_members_are_sorted_by_name_below_the_chunks_still_to_copy(directory: Path) -> None:
    answer = {"members": [member(2), member(1)], "figures": {"blobs_missing": 1200}}
    with Daemon(directory / "ctl.sock", lambda: answer):
        lines = status(directory, code=HEALTHY).output.splitlines()
    assert "  copying files from other members: 0 B here, and about 1,200 chunks queued" in lines
    assert [line.split()[0] for line in lines[-2:]] == ["db1", "db2"]


def test_a_warning_follows_the_verdict_and_does_not_change_it(directory: Path) -> None:
    warnings = [{"cause": "the secrets are sealed", "advice": "unseal them"}]
    with Daemon(directory / "ctl.sock", lambda: {"warnings": warnings}):
        output = status(directory, "--verbose", code=HEALTHY).output
        body = json.loads(status(directory, "--json", code=HEALTHY).output)
    assert output.startswith("healthy\n  1 warning\n  * the secrets are sealed\n    unseal them\n")
    assert output.count("sealed") == 1
    assert (body["healthy"], body["warnings"]) == (True, warnings)


def test_the_verdict_and_members_in_trouble_fit_on_a_terminal(directory: Path) -> None:
    """24 lines of 80 columns, with the longest advice that there is about members, and many of them."""
    rows = [member(number) for number in range(1, 30)]
    rows[0] |= {"state": "here"}
    rows[27] |= {"state": "unreachable", "cause": "timed out", "since": "2026-01-01T00:00:00Z"}
    lost = {"cause": "1 of 29 voters unreachable: db28; writes continue", "advice": "words " * 70}
    figures = dict.fromkeys((f"figure_{number}" for number in range(60)), 1)
    with Daemon(
        directory / "ctl.sock",
        lambda: {
            "name": "demo",
            "members": rows,
            "problems": [lost],
            "figures": figures,
            "upgrade": {"members": ["db3"], "until_then": ["locks hold on one host only"]},
        },
    ):
        lines = status(directory, code=NOT_HEALTHY).output.splitlines()
    assert lines[0] == "not healthy"
    assert any(line.startswith("  db28  voter  unreachable for ") for line in lines)
    assert "  to upgrade: db3; until then locks hold on one host only" in lines
    assert lines[-1] == "  and 20 more: aspen member list"
    assert sum(max(1, -(-len(line) // 80)) for line in lines) < 24, "the prompt needs one"


def test_a_daemon_of_another_release_than_the_installed_one_is_named(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(installed, "release", lambda: "0.3.0")
    rows = [member(1, state="here", release=None)]
    with Daemon(directory / "ctl.sock", lambda: {"members": rows}, release="0.2.0"):
        output = status(directory, code=HEALTHY).output
    assert output.splitlines()[-1].split() == ["db1", "voter", "here", "0", "0.2.0", "192.0.2.1:7420"]
    assert "release 0.2.0\n  release 0.3.0 is installed: unmount and mount again to run it\n" in output


def test_a_daemon_of_another_build_than_the_installed_one_is_named(directory: Path) -> None:
    for digest, is_named in ((Installation().digest, False), ("another", True)):
        with Daemon(directory / "ctl.sock", lambda digest=digest: {"installation": digest}):
            assert ("aspen restart runs it" in status(directory, code=HEALTHY).output) is is_named


def test_what_the_daemon_complains_about_is_told_with_the_next_step(directory: Path) -> None:
    def unhappy() -> dict[str, Any]:
        return {"problems": [{"cause": "no quorum", "advice": "start another node"}]}

    with Daemon(directory / "ctl.sock", unhappy):
        output = status(directory, code=NOT_HEALTHY).output
        body = json.loads(status(directory, "--json", code=NOT_HEALTHY).output)
    assert output.startswith("not healthy\n  ! no quorum\n    start another node\n")
    assert body["problems"] == [{"cause": "no quorum", "advice": "start another node"}]


def test_a_daemon_whose_mount_is_gone_is_not_healthy(directory: Path) -> None:
    with (
        StateLock.acquire(StateDirectory(directory)) as lock,
        Daemon(directory / "ctl.sock", lambda: {"mountpoint": "/nonexistent/mount", "pid": 4711}),
    ):
        lock.serves(999_999)
        output = status(directory, code=NOT_HEALTHY).output
    assert "no longer mounted at /nonexistent/mount" in output
    assert "kill 4711" in output


def test_nobody_is_advised_to_kill_or_unmount_a_daemon_that_has_yet_to_mount(directory, monkeypatch) -> None:
    monkeypatch.setattr("aspenfs.cli.backup.recover.ENDING_S", 0)
    with (
        StateLock.acquire(StateDirectory(directory)),
        Daemon(directory / "ctl.sock", lambda: {"mountpoint": "/nonexistent/mount", "pid": 4711}),
    ):
        output = status(directory, code=NOT_HEALTHY).output
        refusal = CliRunner().invoke(aspen, ["--state-dir", str(directory), "recover", "--force-new-cluster"])
    assert "mounts by itself" in output
    assert "systemctl stop /nonexistent/mount" in output
    assert "kill" not in output
    assert "systemctl stop" in refusal.output


@pytest.fixture(autouse=True)
def saved_clients(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(status_diagnosis, "credentials_directory", lambda *_: tmp_path)
    return tmp_path


def test_a_host_with_saved_credentials_is_told_to_mount_them(directory: Path, saved_clients: Path) -> None:
    (saved_clients / "demo-ci.client").touch()
    output = status(directory / "none", code=NOT_RUNNING).output
    assert f"aspen attach MOUNTPOINT < {saved_clients}/demo-ci.client" in output


def test_where_no_node_ever_was_it_tells_how_to_make_one(directory: Path) -> None:
    output = status(directory / "none", code=NOT_RUNNING).output
    assert output.startswith("not running\n")
    assert "does not exist" in output
    assert "aspen init" in output


def test_a_directory_without_a_cluster_is_no_node_yet() -> None:
    with short_directory() as path:
        output = status(path, code=NOT_RUNNING).output
    assert "holds no cluster" in output
    assert "aspen init" in output


def test_who_has_no_node_is_told_of_the_one_that_runs(
    directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its owner gets the command that asks it, another user who may."""
    none = directory / "none"
    with Daemon(directory / "ctl.sock"):
        assert directory in running_nodes()
        monkeypatch.setattr(status_diagnosis, "running_nodes", lambda: [directory])
        (problem,) = json.loads(status(none, "--json", code=NOT_RUNNING).output)["problems"]
        assert problem["advice"] == f"aspen --state-dir {directory} status"
        run = CliRunner().invoke(aspen, shlex.split(problem["advice"])[1:])
        assert run.output.startswith("healthy\n")
        monkeypatch.setattr(os, "geteuid", lambda: 65534)
        monkeypatch.setattr(status_diagnosis, "_owner", lambda path: 0)  # whoever runs the tests
        (problem,) = json.loads(status(none, "--json", code=NOT_RUNNING).output)["problems"]
    assert "another user's node is running on this host" in problem["cause"]
    assert problem["advice"].startswith(f"only root can query it: sudo aspen --state-dir {directory} status")
    assert "aspen init" not in problem["advice"]


def test_a_stopped_node_is_not_running(directory: Path) -> None:
    body = json.loads(status(directory, "--json", code=NOT_RUNNING).output)
    assert body["running"] is False
    assert body["daemon"] is None
    assert "no daemon runs" in body["problems"][0]["cause"]
    assert f"-o state_dir={directory} demo MOUNTPOINT" in body["problems"][0]["advice"]


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda data: data, None),
        (lambda data: data.replace(b"a value", b"a valve"), "the state has damaged rows: 1"),
        (lambda data: data[:8192], "the state is damaged: "),
        (lambda data: b"", "its file is empty"),
    ],
    ids=["sound", "row", "cut off", "empty"],
)
def test_damage_in_the_state_of_a_stopped_node_is_named(directory: Path, change: Any, words: Any) -> None:
    with closing(StateDb(directory / "state")) as state:
        state.apply([(b"k/a", Record(b"a value", 1, 1, 1, 0, 0, {}))], 1)
    file = directory / "state/data.mdb"
    file.write_bytes(data := change(file.read_bytes()))
    problems = json.loads(status(directory, "--json", code=NOT_RUNNING).output)["problems"]
    assert [words in one["cause"] for one in problems[1:]] == ([True] if words else [])
    assert file.read_bytes() == data


def test_a_stopped_node_in_quarantine_says_so(directory: Path) -> None:
    quarantine.write(directory, quarantine.StateQuarantine(7, b"", b"", (2,)))
    assert "  ! the state database of this node is damaged\n" in status(directory, code=NOT_RUNNING).output


def test_a_killed_daemon_is_told_from_a_stopped_one(directory: Path) -> None:
    (directory / "daemon.pid").write_text("4711\n")
    output = status(directory, code=NOT_RUNNING).output
    assert "the daemon with pid 4711 was killed or failed" in output
    assert "daemon.log" in output


@pytest.mark.parametrize(
    "logger", ["aspenfs.daemon.takeover.keeper", "aspenfs.daemon.keeper", "aspenfs.daemon.process"]
)
def test_what_a_daemon_ended_with_is_told(directory: Path, logger: str) -> None:
    log = directory / "daemon.log"
    log.write_text(f"2026-01-01 00:00:00,000 ERROR {logger} entries are lost: join again\n")
    output = status(directory, code=NOT_RUNNING).output
    assert "exited with an error: entries are lost: join again\n" in output
    with log.open("a") as file:
        file.write("2026-01-01 00:00:01,000 INFO __main__ stopping signal=SIGTERM\n")
    assert "entries are lost" not in status(directory, code=NOT_RUNNING).output


def test_a_daemon_at_work_that_does_not_answer_is_told_from_one_that_ended(directory: Path) -> None:
    with StateLock.acquire(StateDirectory(directory)):
        output = status(directory, code=NOT_RUNNING).output
        assert f"pid {os.getpid()} is running" in output
        assert "does not answer" in output
        assert output.startswith("not healthy\n"), "it runs"


def test_asking_for_the_status_takes_no_lock(directory: Path) -> None:
    lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT)
    try:
        status(directory, code=NOT_RUNNING)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    finally:
        os.close(lock)


def test_a_daemon_that_hangs_is_given_up_after_the_timeout(directory: Path) -> None:
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as mute:
        mute.bind(str(directory / "ctl.sock"))
        mute.listen()
        result = CliRunner().invoke(aspen, ["--state-dir", str(directory), "--timeout", "0.05", "status"])
    assert result.exit_code == NOT_RUNNING


def test_the_state_directory_may_stand_behind_any_command(directory: Path) -> None:
    """And the advice of one that fails names it, too."""
    with Daemon(directory / "ctl.sock"):
        for words in ("status", "kv ls", "kv lease list"):
            result = CliRunner().invoke(aspen, [*words.split(), "--state-dir", str(directory)])
            assert result.exit_code == HEALTHY, result.output
        result = CliRunner().invoke(aspen, ["kv", "--state-dir", str(directory), "lease", "list"])
        assert result.exit_code == HEALTHY, result.output
    result = CliRunner().invoke(aspen, ["kv", "ls", "--state-dir", str(directory)])
    assert f"`aspen status --state-dir {directory}` shows what is wrong" in result.output


def test_verbose_figures_of_any_shape_take_one_line_each(directory: Path) -> None:
    figures = {"load": 0.12345, "peers": [{"name": "db2", "lag": 3}, {"name": "db3", "lag": 0}]}
    with Daemon(directory / "ctl.sock", lambda: {"figures": figures}):
        output = status(directory, "--verbose", code=HEALTHY).output
    assert "  0.123\n" in output
    assert "  db2 3, db3 0\n" in output


def test_losses_are_listed_with_their_first_paths(directory: Path) -> None:
    time, paths = "2030-01-02T03:04:05.000000000Z", [f"files/{number}" for number in range(5)]
    losses = [
        {"time": time, "count": None, "cause": "killed", "paths": []},
        {"time": time, "count": 7, "cause": "revoked", "paths": paths},
    ]
    with Daemon(directory / "ctl.sock", lambda: {"losses": losses}):
        assert status(directory, code=HEALTHY).output.splitlines()[2:] == [
            "  2030-01-02T03:04:05Z changes may have been lost in files/: killed",
            "  2030-01-02T03:04:05Z changes were lost in files/ (7): revoked",
            *(f"    {path}" for path in paths[:3]),
            "    and more: aspen status --verbose",
        ]
        assert status(directory, "--verbose", code=HEALTHY).output.count("files/4") == 1
