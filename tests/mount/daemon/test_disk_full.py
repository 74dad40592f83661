"""The state directory on a disk that is full: an error for who writes, and nothing else."""

import errno
import os
import random
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.mount.calls import EXCHANGE, renameat2
from tests.support.mount.mounting import Mount, alive
from tests.support.sizes import long_only
from tests.support.waiting import pause, wait_for

pytestmark = pytest.mark.mount
CHUNK = 1 << 20
RECOVERY_S = 60.0
NOISE = random.Random(0).randbytes(CHUNK + 100_000)


@pytest.fixture
def small(disk: Path) -> Iterator[Mount]:
    """A mount with its state on the small disk, which files may fill to the last byte."""
    mount = Mount("headroom=0")
    mount.state = disk / "state"
    mount.environment["ASPEN_STATE_DIR"] = str(mount.state)
    try:
        yield mount.start()
    finally:
        mount.close()


def content(number: int, size: int = CHUNK) -> bytes:
    """Begins at another byte for each number, so no two files share a chunk."""
    return NOISE[number : number + size]


def refusal(call: Callable[[], object]) -> int:
    """The errno with which `call` fails, 0 if it does not."""
    try:
        call()
    except OSError as error:
        return error.errno or -1
    return 0


def write(path: Path, data: bytes) -> None:
    """Removes what it could not write whole."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        view = memoryview(data)
        while view:
            view = view[os.write(descriptor, view) :]
        os.fsync(descriptor)
    except OSError:
        with suppress(OSError):
            path.unlink()
        raise
    finally:
        os.close(descriptor)


def fill(files: Path, first: int = 0) -> dict[Path, int]:
    """Writes files until that is refused, the last ones small; each that is there is whole and fsynced."""
    there: dict[Path, int] = {}
    for size in (CHUNK, 100_000, 1000):
        for number in range(first, 100_000):
            path = files / f"{size}-{number}"
            code = refusal(lambda path=path, number=number, size=size: write(path, content(number, size)))  # type: ignore[misc]
            if code:
                assert code == errno.ENOSPC
                break
            there[path] = number
    return there


def delete_most(there: dict[Path, int]) -> None:
    """Two files of three."""
    for number, path in enumerate(list(there)):
        if number % 3:
            path.unlink()
            del there[path]


def assert_intact(there: dict[Path, int]) -> None:
    for path, number in there.items():
        assert path.read_bytes() == content(number, int(path.name.split("-")[0])), path


def assert_lives(mount: Mount) -> None:
    assert alive(mount.pid)
    assert mount.is_mounted()
    log = (mount.state / "daemon.log").read_text()
    assert "Traceback" not in log, log[-3000:]


def assert_clean(mount: Mount) -> None:
    assert mount.aspen("check").endswith(b"clean\n")
    mount.stop()
    assert mount.aspen("check", "--offline").endswith(b"clean\n")
    mount.start()


def until_it_writes(path: Path, data: bytes) -> None:
    assert wait_for(lambda: not refusal(lambda: write(path, data)), RECOVERY_S), "still no space"


def test_full_disk_refuses_writers_serves_readers_and_recovers_by_deleting_files(small: Mount) -> None:
    files = small.mountpoint / "files"
    there = fill(files)
    assert sum(1 for path in there if path.name.startswith(f"{CHUNK}-")) > 20
    for number in range(20_000, 100_000, 20_000):
        code = refusal(lambda number=number: write(files / f"{CHUNK}-{number}", content(number)))  # type: ignore[misc]
        if code:
            break
        # What was removed because it was not whole has been collected meanwhile.
        there |= {files / f"{CHUNK}-{number}": number, **fill(files, first=number + 1)}
    assert code == errno.ENOSPC
    for _ in range(2):
        renameat2(min(there), max(there), EXCHANGE)
    assert refusal(lambda: (small.mountpoint / "kv" / "k").write_bytes(bytes(100_000))) in (0, errno.ENOSPC)
    assert_lives(small)
    assert_intact(there)
    assert set(files.iterdir()) == set(there)
    delete_most(there)
    until_it_writes(files / f"{CHUNK}-7000", content(7000))
    there[files / f"{CHUNK}-7000"] = 7000
    assert_lives(small)
    assert_intact(there)
    assert_clean(small)
    assert_intact(there)


@long_only
def test_a_disk_that_is_filled_whenever_there_is_room_recovers_by_deleting_files(small: Mount) -> None:
    """What was written in part is collected while the disk is full, and whoever waits for it writes again:
    never so much that deleting files would no longer help."""
    files = small.mountpoint / "files"
    there: dict[Path, int] = {}
    for turn in range(4):
        small.extend()
        there |= fill(files, first=turn * 1000)
        pause(4)  # two rounds of housekeeping
    delete_most(there)
    until_it_writes(files / f"{CHUNK}-7000", content(7000))
    assert_lives(small)
    assert_intact(there)
    assert_clean(small)


def test_a_disk_that_snapshots_fill_says_so_and_recovers_by_deleting_them(small: Mount, disk: Path) -> None:
    with (disk / "ballast").open("wb") as file:  # only so that the disk is full sooner
        os.posix_fallocate(file.fileno(), 0, 100 * CHUNK)
    files = small.mountpoint / "files"
    for number in range(40):
        write(files / f"{CHUNK}-{number}", content(number))
    kept = list(files.iterdir())
    small.aspen("snapshot", "create", "early")
    there = fill(files, first=40)
    for path in kept:
        path.unlink()
    small.kill()
    small.start()
    there |= fill(files, first=30_000)
    assert refusal((files / "more").mkdir) == errno.ENOSPC
    assert wait_for(lambda: b"1 snapshot keeps" in small.aspen("status", check=False), RECOVERY_S)
    assert (small.mountpoint / f".snapshots/early/files/{CHUNK}-3").read_bytes() == content(3)
    assert b"would free 40 MiB" in small.aspen("snapshot", "list")
    small.aspen("snapshot", "delete", "early")
    for number in range(20):
        until_it_writes(files / f"{CHUNK}-{50_000 + number}", content(50_000 + number))
    assert_lives(small)
    assert_intact(there)
    assert small.aspen("check").endswith(b"clean\n")


def test_space_freed_outside_makes_writes_work_again(small: Mount, disk: Path) -> None:
    files = small.mountpoint / "files"
    write(files / f"{CHUNK}-0", content(0))
    ballast = disk / "ballast"
    with ballast.open("wb", buffering=0) as file, suppress(OSError):
        while file.write(bytes(CHUNK)):
            pass
    there = {files / f"{CHUNK}-0": 0, **fill(files, first=1)}
    assert_intact(there)
    ballast.unlink()
    until_it_writes(files / f"{CHUNK}-8000", content(8000))
    assert_lives(small)
    assert_intact({**there, files / f"{CHUNK}-8000": 8000})
    assert_clean(small)


def test_daemon_killed_with_a_full_disk_comes_back_with_everything(small: Mount) -> None:
    files = small.mountpoint / "files"
    there = fill(files)
    small.kill()
    small.start()
    assert_intact(there)
    delete_most(there)
    until_it_writes(files / f"{CHUNK}-9000", content(9000))
    assert_lives(small)
    assert_intact(there)
    assert_clean(small)


def test_topics_can_be_limited_and_deleted_after_a_restart_on_a_full_disk(small: Mount, disk: Path) -> None:
    with (disk / "ballast").open("wb") as file:  # only so that the disk is full sooner
        os.posix_fallocate(file.fileno(), 0, 120 * CHUNK)
    topic = small.mountpoint / "topics/t"
    topic.mkdir()
    (topic / "publish").write_text("old\nnew\n")
    fill(small.mountpoint / "files")
    small.kill()
    small.start()
    fill(small.mountpoint / "files", first=50_000)
    small.aspen("topic", "set", "t", "--max-messages", "1")
    assert wait_for(lambda: os.listdir(topic / "0") == ["1"], RECOVERY_S)
    small.aspen("topic", "delete", "t", "--yes")
    assert_lives(small)


@long_only
def test_a_shell_learns_that_a_full_disk_has_refused_its_key(small: Mount, disk: Path) -> None:
    """If the disk fills between the last write and the close, only `sync` can report it."""
    (small.mountpoint / "kv/k").write_text("0")
    with (disk / "ballast").open("wb", buffering=0) as file, suppress(OSError):
        while file.write(bytes(CHUNK)):
            pass
    script = """for n in $(seq 300); do
        last=$(cat k)
        printf %900000d $n > k || exec test $(cat k) = $last
        [ $(cat k) = $n ] || ! sync k || exit 3
    done; exit 4"""
    subprocess.run(["dash", "-c", script], cwd=small.mountpoint / "kv", check=True)
