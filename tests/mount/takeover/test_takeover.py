"""A mount of one node outlives its daemon: files/, the keeper, and `aspen restart`."""

import errno
import fcntl
import json
import mmap
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from aspenfs.client.connection import ControlClient
from aspenfs.limits import WAL_FRAME_BYTES_MAX
from tests.support.mount import forking
from tests.support.mount.mounting import BIN, ROOT, Mount, alive, kill_keeper, read_pid, sleeps_in
from tests.support.mount.networks import free_port
from tests.support.sizes import long_only
from tests.support.waiting import DEADLINE_S, wait_for

FAULTY = f"{Path(__file__).with_name('crashing')}:{ROOT}"


@pytest.fixture(scope="module", autouse=True)
def faulty_daemons() -> Iterator[None]:
    with forking.serving(Path(FAULTY)):
        yield


@contextmanager
def started(options: str = "") -> Iterator[Mount]:
    mount = Mount(options)
    mount.environment |= {"PYTHONPATH": FAULTY, forking.SEGMENT_BYTES: str(2 * WAL_FRAME_BYTES_MAX)}
    try:
        yield mount.start()
    finally:
        mount.close()


@pytest.fixture(scope="module")
def kept() -> Iterator[Mount]:
    with started(f"listen=127.0.0.1:{free_port()}") as mount:  # a test needs a port that is taken
        yield mount


@pytest.fixture
def here(kept: Mount, request: pytest.FixtureRequest) -> Path:
    kept.extend()
    kept.new_log()
    path = kept.mountpoint / "files" / request.node.name
    path.mkdir()
    return path


def arm(mount: Mount, fault: str) -> None:
    (mount.base / "fault").write_text(fault)


def run(mount: Mount, *command: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, **mount.environment}
    command = forking.forked(command, environment)
    return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)


def mount_again(mount: Mount, options: str = "") -> subprocess.CompletedProcess[str]:
    words = f"{mount.options},{options}"
    return run(mount, sys.executable, "-m", "aspenfs.cli.mount", "demo", str(mount.mountpoint), "-o", words)


def figure(mount: Mount, name: str) -> int:
    with ControlClient(str(mount.state / "ctl.sock")) as client:
        return client.call("status").result["figures"][name]


def is_locked(path: Path, how=fcntl.flock) -> bool:
    code = f"import fcntl; fcntl.{how.__name__}(open({str(path)!r}, 'a'), fcntl.LOCK_EX | fcntl.LOCK_NB)"
    return (
        b"BlockingIOError" in subprocess.run([sys.executable, "-S", "-c", code], capture_output=True).stderr
    )


def failure(call, *arguments) -> int:
    with pytest.raises(OSError) as raised:  # noqa: PT011 – the caller compares the errno
        call(*arguments)
    return raised.value.errno


@pytest.mark.parametrize("replace", [Mount.restart, Mount.crash])
def test_descriptors_mappings_locks_and_mounts_stay(kept: Mount, here: Path, replace) -> None:
    with ExitStack() as stack:

        def opened(name: str, flags: int = os.O_RDWR | os.O_CREAT) -> int:
            descriptor = os.open(here / name, flags)
            stack.callback(os.close, descriptor)
            return descriptor

        def child(*command: str) -> subprocess.Popen:
            process = stack.enter_context(subprocess.Popen(command, stdin=-1, stdout=-1, text=True))
            stack.callback(process.kill)
            return process

        for name in ("inside", "removed", "bound"):
            (here / name).mkdir()
        log, data = (
            opened("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND),
            opened("data", os.O_RDWR | os.O_CREAT | os.O_TRUNC),
        )
        unlinked, unnamed, removed = (
            opened("unlinked"),
            opened(".", os.O_RDWR | os.O_TMPFILE),
            opened("removed", 0),
        )
        flocked, ranged = opened("flocked"), opened("ranged")
        for descriptor in (log, data, unlinked, unnamed):
            os.write(descriptor, b"before")
        (here / "unlinked").unlink()
        (here / "removed").rmdir()
        mapping = stack.enter_context(mmap.mmap(data, 6))
        mapping[:1] = b"B"
        fcntl.flock(flocked, fcntl.LOCK_EX)
        fcntl.lockf(ranged, fcntl.LOCK_EX)
        waiting, killed = (child("flock", str(here / "flocked"), "echo", "granted") for _ in range(2))
        script = (
            f"mount -t tmpfs none {here}/inside; mount --bind {here}/bound {kept.state}; cd {here};"
            f"echo; read x; echo bound > {kept.state}/file; stat -fc %T inside; /bin/pwd"
        )
        contained = child("unshare", "-m", "sh", "-ec", script)
        contained.stdout.readline()
        assert wait_for(lambda: all(sleeps_in(one.pid, "request_wait") for one in (waiting, killed)))
        numbers = {path.name: path.stat().st_ino for path in here.iterdir()}

        replace(kept)

        os.write(log, b" after")
        mapping[1:2] = b"E"
        mapping.flush()
        os.link(f"/proc/self/fd/{unnamed}", "named", dst_dir_fd=opened(".", 0), follow_symlinks=True)
        contents = [(here / name).read_bytes() for name in ("log", "data", "named")]
        assert contents == [b"before after", b"BEfore", b"before"]
        assert (os.pread(unlinked, 9, 0), os.fstat(removed).st_nlink) == (b"before", 0)
        assert numbers.items() <= {path.name: path.stat().st_ino for path in here.iterdir()}.items()
        assert contained.communicate("\n", DEADLINE_S)[0] == f"tmpfs\n{here}\n"
        assert (here / "bound/file").read_text() == "bound\n"
        assert is_locked(here / "flocked")
        assert is_locked(here / "ranged", fcntl.lockf)
        killed.terminate()
        assert killed.wait(DEADLINE_S) == -signal.SIGTERM
        assert waiting.poll() is None
        fcntl.flock(flocked, fcntl.LOCK_UN)
        assert waiting.communicate(timeout=DEADLINE_S)[0] == "granted\n"
    assert not is_locked(here / "ranged", fcntl.lockf)
    assert wait_for(lambda: figure(kept, "handles") == 0)


def test_no_call_of_busy_programs_fails_at_a_restart(kept: Mount, here: Path) -> None:
    stop = threading.Event()

    def work(name: str) -> int:
        count = 0
        with (here / f"{name}.log").open("ab", buffering=0) as log:
            while not stop.wait(0.002):
                (here / name).mkdir()
                (here / name).rename(here / f"{name}.moved")
                (here / f"{name}.moved").rmdir()
                log.write(b"%d\n" % count)
                count += 1
        return count

    with ThreadPoolExecutor() as pool:
        counts = [pool.submit(work, name) for name in "abc"]
        try:
            answer = json.loads(kept.aspen("restart", "--json", "-o", "log_level=debug"))
        finally:
            stop.set()
    assert answer["pid"] != kept.pid
    kept.pid = read_pid(kept.state / "daemon.pid")
    for name, count in zip("abc", counts, strict=True):
        assert (here / f"{name}.log").read_text().split() == [*map(str, range(count.result()))]
    assert "log_level=debug" in (kept.state / "mount.json").read_text()


def test_two_restarts_at_once_keep_the_options_of_both(kept: Mount, here: Path) -> None:
    changes = {"spin_us=7", "attr_timeout=900"}
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda option: kept.aspen("restart", "-o", option), changes))
    kept.await_successor()
    assert changes <= set(json.loads((kept.state / "mount.json").read_text())["options"])


@long_only
def test_two_reloads_at_once_both_succeed(kept: Mount, here: Path) -> None:
    reload = sys.executable, "-m", "aspenfs.cli.mount", "--restart", "demo", str(kept.mountpoint), "-o"
    with ThreadPoolExecutor() as pool:
        done = list(pool.map(lambda spin: run(kept, *reload, f"{kept.options},spin_us={spin}"), (8, 9)))
    kept.await_successor()
    assert [(one.returncode, one.stderr) for one in done] == [(0, "")] * 2


@long_only
def test_a_small_pause_max_does_not_end_a_slow_handover() -> None:
    with started("pause_max=5") as mount, ThreadPoolExecutor() as pool:
        os.kill(old := mount.pid, signal.SIGSTOP)
        restarting = pool.submit(mount.restart)
        assert wait_for(lambda: "is handing over" in (mount.state / "daemon.log").read_text(), 60)
        assert not wait_for(lambda: not alive(old), 3)
        os.kill(old, signal.SIGCONT)
        restarting.result()
        assert figure(mount, "crashes") == 0


@long_only
def test_a_user_who_has_just_been_locked_out_stays_so_at_a_restart() -> None:
    with started() as mount:
        mount.aspen("secrets", "init", "--shares=1", "--threshold=1")
        mount.aspen("secrets", "write", "sys/auth/userpass", "type=userpass")
        mount.aspen("secrets", "write", "auth/userpass/users/ann", "password=the right one")
        for _ in range(5):
            mount.aspen("secrets", "write", "auth/userpass/login/ann", "password=a wrong one", check=False)
        mount.restart()
        assert b"ann" in mount.aspen("secrets", "read", "sys/locked-users", "--json")


def test_a_restart_says_that_it_has_ended_a_backup(kept: Mount, here: Path) -> None:
    (here / "large").write_bytes(os.urandom(24 << 20))
    with ControlClient(str(kept.state / "ctl.sock")) as client:
        pieces = client.stream("backup")
        next(pieces)
        (warning,) = json.loads(kept.aspen("restart", "--json"))["warnings"]
    kept.await_successor()
    assert "a running backup" in warning


def test_a_restart_leaves_a_slow_lookup_to_the_successor(kept: Mount, here: Path) -> None:
    with ThreadPoolExecutor() as pool:
        arm(kept, "lookup wait")
        looking = pool.submit(failure, os.stat, here / "absent")
        assert wait_for(lambda: not (kept.base / "fault").exists())
        kept.restart()
        assert looking.result(DEADLINE_S) == errno.ENOENT
    assert "abandoning the requests" not in kept.new_log()


def test_a_write_under_way_is_repeated_but_an_append_is_not(kept: Mount, here: Path) -> None:
    data = os.urandom(1 << 20)
    with (here / "file").open("wb", buffering=0) as file, (here / "log").open("ab", buffering=0) as log:
        arm(kept, "write before")
        assert file.write(data) == len(data)
        kept.await_successor()
        arm(kept, "write after")
        assert failure(log.write, b"once") == errno.EIO
        kept.await_successor()
        log.write(b", more")
    assert (here / "file").read_bytes() == data
    assert (here / "log").read_bytes() == b"once, more"


def test_a_rename_under_way_gives_eio_and_then_shows_what_has_happened(kept: Mount, here: Path) -> None:
    (here / "other").mkdir()
    (here / "old").write_text("text")
    assert not (here / "other/new").exists()
    arm(kept, "rename after")
    assert failure(os.rename, here / "old", here / "other/new") == errno.EIO
    kept.await_successor()
    assert wait_for(lambda: (here / "other/new").exists() and not (here / "old").exists())


@pytest.mark.parametrize("fault", ["open after", "release before", "forget before"])
def test_a_repeated_request_leaks_no_file(kept: Mount, here: Path, fault: str) -> None:
    def inodes() -> int:
        found = os.statvfs(here)
        return found.f_files - found.f_ffree

    (here / "file").write_bytes(b"text")
    assert wait_for(lambda: figure(kept, "handles") == 0)
    before = inodes()
    arm(kept, fault)
    with (here / "file").open("rb") as file:
        (here / "file").unlink()
        assert file.read() == b"text"
    kept.await_successor()
    assert wait_for(lambda: inodes() < before and figure(kept, "handles") == 0)


def test_a_request_that_kills_two_daemons_gets_eio_and_a_bug_is_survived(kept: Mount, here: Path) -> None:
    arm(kept, "getxattr before 2")
    assert failure(os.getxattr, here, "user.x") == errno.EIO
    kept.await_successor()
    assert "a request that may have crashed two daemons" in kept.new_log()
    arm(kept, "getxattr bug")
    assert failure(os.getxattr, here, "user.x") == errno.ENODATA
    kept.await_successor()
    assert "RuntimeError: a bug" in kept.new_log()


def test_a_restart_that_fails_leaves_the_mount_as_it_was(kept: Mount, here: Path) -> None:
    with (here / "file").open("wb", buffering=0) as file:
        for options, cause in (("fsname=x", "fsname cannot be changed"), ("ro", "open for writing")):
            refused = run(kept, str(BIN / "aspen"), "restart", "-o", options)
            assert (refused.returncode, cause in refused.stderr) == (1, True), refused
        assert alive(kept.pid)
        failed = run(
            kept, str(BIN / "aspen"), "restart", "-o", f"noexec,http={kept.options.partition('=')[2]}"
        )
        kept.await_successor()
        assert failed.returncode == 1
        assert "Address already in use; the mount continues as it was before" in failed.stderr
        file.write(b"goes on")
    assert not os.statvfs(here).f_flag & os.ST_NOEXEC
    assert "http" not in (kept.state / "mount.json").read_text()


def test_the_first_mount_command_after_a_crash_waits_for_the_successor(kept: Mount, here: Path) -> None:
    os.kill(kept.pid, signal.SIGKILL)
    assert mount_again(kept, "noexec").returncode == 0
    kept.pid = read_pid(kept.state / "daemon.pid")
    assert alive(kept.pid)
    assert os.statvfs(here).f_flag & os.ST_NOEXEC
    second = mount_again(kept)
    assert (second.returncode, "already mounted" in second.stderr) == (32, True)


def test_a_command_waits_for_the_successor_and_the_state_is_sound(kept: Mount, here: Path) -> None:
    os.kill(kept.pid, signal.SIGKILL)
    assert wait_for(lambda: not alive(kept.pid))
    kept.aspen("check")
    kept.await_successor()
    assert b"the daemon crashed or was killed" in kept.aspen("status")


def test_sigterm_to_a_successor_unmounts_and_ends_the_keeper(kept: Mount) -> None:
    keeper = read_pid(kept.state / "keeper.pid")
    kept.restart()
    with (kept.mountpoint / "files/open").open("wb", buffering=0) as file:
        os.kill(kept.pid, signal.SIGTERM)
        assert wait_for(lambda: not alive(keeper), 30)
        assert failure(file.write, b"x") == errno.ENOTCONN
        failure(file.close)
    assert not kept.is_mounted()
    assert not {"keeper", "keeper.pid", "daemon.pid"} & set(os.listdir(kept.state))


@pytest.mark.parametrize(
    ("fault", "cause"),
    [
        ("start bug 9", "3 daemons in a row have failed; the last: a bug at the start"),
        ("start hang", "it did not start serving within pause_max"),
    ],
)
def test_without_a_successor_calls_end_with_enotconn(fault: str, cause: str) -> None:
    with started("pause_max=5" if "hang" in fault else "") as mount:
        arm(mount, fault)
        os.kill(mount.pid, signal.SIGKILL)
        assert failure(os.mkdir, mount.mountpoint / "files/new") in (errno.ENOTCONN, errno.ECONNABORTED)
        assert failure(os.statvfs, mount.mountpoint) == errno.ENOTCONN
        assert cause in mount.new_log()
        assert cause in run(mount, str(BIN / "aspen"), "status").stdout
        (mount.base / "fault").unlink(missing_ok=True)
        (mount.start().mountpoint / "files/new").mkdir()


def test_another_user_may_enter_an_unused_mount_during_the_pause() -> None:
    with started() as mount:
        os.kill(mount.pid, signal.SIGKILL)
        subprocess.run(["ls", mount.mountpoint / "files"], user=65534, check=True, timeout=30)


def test_umount_during_the_pause_frees_the_state() -> None:
    with started() as mount:
        keeper = read_pid(mount.state / "keeper.pid")
        arm(mount, "start hang")
        os.kill(mount.pid, signal.SIGKILL)
        assert wait_for(lambda: not (mount.base / "fault").exists(), 30)
        subprocess.run(["umount", "-c", str(mount.mountpoint)], check=True, timeout=30)
        assert wait_for(lambda: not alive(keeper), 30)
        keeper = read_pid(mount.start().state / "keeper.pid")
        os.kill(mount.pid, signal.SIGKILL)
        mount.stop()  # without -c it calls statfs(2) first, which the successor answers
        assert wait_for(lambda: not alive(keeper), 30)


def test_a_mount_without_its_keeper_goes_on_and_says_so() -> None:
    with started() as mount:
        assert kill_keeper(mount.state)
        assert wait_for(lambda: b"keeper of this mount has exited" in mount.aspen("status"))
        refused = run(mount, str(BIN / "aspen"), "restart")
        assert (refused.returncode, "has no keeper" in refused.stderr) == (1, True)
        mount.stop()
        mount.start("nokeeper")
        os.kill(mount.pid, signal.SIGKILL)
        assert failure(os.statvfs, mount.mountpoint) in (errno.ENOTCONN, errno.ECONNABORTED)


def test_a_killed_daemon_whose_invalidation_is_held_up_is_replaced() -> None:
    """A LOOKUP in hand holds its directory's lock, for which an invalidation waits in the kernel."""
    with ThreadPoolExecutor() as pool, started() as mount:
        (mount.mountpoint / "kv/key").write_text("value")
        arm(mount, "lookup wait")
        looking = pool.submit(os.path.exists, mount.mountpoint / "kv/other")
        assert wait_for(lambda: not (mount.base / "fault").exists())
        mount.aspen("kv", "delete", "key")
        assert wait_for(lambda: sleeps_in(mount.pid, "fuse_reverse_inval_entry"))
        mount.crash()
        assert not looking.result(DEADLINE_S)
        assert wait_for(lambda: not (mount.mountpoint / "kv/key").exists())
