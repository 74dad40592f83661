"""fallocate(2), lseek(2) with SEEK_DATA and SEEK_HOLE, copy_file_range(2), O_TMPFILE and birth times."""

import mmap
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.mount.calls import (
    COLLAPSE_RANGE,
    INSERT_RANGE,
    KEEP_SIZE,
    PUNCH_HOLE,
    USER,
    ZERO_RANGE,
    as_user,
    birth_time_ns,
    error,
    fallocate,
    mode_of,
    name_file,
    tick,
    touch,
)
from tests.support.mount.copying import copy_file_range
from tests.support.mount.mounting import Mount
from tests.support.mount.on_client import NEW_OWNER, ON_CLIENT
from tests.support.mount.places import Place

KIB, MIB = 1 << 10, 1 << 20
PUNCH = PUNCH_HOLE | KEEP_SIZE
DATA = bytes(range(1, 251)) * 4000  # a million bytes, none of them 0


@contextmanager
def opened(path: Path, flags: int = os.O_RDWR | os.O_CREAT, mode: int = 0o644) -> Iterator[int]:
    descriptor = os.open(path, flags, mode)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


# --- fallocate ---


def test_fallocate_sets_the_size_and_leaves_the_content(here: Path) -> None:
    touch(here / "file", DATA)
    with opened(here / "file") as file:
        fallocate(file, KEEP_SIZE, 0, 2 * MIB)
        assert os.fstat(file).st_size == len(DATA)
        fallocate(file, 0, 100, 2 * MIB)
        assert os.fstat(file).st_size == 100 + 2 * MIB
        fallocate(file, 0, 0, 10)
        assert os.fstat(file).st_size == 100 + 2 * MIB
        assert os.pread(file, 3 * MIB, 0) == DATA + bytes(100 + 2 * MIB - len(DATA))


@pytest.mark.parametrize("mode", [0, KEEP_SIZE, PUNCH, ZERO_RANGE])
def test_fallocate_moves_mtime_and_ctime(here: Path, mode: int) -> None:
    touch(here / "file", DATA)
    os.utime(here / "file", ns=(10**18, 10**18))
    before = os.stat(here / "file")
    tick()
    with opened(here / "file") as file:
        fallocate(file, mode, 0, 8192)
        after = os.fstat(file)
    assert after.st_mtime_ns > before.st_mtime_ns
    assert after.st_ctime_ns > before.st_ctime_ns


def test_errors_of_fallocate(place: Place) -> None:
    here = place.path
    touch(here / "file", DATA)
    os.mkfifo(here / "fifo")
    with opened(here / "file", os.O_RDONLY) as file:
        assert error(fallocate, file, 0, 0, 10) == "EBADF"
    with opened(here / "fifo") as fifo:
        assert error(fallocate, fifo, 0, 0, 10) == "ESPIPE"
    with opened(here / "file") as file:
        assert error(fallocate, file, 0, 0, 0) == "EINVAL"
        assert error(fallocate, file, 0, -1, 10) == "EINVAL"
        assert error(fallocate, file, PUNCH_HOLE, 0, 10) == "EOPNOTSUPP"
        assert error(fallocate, file, KEEP_SIZE, (1 << 63) - 10, 100) == "EFBIG"
        for moves in (COLLAPSE_RANGE, INSERT_RANGE):
            assert error(fallocate, file, moves, 4096, 4096) == ("EOPNOTSUPP" if place.is_aspen else "")


def test_space_that_the_disk_does_not_have_is_refused_at_once(mount: Mount) -> None:
    path = mount.mountpoint / "files" / "too-large"
    with opened(path) as file:
        assert error(fallocate, file, 0, 0, 1 << 45) == "ENOSPC"
        assert error(fallocate, file, KEEP_SIZE, 0, 1 << 45) == "ENOSPC"
        assert os.fstat(file).st_size == 0
    os.unlink(path)


@pytest.mark.parametrize("mode", [PUNCH, ZERO_RANGE])
@pytest.mark.parametrize(("start", "length"), [(0, 8192), (100, 50), (5000, 500_000), (900_000, 200_000)])
def test_a_range_becomes_zeros(here: Path, mode: int, start: int, length: int) -> None:
    """For whoever reads it, whether by a mapping that was there before or by another descriptor."""
    touch(here / "file", DATA)
    size = len(DATA) if mode == PUNCH else max(len(DATA), start + length)
    zeroed = min(start + length, size) - start
    expected = DATA[:start] + bytes(zeroed) + DATA[start + zeroed :]
    with opened(here / "file") as file, mmap.mmap(file, len(DATA)) as mapped:
        assert mapped[:] == DATA
        fallocate(file, mode, start, length)
        assert mapped[:] == expected[: len(DATA)]
        assert os.fstat(file).st_size == size
        with opened(here / "file", os.O_RDONLY) as other:
            assert os.pread(other, 2 * MIB, 0) == expected
    assert (here / "file").read_bytes() == expected


def test_a_hole_takes_the_place_of_what_a_mapping_has_written(here: Path) -> None:
    touch(here / "file", DATA)
    with opened(here / "file") as file, mmap.mmap(file, len(DATA)) as mapped:
        mapped[:200_000] = b"x" * 200_000
        fallocate(file, PUNCH, 8192, 100_000)
        mapped[50_000:50_003] = b"new"
        expected = bytearray(b"x" * 200_000 + DATA[200_000:])
        expected[8192:108_192] = bytes(100_000)
        expected[50_000:50_003] = b"new"
        assert mapped[:] == expected
    assert (here / "file").read_bytes() == expected


def test_holes_give_their_blocks_back(here: Path) -> None:
    touch(here / "file", DATA * 4)
    with opened(here / "file") as file:
        os.fsync(file)
        before = os.fstat(file).st_blocks
        fallocate(file, PUNCH, 0, 2 * MIB)
        assert os.fstat(file).st_blocks <= before - 2 * MIB // 512 + 8
        fallocate(file, PUNCH, 0, 10 * MIB)
        assert os.fstat(file).st_blocks <= 8


@pytest.mark.parametrize("mode", [0, PUNCH])
def test_fallocate_by_a_user_takes_set_id_bits(here: Path, mode: int) -> None:
    touch(here / "file", DATA)
    os.chown(here / "file", USER, USER)
    os.chmod(here / "file", 0o6775)

    def call() -> None:
        with opened(here / "file") as file:
            fallocate(file, mode, 0, 4096)

    call()
    assert mode_of(here / "file") == 0o6775, "root keeps them"
    as_user(USER, call)
    assert mode_of(here / "file") == 0o775


# --- SEEK_DATA, SEEK_HOLE ---


def test_holes_are_found(here: Path) -> None:
    with opened(here / "file") as file:
        os.pwrite(file, b"x" * 70_000, MIB)
        os.pwrite(file, b"x", 3 * MIB + 100)
        os.ftruncate(file, 4 * MIB)
        end = MIB + 18 * 4096  # 70,000 bytes, in whole blocks
        for offset, data, hole in [
            (0, MIB, 0),
            (5000, MIB, 5000),
            (MIB, MIB, end),
            (MIB + 5000, MIB + 5000, end),
            (end, 3 * MIB, end),
            (3 * MIB + 50, 3 * MIB + 50, 3 * MIB + 4096),
        ]:
            assert (os.lseek(file, offset, os.SEEK_DATA), os.lseek(file, offset, os.SEEK_HOLE)) == (
                data,
                hole,
            )
        assert os.lseek(file, 0, os.SEEK_CUR) == 3 * MIB + 4096
        for offset in (3 * MIB + 4096, 4 * MIB, 5 * MIB):
            assert error(os.lseek, file, offset, os.SEEK_DATA) == "ENXIO"
        assert os.lseek(file, 4 * MIB - 1, os.SEEK_HOLE) == 4 * MIB - 1
        for offset in (4 * MIB, 5 * MIB):
            assert error(os.lseek, file, offset, os.SEEK_HOLE) == "ENXIO"


def test_a_file_without_holes_has_one_at_its_end(here: Path) -> None:
    touch(here / "file", DATA)
    with opened(here / "file", os.O_RDONLY) as file:
        assert os.lseek(file, 0, os.SEEK_HOLE) == len(DATA)
        assert os.lseek(file, 10, os.SEEK_DATA) == 10


def test_what_a_mapping_has_written_into_a_hole_is_data(here: Path) -> None:
    """Or whoever copies a sparse file loses it."""
    with opened(here / "file") as file:
        os.ftruncate(file, MIB)
        with mmap.mmap(file, MIB) as mapped, opened(here / "file", os.O_RDONLY) as other:
            mapped[500_000] = 1
            assert os.lseek(other, 0, os.SEEK_DATA) == 500_000 & -4096
            mapped[0] = 1
            assert os.lseek(other, 0, os.SEEK_HOLE) == 4096


# --- copy_file_range ---


def test_a_copy_has_the_bytes_of_its_source(here: Path) -> None:
    touch(here / "source", DATA)
    touch(here / "target", b"t" * 2 * MIB)
    expected = bytearray(b"t" * 2 * MIB)
    with opened(here / "source") as source, opened(here / "target") as target:
        with mmap.mmap(target, 2 * MIB) as mapped:
            assert mapped[:] == expected
            for start, length, at in [
                (0, 4096, 0),
                (10, 300_000, 77),
                (123_456, MIB, MIB + 1),
                (999_999, 5, 9),
            ]:
                copied = copy_file_range(source, target, length, start, at)
                data = DATA[start : start + length]
                assert copied == len(data)
                expected[at : at + copied] = data
                assert mapped[:] == expected
        assert copy_file_range(source, target, 100, len(DATA), 0) == 0
        assert os.fstat(target).st_size == 2 * MIB
        os.lseek(source, 100, os.SEEK_SET)
        os.lseek(target, 2 * MIB, os.SEEK_SET)
        assert copy_file_range(source, target, 50) == 50
        assert copy_file_range(source, target, 50) == 50
    assert (here / "target").read_bytes() == expected + DATA[100:200]


def test_a_copy_sees_what_was_just_written(here: Path) -> None:
    """By write(2) and through a mapping, and nothing of it is synced or closed."""
    with opened(here / "source") as source, opened(here / "target") as target:
        os.write(source, DATA)
        with mmap.mmap(source, len(DATA)) as mapped:
            mapped[5000:5003] = b"new"
            os.write(target, b"old" * 1000)
            assert copy_file_range(source, target, MIB, 0, 0) == len(DATA)
            assert os.pread(target, 2 * MIB, 0) == DATA[:5000] + b"new" + DATA[5003:]


def test_a_copy_within_a_file(here: Path) -> None:
    touch(here / "file", DATA)
    with opened(here / "file") as file:
        assert copy_file_range(file, file, 100_000, 0, 500_000) == 100_000
        assert error(copy_file_range, file, file, 100_000, 0, 99_999) == "EINVAL"
        assert error(copy_file_range, file, file, 100_000, 50_000, 0) == "EINVAL"
    assert (here / "file").read_bytes() == DATA[:500_000] + DATA[:100_000] + DATA[600_000:]


def test_errors_of_copy_file_range(here: Path) -> None:
    touch(here / "source", DATA)
    touch(here / "target")
    with opened(here / "source", os.O_RDONLY) as source:
        with opened(here / "target", os.O_WRONLY | os.O_APPEND) as target:
            assert error(copy_file_range, source, target, 10) == "EBADF"
        with opened(here / "target", os.O_RDONLY) as target:
            assert error(copy_file_range, source, target, 10) == "EBADF"
        with opened(here, os.O_RDONLY) as directory:
            assert error(copy_file_range, directory, directory, 10) == "EISDIR"


def test_a_copy_by_a_user_takes_set_id_bits_and_moves_times(here: Path) -> None:
    touch(here / "source", DATA)
    touch(here / "target")
    os.chown(here / "target", USER, USER)
    os.chmod(here / "target", 0o6775)
    os.utime(here / "target", ns=(10**18, 10**18))

    def call() -> None:
        with opened(here / "source", os.O_RDONLY) as source, opened(here / "target") as target:
            copy_file_range(source, target, 100_000)

    as_user(USER, call)
    assert mode_of(here / "target") == 0o775
    assert os.stat(here / "target").st_mtime_ns > 10**18


# --- O_TMPFILE ---


def test_a_file_without_a_name_gets_one(here: Path) -> None:
    os.utime(here, ns=(10**18, 10**18))
    with opened(here, os.O_TMPFILE | os.O_RDWR, 0o666) as file:
        found = os.fstat(file)
        assert (found.st_mode, found.st_nlink, found.st_uid) == (stat.S_IFREG | 0o644, 0, 0)
        assert (os.listdir(here), os.stat(here).st_mtime_ns) == ([], 10**18)
        os.write(file, DATA)
        assert os.pread(file, 10, 100) == DATA[100:110]
        name_file(file, here / "name")
        assert os.fstat(file).st_nlink == 1
        name_file(file, here / "second")
        os.write(file, b"more")
        assert error(name_file, file, here / "name") == "EEXIST"
    assert os.stat(here / "name").st_nlink == 2
    assert (here / "second").read_bytes() == DATA + b"more"


def test_a_file_that_must_not_get_a_name_or_has_lost_its_last_one_gets_none(here: Path) -> None:
    with opened(here, os.O_TMPFILE | os.O_RDWR | os.O_EXCL, 0o600) as file:
        assert error(name_file, file, here / "name") == "ENOENT"
    with opened(here, os.O_TMPFILE | os.O_RDWR, 0o600) as file:
        name_file(file, here / "name")
        os.unlink(here / "name")
        assert error(name_file, file, here / "name") == "ENOENT"
        assert os.write(file, b"data") == 4
    assert os.listdir(here) == []


def test_who_may_make_a_file_without_a_name(here: Path) -> None:
    (here / "closed").mkdir(mode=0o755)
    (here / "open").mkdir()
    os.chown(here / "open", 0, 77)
    os.chmod(here / "open", 0o2777)

    def call(name: str) -> Callable[[], tuple[int, int]]:
        def inner() -> tuple[int, int]:
            with opened(here / name, os.O_TMPFILE | os.O_WRONLY, 0o600) as file:
                found = os.fstat(file)
                return found.st_uid, found.st_gid

        return inner

    assert error(as_user, USER, call("closed")) == "EACCES"
    assert as_user(USER, call("open")) == (USER, 77)
    assert error(call("none")) == "ENOENT"


# --- birth time ---


def test_a_birth_time_stays(here: Path) -> None:
    touch(here / "file", DATA)
    (here / "directory").mkdir()
    os.symlink("target", here / "symlink")
    os.mkfifo(here / "fifo")
    with opened(here, os.O_TMPFILE | os.O_RDWR) as file:
        name_file(file, here / "unnamed")
    names = sorted(os.listdir(here))
    born = [birth_time_ns(here / name) for name in names]
    assert None not in born
    assert os.stat(here / "file").st_ctime_ns >= (birth_time_ns(here / "file") or 0) > 10**18
    touch(here / "file", b"changed")
    os.utime(here / "file", ns=(0, 0))
    touch(here / "directory" / "below")
    for name in names:
        os.lchown(here / name, NEW_OWNER, NEW_OWNER)
        os.rename(here / name, here / f"{name}-moved")
    os.link(here / "file-moved", here / "second")
    assert [birth_time_ns(here / f"{name}-moved") for name in names] == born
    assert birth_time_ns(here / "second") == birth_time_ns(here / "file-moved")


# --- trees that have none of this ---


def test_other_trees_refuse_without_ending_it_for_files(mount: Mount) -> None:
    """The kernel remembers some refusals for the whole mount."""
    value = mount.mountpoint / "kv" / "ranges-value"
    here = mount.mountpoint / "files" / "beside-others"
    here.mkdir()
    touch(value, DATA)
    with opened(value) as file:
        assert error(fallocate, file, PUNCH, 0, 4096) == "EOPNOTSUPP"
        os.posix_fallocate(file, 0, len(DATA) + 10)  # glibc writes instead
        assert os.fstat(file).st_size == len(DATA) + 10
        assert os.lseek(file, 10, os.SEEK_DATA) == 10
        assert os.lseek(file, 10, os.SEEK_HOLE) == len(DATA) + 10
        assert error(os.lseek, file, 2 * MIB, os.SEEK_DATA) == "ENXIO"
    for tree in ("kv",) if ON_CLIENT else ("kv", "cluster"):
        assert error(os.open, mount.mountpoint / tree, os.O_TMPFILE | os.O_RDWR) == "EOPNOTSUPP"
        assert birth_time_ns(mount.mountpoint / tree) is None
    with opened(value, os.O_RDONLY) as source, opened(here / "value") as target:
        copied = 0
        while count := copy_file_range(source, target, MIB):
            copied += count
        assert copied == len(DATA) + 10
    os.unlink(value)
    test_a_range_becomes_zeros(here, PUNCH, 0, 8192)
    test_a_copy_within_a_file(here)
    test_a_birth_time_stays(here)
    (here / "last").mkdir()
    test_a_file_that_must_not_get_a_name_or_has_lost_its_last_one_gets_none(here / "last")
