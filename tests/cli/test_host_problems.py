"""Commands on a host that lacks something, or where a node belongs to another user."""

import errno
import fcntl
import os
import pwd
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from aspenfs import errors
from aspenfs.cli import git_remote, mount
from aspenfs.cli.backup import backup
from aspenfs.cli.cluster.bootstrap import refuse_existing_node
from aspenfs.cli.installation import install_system
from aspenfs.cli.mounts import remount
from aspenfs.cli.status import status, status_diagnosis
from aspenfs.client import connection
from aspenfs.client.connection import ControlClient
from aspenfs.console.output import Failure
from aspenfs.daemon.takeover import readiness
from aspenfs.features.forge.cli import remotes
from aspenfs.features.forge.core.remotes import read_listing
from aspenfs.features.secrets.cli import editor, sops_files
from aspenfs.fuse import mounts
from aspenfs.host.state_directory import identity, paths
from aspenfs.host.state_directory.paths import StateDirectory
from aspenfs.host.system import SystemEntropy
from tests.support.control.calling import REFUSED, Aspen
from tests.support.control.controlled import short_directory

STRANGER = 54_321  # has no entry in /etc/passwd


def failing(code: int) -> Any:
    def fail(*arguments: Any, **options: Any) -> None:
        raise OSError(code, os.strerror(code), "/some/file")

    return fail


def replace_os(monkeypatch: pytest.MonkeyPatch, module: Any, **functions: Any) -> None:
    """For `module` alone."""
    monkeypatch.setattr(module, "os", SimpleNamespace(**vars(os) | functions))


@pytest.fixture
def mountpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A plain directory that the mount table lists as root's mount on connection 77."""
    path = tmp_path / "mnt"
    (path / "cluster").mkdir(parents=True)
    (path / "cluster/status").touch()
    (tmp_path / "mountinfo").write_text(f"9 1 0:77 / {path} rw - fuse.aspen aspen:c rw,user_id=0\n")
    monkeypatch.setattr("aspenfs.host.mount_table.MOUNTINFO", tmp_path / "mountinfo")
    monkeypatch.setattr(mounts, "probe", lambda _: mounts.MountState.SERVED)
    return path


@pytest.mark.parametrize(
    ("uid", "owner", "printed"),
    [
        (0, STRANGER, f"a node of uid {STRANGER} is running"),
        (0, 1, f"a node of {pwd.getpwuid(1).pw_name} is running"),
        (0, None, "a node of another user is running"),
        (STRANGER, 0, "mnt/cluster/status"),
    ],
)
@pytest.mark.usefixtures("mountpoint")
def test_status_points_to_the_node_of_another_user(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uid: int, owner: Any, printed: str
) -> None:
    replace_os(monkeypatch, status_diagnosis, geteuid=lambda: uid)
    monkeypatch.setattr(status_diagnosis, "running_nodes", lambda: [tmp_path / "hidden"])
    if owner is not None:
        monkeypatch.setattr(status_diagnosis, "_owner", lambda _: owner)
    assert printed in str(status_diagnosis.diagnose(StateDirectory(tmp_path)))


def test_status_suggests_sudo_if_only_root_has_a_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_os(monkeypatch, status_diagnosis, geteuid=lambda: STRANGER)
    monkeypatch.setattr(status_diagnosis, "running_nodes", list)
    monkeypatch.setattr(status_diagnosis, "ROOT_STATE_DIR", tmp_path)
    assert status_diagnosis.diagnose(StateDirectory(tmp_path / "own")).advice == "sudo aspen status"


def test_other_commands_suggest_sudo_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replace_os(monkeypatch, connection, geteuid=lambda: STRANGER)
    monkeypatch.setattr(paths, "ROOT_STATE_DIR", tmp_path)
    with pytest.raises(errors.Unreachable, match="with sudo"):
        ControlClient(str(tmp_path / "own/ctl.sock")).call("status")


def test_status_suggests_the_mountpoint_of_the_killed_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mountpoint: Any
) -> None:
    directory = StateDirectory(tmp_path / "state")
    directory.path.mkdir()
    identity.create(directory.path, "c", SystemEntropy())
    directory.lock.write_text("77")
    assert str(mountpoint) in status_diagnosis.diagnose(directory).advice


def test_a_lock_counts_only_on_the_disk_of_its_state_directory(tmp_path: Path, monkeypatch) -> None:
    directory = StateDirectory(tmp_path)
    with directory.lock.open("w") as lock:
        assert not status_diagnosis.is_locked(directory)
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert status_diagnosis.is_locked(directory)
    inode = directory.lock.stat().st_ino
    table = f"1: FLOCK  ADVISORY  WRITE 4711 fff:ff:{inode} 0 EOF\n"
    read_text = Path.read_text
    monkeypatch.setattr(Path, "read_text", lambda path: table if path.name == "locks" else read_text(path))
    assert not status_diagnosis.is_locked(directory)


def test_status_names_a_failed_disk_and_what_to_do(tmp_path: Path) -> None:
    (tmp_path / identity.FILE_NAME).symlink_to("/proc/self/mem")  # whose first byte gives EIO
    problem = status_diagnosis.diagnose(StateDirectory(tmp_path))
    assert "the disk of this node's state has failed" in problem.cause
    assert "aspen member remove" in problem.advice


def test_status_tells_a_stopped_daemon_from_a_silent_one(tmp_path: Path) -> None:
    with subprocess.Popen(["sh", "-c", "kill -STOP $$"]) as child:
        try:
            os.waitid(os.P_PID, child.pid, os.WSTOPPED)
            assert (
                f"kill -CONT {child.pid}"
                in status_diagnosis._diagnose_unresponsive(StateDirectory(tmp_path), child.pid).advice
            )
        finally:
            child.kill()
    assert (
        "does not answer"
        in status_diagnosis._diagnose_unresponsive(StateDirectory(tmp_path), child.pid).cause
    )


def test_status_reports_a_hung_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mounts, "probe", lambda _, timeout_s: mounts.MountState.HUNG)
    (hung,) = status._seen_from_outside(StateDirectory(tmp_path), {"mountpoint": "/m"})
    assert "umount -l /m" in hung.advice


@pytest.fixture
def run_mount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Any:
    """Runs mount.aspen up to the start of the daemon; its exit code and its messages."""
    (tmp_path / "mnt").mkdir(exist_ok=True)
    (tmp_path / "link").symlink_to("mnt")
    monkeypatch.setattr(mount, "FUSE_DEVICE", os.devnull)
    monkeypatch.setattr(mount, "_start_daemon", lambda *_: None)

    def run(*options: Any) -> Any:
        code = mount.main(["c", str(tmp_path / "link"), "-o", f"create,state_dir={tmp_path}/state", *options])
        return code, capsys.readouterr().err

    return run


def test_a_verbose_mount_names_the_resolved_mountpoint(tmp_path: Path, run_mount: Any) -> None:
    code, printed = run_mount("-v")
    assert code == 0, printed
    assert printed.endswith(f"mounted on {tmp_path}/mnt\n")


@pytest.mark.parametrize(
    ("name", "value", "code", "printed"),
    [
        ("cli.mount.FUSE_DEVICE", "/", 2, "cannot be opened: Is a directory"),
        ("cli.mount._start_daemon", failing(errno.EMFILE), 2, "Too many open files"),
        ("fuse.mounts.recover_stale", failing(errno.EPERM), 32, "cannot be removed"),
        ("fuse.mounts.probe", lambda _: mounts.MountState.HUNG, 32, "umount -l"),
    ],
)
def test_mount_ends_with_the_cause_and_the_code_of_mount_8(
    monkeypatch: pytest.MonkeyPatch, run_mount: Any, name: str, value: Any, code: int, printed: str
) -> None:
    monkeypatch.setattr(f"aspenfs.{name}", value)
    found, text = run_mount()
    assert found == code
    assert printed in text


def test_a_user_learns_what_root_must_change_before_a_mount(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, run_mount: Any
) -> None:
    replace_os(monkeypatch, mount, geteuid=lambda: STRANGER)
    monkeypatch.setattr(mount, "FUSE_CONFIGURATION", os.devnull)
    assert "user_allow_other" in run_mount("-o", "allow_other")[1]
    monkeypatch.setenv("PATH", str(tmp_path))
    assert "fusermount3 is missing" in mount._fuse_obstacle()
    replace_os(monkeypatch, mount, open=failing(errno.EACCES))
    assert "chmod 666" in mount._fuse_obstacle()


def test_a_ready_daemon_without_a_mount_is_a_failure(tmp_path: Path) -> None:
    with pytest.raises(Exception, match="the daemon started, but"):
        mount._check_mounted(str(tmp_path), tmp_path / "log")


def test_init_leaves_a_damaged_identity_alone(tmp_path: Path) -> None:
    identity.create(tmp_path, "c", SystemEntropy())
    (tmp_path / identity.FILE_NAME).write_text("damaged")
    with pytest.raises(Failure, match=identity.FILE_NAME):
        refuse_existing_node(StateDirectory(tmp_path), "/m", joining=False)


def test_a_daemon_with_a_full_backlog_is_reported_as_present() -> None:
    with short_directory() as directory, ExitStack() as stack:
        path = str(directory / "ctl.sock")
        listener, first = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(2))
        listener.bind(path)
        listener.listen(0)
        first.connect(path)
        with (
            pytest.raises(errors.Unreachable, match="not accepting connections"),
            ControlClient(path) as client,
        ):
            client.call("status")


def test_a_backup_replaces_no_file_where_there_are_no_hard_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_os(monkeypatch, backup, link=failing(errno.EPERM))
    with pytest.raises(Failure), backup._open_output(str(tmp_path / "b"), False):
        (tmp_path / "b").write_text("came meanwhile")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["came meanwhile"]


def test_a_failed_write_of_a_sops_file_leaves_the_old_one_and_no_draft(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "f").write_text("old")
    replace_os(monkeypatch, sops_files, fsync=failing(errno.ENOSPC))
    with pytest.raises(OSError, match="No space"):
        sops_files.write_file(tmp_path / "f", b"new")
    assert [path.read_text() for path in tmp_path.iterdir()] == ["old"]


def test_no_directory_counts_as_memory_unless_it_is_writable(monkeypatch: pytest.MonkeyPatch) -> None:
    replace_os(monkeypatch, editor, access=lambda *_: False)
    assert editor.memory_directory({}) is None


def test_an_installed_editor_replaces_a_missing_setting_but_not_a_broken_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "vi").touch(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert editor.editor({}) == ["vi"]
    with pytest.raises(errors.InvalidArgument, match="EDITOR: No closing"):
        editor.editor({"EDITOR": "'vi"})


def test_an_import_tells_a_failing_git_from_a_missing_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "objects").mkdir()
    for cause in ("could not fetch public", "git is not installed"):
        with pytest.raises(Failure, match=cause):
            remotes._fetch(str(tmp_path), str(tmp_path / "none"), "public", read_listing(b""))
        monkeypatch.setenv("PATH", str(tmp_path))


@pytest.mark.parametrize(
    ("arguments", "line", "code", "printed"),
    [
        (["--help"], "", 0, "git clone aspen://"),
        ([], "", 2, "git clone aspen://"),
        (["origin", "aspen://r"], "capabilities\n\n", 0, "connect\n"),
        (["origin", "aspen://r"], "connect git-upload-archive\n", 1, "is not supported"),
    ],
)
def test_the_remote_helper_answers_without_a_daemon(
    tmp_path: Path, arguments: Any, line: str, code: int, printed: str
) -> None:
    command = [sys.executable, "-c", "from aspenfs.cli.git_remote import main; main()", *arguments]
    environment = {**os.environ, "ASPEN_STATE_DIR": str(tmp_path)}
    done = subprocess.run(command, input=line, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == code
    assert printed in done.stdout + done.stderr


@pytest.mark.parametrize(("code", "printed"), [(errno.EPIPE, "^1$"), (errno.ECONNRESET, "aspen status")])
def test_the_remote_helper_tells_a_lost_daemon_from_an_ended_git(
    monkeypatch: pytest.MonkeyPatch, code: int, printed: str
) -> None:
    monkeypatch.setattr(sys, "argv", ["git-remote-aspen", "origin", "aspen://r"])
    monkeypatch.setattr(git_remote, "_serve", failing(code))
    with pytest.raises(SystemExit, match=printed):
        git_remote.main()


def test_install_system_suggests_sudo(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(install_system, "_install", failing(errno.EACCES))
    assert "sudo " in Aspen(tmp_path)(f"install-system --root {tmp_path}", REFUSED)


def test_an_interrupted_mount_stops_its_daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    waiting = Mock(side_effect=KeyboardInterrupt)
    monkeypatch.setattr(readiness, "await_report", waiting)
    monkeypatch.setattr(mount, "_daemon_command", lambda: ["/bin/sleep", "100"])
    monkeypatch.setattr(mount, "_launch", lambda _: (mount._daemon_command(), {}))
    with pytest.raises(Exception, match="the daemon was stopped"):
        mount._start_daemon(Mock(), StateDirectory(tmp_path))
    with open(waiting.call_args.args[0], "rb", buffering=0) as report:
        os.set_blocking(report.fileno(), False)
        assert report.read() == b""  # no process holds the other end


def test_a_user_learns_how_root_frees_a_killed_daemon(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mountpoint: Any
) -> None:
    monkeypatch.setattr(mount, "holder_pid", lambda _: 7)
    monkeypatch.setattr(mount, "_ends", lambda *_: False)
    monkeypatch.setattr(mounts, "abort", failing(errno.EPERM))
    monkeypatch.setattr(mounts, "probe", Mock(side_effect=[mounts.MountState.SERVED, mounts.MountState.HUNG]))
    # A mount that answers is not aborted.
    mount.unblock_killed_daemon(str(mountpoint), StateDirectory(tmp_path))
    with pytest.raises(Exception, match="connections/77/abort"):
        mount.unblock_killed_daemon(str(mountpoint), StateDirectory(tmp_path))


@pytest.mark.usefixtures("mountpoint")
def test_a_remount_reports_the_refusal_of_the_kernel(tmp_path: Path) -> None:
    """No daemon is visible, so `nowsync` cannot be compared. The kernel refuses since nothing is mounted."""
    with pytest.raises(OSError, match=r"(Invalid argument|not permitted): .*/mnt"):
        remount.remount(str(tmp_path / "mnt"), ["remount,ro,nowsync"])


def test_a_parent_outside_the_pid_namespace_is_not_taken_for_mount_8(monkeypatch: pytest.MonkeyPatch) -> None:
    replace_os(monkeypatch, mount, getppid=lambda: 0)  # as for the first process of a container
    assert mount._called_by_mount() is False
