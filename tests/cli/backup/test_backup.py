"""`aspen backup`, `restore`, `recover`: files, names, exit codes, and what is said."""

import errno
import io
import json
import os
import signal
import socket
import stat
import subprocess
import threading
from collections.abc import Iterator
from contextlib import redirect_stderr
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from aspenfs import errors
from aspenfs.backup.restore import restore
from aspenfs.cli import mount
from aspenfs.cli.aspen import aspen
from aspenfs.cluster.state.database import StateDb
from aspenfs.console.progress import ProgressReporter
from aspenfs.control.command import Call
from aspenfs.daemon.options.mount_options import parse_mount
from aspenfs.daemon.state_lock import StateLock
from aspenfs.host.state_directory import identity, state_swap
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemClock, SystemEntropy
from tests.support.backup.backed_up import FILES, a_backup, backup_of, damage, on_a_node, taken
from tests.support.backup.survivor import a_survivor
from tests.support.cluster.node_on_disk import Node
from tests.support.control.controlled import Daemon, short_directory
from tests.support.mount.mounting import BIN

REFUSED, USAGE, UNREACHABLE = 1, 2, 4


@pytest.fixture(scope="module")
def whole(tmp_path_factory: pytest.TempPathFactory) -> bytes:
    return a_backup(tmp_path_factory.mktemp("node"))


class Sender:
    """A daemon's answer: `data` in pieces, the last of them followed by what `then` raises."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.then: Exception | None = None
        self.params: dict[str, Any] = {}

    async def handle(self, call: Call) -> dict[str, Any]:
        self.params = dict(call.params)
        for at in range(0, len(self.data), 100_000):
            await call.item({"data": self.data[at : at + 100_000], "rows_total": 50, "blobs_total": 4})
        if self.then is not None:
            raise self.then
        return {}


@pytest.fixture
def place() -> Iterator[Path]:
    with short_directory() as path:
        yield path


@pytest.fixture
def sender(place: Path, whole: bytes) -> Iterator[Sender]:
    sender = Sender(whole)
    with Daemon(place / "ctl.sock", extra={"backup": sender.handle}):
        yield sender


def run(place: Path, *arguments: str, stdin: bytes | None = None) -> Result:
    return CliRunner().invoke(aspen, ["--state-dir", str(place), *arguments], input=stdin)


def test_a_backup_becomes_a_file_of_its_owner_alone(
    place: Path, sender: Sender, tmp_path: Path, whole: bytes
) -> None:
    target = tmp_path / "demo.aspen"
    result = run(place, "backup", str(target))
    assert result.exit_code == 0, result.output
    assert "revision" in result.stdout
    assert "4 chunks" in result.stdout
    assert target.read_bytes() == whole
    assert stat.S_IMODE(target.stat().st_mode) == 0o600
    assert os.listdir(tmp_path) == ["demo.aspen"]
    assert sender.params == {"stale": False, "skip_damaged": False}


def test_options_reach_the_daemon_and_json_tells_what_is_in_it(
    place: Path, sender: Sender, tmp_path: Path
) -> None:
    result = run(place, "backup", "--stale", "--skip-damaged", "--json", str(tmp_path / "b"))
    assert result.exit_code == 0
    assert sender.params == {"stale": True, "skip_damaged": True}
    told = json.loads(result.stdout)
    assert told.keys() == {
        "file",
        "cluster",
        "cluster_id",
        "revision",
        "created",
        "rows",
        "blobs",
        "bytes",
        "lost",
    }
    assert (told["cluster"], told["blobs"], told["lost"]) == ("aspen", 4, [])
    assert json.loads(run(place, "backup", "--verify", "--json", str(tmp_path / "b")).stdout) == told


def test_a_file_that_is_there_stays_until_told_otherwise(place: Path, sender: Sender, tmp_path: Path) -> None:
    target = tmp_path / "demo.aspen"
    target.write_text("dear")
    result = run(place, "backup", str(target))
    assert (result.exit_code, target.read_text()) == (REFUSED, "dear")
    assert "--force" in result.stderr
    assert run(place, "backup", "--force", str(target)).exit_code == 0
    assert target.stat().st_size == len(sender.data)
    assert os.listdir(tmp_path) == ["demo.aspen"]


def test_a_file_that_comes_meanwhile_stays_too(
    place: Path, sender: Sender, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = tmp_path / "demo.aspen"
    link = os.link

    def linked(*arguments: Any) -> None:
        target.write_text("quicker")
        link(*arguments)

    monkeypatch.setattr(os, "link", linked)
    assert run(place, "backup", str(target)).exit_code == REFUSED
    assert target.read_text() == "quicker"
    assert os.listdir(tmp_path) == ["demo.aspen"]


@pytest.mark.parametrize("what", ["cut", "damaged", "failed", "gone"])
def test_what_is_not_whole_leaves_no_file(place: Path, sender: Sender, tmp_path: Path, what: str) -> None:
    code = REFUSED
    if what == "cut":
        sender.data = sender.data[:-10]
    elif what == "damaged":
        sender.data = sender.data[:200_000] + b"?" + sender.data[200_001:]
    elif what == "failed":
        sender.data, sender.then = sender.data[:300_000], errors.NoQuorum("nobody answers")
    else:
        code = UNREACHABLE
        place = tmp_path  # where no daemon is
    result = run(place, "backup", str(tmp_path / "b"))
    assert result.exit_code == code, result.output
    assert result.stderr.startswith("waiting for the daemon\n")
    assert "aspen: " in result.stderr
    assert os.listdir(tmp_path) == []


def test_sigterm_leaves_no_file(place: Path, tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as silent:
        silent.bind(str(StateDirectory(place).control_socket))
        silent.listen()
        silent.settimeout(30)
        words = [BIN / "aspen", "--state-dir", place, "backup", tmp_path / "x"]
        with subprocess.Popen(words) as process, silent.accept()[0]:
            assert os.listdir(tmp_path)
            process.terminate()
            assert process.wait() == -signal.SIGTERM
    assert os.listdir(tmp_path) == []


def test_stdout_gets_the_bytes_and_nothing_else(place: Path, sender: Sender, whole: bytes) -> None:
    result = run(place, "backup", "-")
    assert result.exit_code == 0
    assert result.stdout_bytes == whole
    assert "backup written" in result.stderr
    assert run(place, "backup", "-", "--quiet").stderr == ""
    result = run(place, "backup", "-", "--json")
    assert (result.exit_code, result.stdout_bytes, json.loads(result.stderr)["blobs"]) == (0, whole, 4)
    assert run(place, "backup", "--verify", "--force", "x").exit_code == USAGE


def test_a_pipe_is_written_as_it_is(place: Path, sender: Sender, tmp_path: Path, whole: bytes) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    read: list[bytes] = []
    reader = threading.Thread(target=lambda: read.append(pipe.read_bytes()))
    reader.start()
    assert run(place, "backup", str(pipe)).exit_code == 0
    reader.join()
    assert read == [whole]
    assert stat.S_ISFIFO(pipe.stat().st_mode)


def test_a_block_device_is_not_overwritten(
    place: Path, sender: Sender, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stat, "S_ISBLK", stat.S_ISCHR)  # only root could make a real one
    result = run(place, "backup", "--force", os.devnull)
    assert (result.exit_code, "block device" in result.output) == (USAGE, True)


def test_verifying_names_offset_and_cause(place: Path, tmp_path: Path, whole: bytes) -> None:
    path = tmp_path / "b"
    path.write_bytes(whole)
    assert run(place, "backup", "--verify", str(path)).exit_code == 0
    assert run(place, "backup", "--verify", "-", stdin=whole).exit_code == 0
    path.write_bytes(whole[:250_000])
    result = run(place, "backup", "--verify", str(path))
    assert result.exit_code == REFUSED
    assert f"{path}: corrupt at offset" in result.stderr
    assert "truncated" in result.stderr
    assert run(place, "backup", "--verify", str(tmp_path / "never")).exit_code == REFUSED


# --- compressed and encrypted; zstd and age are the judges ---


def through(data: bytes, *command: object) -> bytes:
    return subprocess.run([str(word) for word in command], input=data, capture_output=True, check=True).stdout


def a_key(path: Path) -> str:
    """Writes an identity, and returns its recipient."""
    path.write_bytes(through(b"", "age-keygen"))
    return through(b"", "age-keygen", "-y", path).decode().strip()


def test_age_and_zstd_open_a_backup_for_each_recipient(place: Path, sender: Sender, tmp_path: Path) -> None:
    keys = [tmp_path / f"key{number}" for number in range(3)]
    first, second, third = map(a_key, keys)
    (tmp_path / "team").write_text(f"# ann\n{third}\n")
    options = "--encrypt-to", first, "--encrypt-to", second, "--recipients-file", str(tmp_path / "team")
    sealed = run(place, "backup", "--compress", *options, "-").stdout_bytes
    for key in keys:
        assert through(through(sealed, "age", "-d", "-i", key), "zstd", "-d") == sender.data
    assert through(run(place, "backup", "--compress", "-").stdout_bytes, "zstd", "-d") == sender.data
    assert (
        through(run(place, "backup", *options, "-").stdout_bytes, "age", "-d", "-i", keys[0]) == sender.data
    )


def test_what_zstd_and_age_have_made_is_verified_and_restored(tmp_path: Path, whole: bytes) -> None:
    key = tmp_path / "key"
    recipient, packed = a_key(key), through(whole, "zstd")
    frames = through(whole[:1000], "zstd") + through(whole[1000:], "zstd")
    forms = [packed, frames, through(whole, "pzstd", "-c"), through(whole, "age", "-a", "-r", recipient)]
    for form in (*forms, both := through(packed, "age", "-r", recipient)):
        result = run(tmp_path, "backup", "--verify", "--identity", str(key), "-", stdin=form)
        assert result.exit_code == 0, result.output
    assert run(tmp_path / "node", "restore", "--identity", str(key), "-", stdin=both).exit_code == 0
    assert identity.read(tmp_path / "node") is not None


@pytest.mark.parametrize("then", [None, errors.NoQuorum("nobody answers")])
def test_a_failed_backup_is_cut_off_for_zstd_and_age_too(
    place: Path, sender: Sender, tmp_path: Path, then: Exception | None
) -> None:
    sender.data, sender.then, key = sender.data[:-10], then, tmp_path / "key"
    for options, judge in (
        (["--compress"], ["zstd", "-t"]),
        (["--encrypt-to", a_key(key)], ["age", "-d", "-i", key]),
    ):
        result = run(place, "backup", *options, "-")
        assert (result.exit_code, len(result.stdout_bytes) > 100_000) == (REFUSED, True)
        with pytest.raises(subprocess.CalledProcessError):
            through(result.stdout_bytes, *judge)


def test_a_recipient_that_is_missing_or_wrong_writes_nothing(
    place: Path, sender: Sender, tmp_path: Path
) -> None:
    recipient = a_key(key := tmp_path / "key")
    for option, value, cause in (
        ("--encrypt-to", "", "no recipient was given"),
        ("--encrypt-to", recipient[:-1], "malformed recipient: the checksum is wrong"),
        ("--recipients-file", os.devnull, "no recipient was given"),
        ("--recipients-file", str(key), "expected a recipient (age1…), got a secret key"),
    ):
        result = run(place, "backup", option, value, "-")
        assert (result.exit_code, result.stdout_bytes) == (REFUSED, b"")
        assert cause in result.stderr
        assert "AGE-SECRET" not in result.stderr
    assert run(place, "backup", "--identity", str(key), "-").exit_code == USAGE


def test_a_terminal_gets_no_backup(place: Path, sender: Sender) -> None:
    sender.data = b""  # nobody reads the terminal
    master, slave = os.openpty()
    with open(master, "rb"), open(slave, "rb"):
        assert run(place, "backup", os.ttyname(slave)).exit_code == USAGE


def test_a_wrong_key_or_a_damaged_layer_is_named_and_leaves_nothing(tmp_path: Path, whole: bytes) -> None:
    key, other, packed = tmp_path / "key", tmp_path / "other", through(whole, "zstd")
    sealed, _ = through(packed, "age", "-r", a_key(key)), a_key(other)
    for data, keys, cause in (
        (sealed, [], "encrypted with age; pass its key file with --identity"),
        (sealed, [other], "not encrypted for any of these identities; use the key"),
        (sealed[:-1], [other, key], "the encrypted file is truncated or damaged"),
        (sealed[:100], [key], "the encrypted file is truncated or damaged"),
        (packed[:-1], [], "the compressed file is truncated; this backup cannot be used"),
        (packed[:-4] + b"????", [], "the compressed file is damaged"),
        (through(whole, "zstd", "--long=28"), [], "zstd -dc --long=31"),
        (through(whole[:-1], "zstd"), [], "the file is truncated"),
    ):
        options = [f"--identity={each}" for each in keys]
        for words in (["--state-dir", str(tmp_path / "a/b")], ["--path=files", f"--to={tmp_path}/a/b"]):
            result = run(tmp_path, "restore", "-", *options, *words, stdin=data)
            assert (result.exit_code, cause in result.stderr) == (REFUSED, True), result.output
            assert sorted(os.listdir(tmp_path)) == ["key", "other"]


# --- restore ---


def test_a_restored_cluster_is_told_with_what_to_do_next(tmp_path: Path, whole: bytes) -> None:
    backup, target = tmp_path / "b", tmp_path / "new" / "node"
    backup.write_bytes(whole)
    result = run(tmp_path, "restore", str(backup), "--state-dir", str(target), "--name", "demo2")
    assert result.exit_code == 0, result.output
    assert f"-o state_dir={target} demo2 MOUNTPOINT" in result.stdout
    node = identity.read(target)
    assert node is not None
    assert node.name == "demo2"
    assert stat.S_IMODE(target.stat().st_mode) == 0o700
    again = run(tmp_path, "restore", str(backup), "--state-dir", str(target))
    assert again.exit_code == REFUSED
    assert "holds a node of the cluster 'demo2'" in again.stderr
    assert identity.read(target) == node


def test_a_backup_is_restored_from_stdin_and_reported_as_json(tmp_path: Path, whole: bytes) -> None:
    result = run(tmp_path / "node", "restore", "-", "--json", stdin=whole)
    assert result.exit_code == 0, result.output
    told = json.loads(result.stdout)
    assert told.keys() == {"state_directory", "cluster", "cluster_id", "node", "revision", "backup"}
    assert told["revision"] > told["backup"]["revision"]
    assert told["state_directory"] == str(tmp_path / "node")


def test_a_damaged_file_leaves_not_even_the_directory(tmp_path: Path, whole: bytes) -> None:
    backup = tmp_path / "b"
    backup.write_bytes(whole[:-1])
    result = run(tmp_path, "restore", str(backup), "--state-dir", str(tmp_path / "a" / "b"))
    assert result.exit_code == REFUSED
    assert f"{backup}: corrupt at offset" in result.stderr
    assert os.listdir(tmp_path) == ["b"]


def test_a_directory_in_use_is_left_alone(tmp_path: Path, whole: bytes) -> None:
    with StateLock.acquire(StateDirectory(tmp_path)) as lock:
        lock.serves(999_999)  # a holder without a mount is about to end, and would be waited for
        assert run(tmp_path, "restore", "-", stdin=whole).exit_code == REFUSED
        assert run(tmp_path, "recover", "--force-new-cluster", "--yes").exit_code == REFUSED


# --- recover ---


def test_without_a_yes_it_warns_and_changes_nothing(tmp_path: Path) -> None:
    last = a_survivor(tmp_path)
    before = identity.read(tmp_path)
    result = run(tmp_path, "recover", "--force-new-cluster")
    assert result.exit_code == REFUSED
    for words in ("node4711 (4711)", f"entry {last} of term 8", "are lost", "must never run again", "--yes"):
        assert words in result.stdout
    assert identity.read(tmp_path) == before
    told = json.loads(run(tmp_path, "recover", "--force-new-cluster", "--json").stdout)
    assert (told["last_index"], told["last_term"], told["others"]) == (last, 8, ["node4711 (4711)"])
    assert run(tmp_path, "recover").exit_code == USAGE
    assert run(tmp_path, "recover", "--yes").exit_code == USAGE


def test_with_a_yes_it_is_a_new_cluster(tmp_path: Path) -> None:
    last = a_survivor(tmp_path)
    before = identity.read(tmp_path)
    assert before is not None
    result = run(tmp_path, "recover", "--force-new-cluster", "--yes", "--json")
    assert result.exit_code == 0, result.output
    told = json.loads(result.stdout)
    after = identity.read(tmp_path)
    assert after is not None
    assert told["cluster_id"] == after.cluster_id.hex() != before.cluster_id.hex()
    assert told["revision"] > last
    state = StateDb(tmp_path / "state")
    assert state.applied_index == told["revision"]
    state.close()


def test_where_no_node_is_there_is_nothing_to_recover(tmp_path: Path) -> None:
    for place in (tmp_path, tmp_path / "never"):
        result = run(place, "recover", "--force-new-cluster", "--yes")
        assert result.exit_code == REFUSED
        assert "no node found" in result.stderr
    assert not (tmp_path / "never").exists()


def test_a_restore_killed_when_all_was_decided_is_finished_by_the_next_mount(
    tmp_path: Path, whole: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = tmp_path / "node"
    target.mkdir()

    def killed(_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched:
        patched.setattr(state_swap, "carry_out", killed)
        with pytest.raises(KeyboardInterrupt):
            restore(io.BytesIO(whole), "b", target, name="demo", clock=SystemClock(), entropy=SystemEntropy())
    assert identity.read(target) is None
    (tmp_path / "mnt").mkdir()
    options = parse_mount(
        "demo", str(tmp_path / "mnt"), [f"state_dir={target}"], environ=os.environ, uid=os.geteuid()
    )
    assert mount._prepare_state(options).path == target
    node = identity.read(target)
    assert node is not None
    assert node.name == "demo"
    assert sorted(path.name for path in target.iterdir()) == ["blobs", "cluster.json", "lock", "state", "wal"]


def test_a_recovery_ends_with_the_line_that_mounts_it(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    result = run(tmp_path / "other", "recover", "--force-new-cluster", "--yes", "--state-dir", str(tmp_path))
    assert result.exit_code == 0, result.output
    assert f"-o state_dir={tmp_path} " in result.stdout


def test_a_lost_chunk_is_named_and_is_exit_code_1(tmp_path: Path) -> None:
    backup, lost = tmp_path / "b", []

    async def take(node: Node) -> None:
        lost.append(damage(node, tmp_path / "old", FILES[b"two"]))
        backup.write_bytes((await taken(backup_of(node, tmp_path / "old"), skip_damaged=True))[0])

    on_a_node(tmp_path / "old", take)
    for words in (["backup", "--verify"], ["restore"]):
        result = run(tmp_path / "new", *words, str(backup))
        assert result.exit_code == REFUSED
        assert lost[0].hex() in result.stderr
    assert identity.read(tmp_path / "new") is not None


@pytest.mark.parametrize(("code", "names"), [(errno.EPERM, ["b"]), (errno.EIO, [])])
def test_a_disk_without_hard_links_gets_the_backup_and_a_broken_one_does_not(
    place: Path, sender: Sender, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, names: list[str]
) -> None:
    def refuse(*_: Any) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "link", refuse)
    assert run(place, "backup", str(tmp_path / "b")).exit_code == (0 if names else REFUSED)
    assert os.listdir(tmp_path) == names


def test_a_terminal_shows_progress_and_gets_its_cursor_back(monkeypatch: pytest.MonkeyPatch) -> None:
    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "100")
    for name in ("FORCE_COLOR", "TTY_COMPATIBLE", "TTY_INTERACTIVE"):
        monkeypatch.delenv(name, raising=False)
    with redirect_stderr(Terminal()) as terminal, ProgressReporter(quiet=False) as reporter:
        reporter.say("keys", 1, 2, "1,000")
    assert "keys 1,000" in terminal.getvalue()
    assert "\x1b[?25h" in terminal.getvalue()


def test_a_backup_may_begin_with_a_part_of_its_header(place: Path, whole: bytes) -> None:
    async def send(call: Call) -> None:
        for data in (whole[:3], whole[3:]):
            await Sender(data).handle(call)

    with Daemon(place / "ctl.sock", extra={"backup": send}):
        assert run(place, "backup", str(place / "b")).exit_code == 0
    assert (place / "b").read_bytes() == whole


def test_a_recovery_counts_the_chunks_that_were_only_on_other_nodes(tmp_path: Path) -> None:
    a_survivor(tmp_path)
    for path in (tmp_path / "blobs").iterdir():
        path.unlink()
    assert "LOST: 4 chunks" in run(tmp_path, "recover", "--force-new-cluster", "--yes").stderr


def test_a_restore_warns_of_a_thin_backup_whose_time_is_over(tmp_path: Path) -> None:
    backup = tmp_path / "b"

    async def take(node: Node) -> None:
        backup.write_bytes((await taken(backup_of(node, tmp_path / "old"), keep_ms=1))[0])

    (tmp_path / "old").mkdir()
    on_a_node(tmp_path / "old", take)
    result = run(tmp_path / "new", "restore", str(backup))
    assert result.exit_code == 0, result.output
    assert "objects are no longer retained" in result.stderr
